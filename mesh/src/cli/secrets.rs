//! Operators' requests to a running vault: over its socket, or from any other machine over the broker.
//!
//! If a module has rollouts, the vault only stages a new value, and a rollout then gives it to a few machines
//! at a time. This file sends the request, starts such rollouts, and prints the reply.

use std::collections::BTreeSet;

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::{list, table};
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::revision::{group_of, split_target};
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest, StagedSecret, StagingAction};
use quartermaster_mesh_proto::vault::SecretName;
use serde_json::json;

use super::arrival::{UncheckedArgs, wait_for_secrets, wait_for_single_change};
use super::groups::describe_change;
use super::secret_changes::{check_secret_restore_losses, declare_group_secrets, modules_with_group_secrets};
use super::site::{CommandResult, SiteArgs, escaped, fail, warn};
use super::vault_route::{SocketArgs, VaultRoute};
use crate::control::rollout::start_staged_secrets;
use crate::control::state::{ModuleRollout, Progress};
use crate::control::status_poll::online;
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::operator::{ChangeOutcome, Operator, StartedRollout};
use crate::signer::SigningNkey;
use crate::vault::service::{
    AdminClient, AdminReply, AdminRequest, OperatorRequest, RevisionRequest, ask_sealed,
};

const UNDO_NEEDS_UPGRADE: &str = "the vault runs 0.6.0 or older, which keeps no previous values: upgrade quartermaster-mesh and restart the vault";

/// Sends an encrypted request to the vault over the broker.
pub(super) async fn ask_remote(
    operator: &Operator,
    request: &OperatorRequest,
) -> Result<AdminReply, MeshError> {
    let account_key = SigningNkey::read(&operator.broker.site.path_of(&Account::Vault))?;
    ask_sealed(&operator.connections, &operator.broker.controller, &account_key, request).await
}

/// Starts the rollouts of these staged secrets unless somebody else has, and returns them.
pub(super) async fn start_rollouts(
    operator: &Operator,
    secrets: &[StagedSecret],
) -> Result<Vec<StartedRollout>, MeshError> {
    let connections = &operator.connections;
    // The vault may be holding them for this command, so that nobody starts their rollouts too early.
    for secret in secrets {
        connections.ask_vault(ServiceRequest::Staged(secret.clone(), StagingAction::Release)).await?;
    }

    let mut started = Vec::<StartedRollout>::new();
    for secret in secrets {
        let name = secret.parts().0;
        let Some(rollout) = start_rollout(operator, secret).await? else { continue };
        let Some(module) = operator.store.latest().modules.get(name).cloned() else { continue };
        if started.iter().any(|known| known.module == name) {
            continue;
        }

        // An empty progress is filled only to count the machines that the rollout has to change.
        let mut progress = Progress::default();
        progress.sync_with(&rollout, &module);
        let machines = progress.machines.len();
        let online = online(&connections.mesh, module.target.machines.keys())
            .await
            .or_log("ask the machines")
            .unwrap_or_default();
        started.push(StartedRollout {
            module: name.to_owned(),
            limit: rollout.limit(machines, online.len()),
            rollout,
            machines,
        });
    }
    Ok(started)
}

/// Tries until a rollout has the secret. Returns `None` if it is no longer staged, or its module is gone.
async fn start_rollout(
    operator: &Operator,
    secret: &StagedSecret,
) -> Result<Option<ModuleRollout>, MeshError> {
    let Operator { connections, store, .. } = operator;
    let module = secret.parts().0;

    loop {
        start_staged_secrets(connections, store).await?;
        let rollout = store.load().await?.rollouts(module).last.filter(|last| last.secrets.contains(secret));

        let listed = connections.ask_vault(ServiceRequest::ListStaged).await?;
        let is_staged = matches!(listed, ServiceReply::Staged(staged, _) if staged.contains(secret));
        if rollout.is_some() || !is_staged || !store.latest().modules.contains_key(module) {
            return Ok(rollout);
        }
        store.latest().check_readable(module).inspect_err(|_| {
            tracing::warn!(
                component = "mesh",
                "the rollout of the new secret cannot start until `serve` is upgraded to a version that can \
                 read the module"
            );
        })?;
    }
}

impl SocketArgs {
    /// Sends a request and prints the reply. With `wait`, follows the rollouts that it starts.
    pub(super) async fn ask(
        &self,
        request: OperatorRequest,
        json: bool,
        wait: Option<UncheckedArgs>,
        out: &mut Out,
    ) -> CommandResult {
        let (wait, unchecked) = (wait.is_some(), wait.unwrap_or_default());
        let site_args = self.site_args();
        let has_broker = site_args.own_broker().is_ok();
        if wait && !has_broker {
            return Err(MeshError::refused(
                "--wait needs the site directory of a mesh with its own broker: use --site",
            ));
        }

        let new_names = request.new_names();
        let route = self.route(has_broker)?;
        check_secret_restore_losses(has_broker.then_some(&site_args), &route, &request).await?;

        // Once a group has its own value of a secret, moving a machine between groups can change its files.
        // The module's declaration must say so before the value is stored.
        if !modules_with_group_secrets(new_names.iter().copied()).is_empty() {
            if has_broker {
                declare_group_secrets(&site_args.connect_to_change().await?, &new_names).await?;
            } else {
                warn([
                    "groups can only be checked with the site directory of a mesh with its own broker: use \
                     --site",
                ]);
            }
        }

        let (reply, operator) = send(&site_args, &route, &request).await?;
        if let AdminReply::Undone { kept, .. } = &reply {
            out.text(&kept_lines(kept));
        }

        let staged_names: Vec<String> = match &reply {
            AdminReply::Error(reason) => return Ok(fail(&escaped(reason))),
            AdminReply::Staged(name) => vec![name.clone()],
            AdminReply::Changed { staged, .. } | AdminReply::Undone { staged, .. } => {
                staged.iter().map(|(name, _)| name.clone()).collect()
            }
            _ => Vec::new(),
        };
        // Without `wait`, a request that went over the socket leaves the rollouts to `serve`, so that the
        // command needs no connection to the broker.
        let starts_rollouts = !staged_names.is_empty() && (wait || operator.is_some());
        if !starts_rollouts {
            if let Some(why) = why_at_once(&request, &reply) {
                say(&format!("note: this takes effect at once, without a rollout: {why}\n"));
            }
            out.text(&reply_text(reply, json));
            return match &request {
                _ if !wait => Ok(Exit::Success),
                OperatorRequest::Admin(AdminRequest::Rotate { name, .. } | AdminRequest::Delete { name })
                | OperatorRequest::Revision(RevisionRequest::Withdraw { name }) => {
                    wait_for_secrets(&site_args, &[name], unchecked).await
                }
                OperatorRequest::Revision(RevisionRequest::Undo { names, .. }) => {
                    wait_for_secrets(&site_args, names, unchecked).await
                }
                _ => wait_for_secrets(&site_args, &new_names, unchecked).await,
            };
        }

        let mut stored_names = Vec::new();
        if let AdminReply::Changed { stored, .. } | AdminReply::Undone { stored, .. } = reply {
            out.text(&version_lines(&stored));
            stored_names.extend(stored.into_iter().map(|(name, _)| name));
        }
        let operator = match operator {
            Some(operator) => operator,
            None => site_args.connect_to_change().await?,
        };
        let exit = roll_out_staged(&operator, &staged_names, wait, unchecked, out).await?;

        // The secrets of modules without rollouts were stored at once, and can fail too.
        if wait && exit == Exit::Success && !stored_names.is_empty() {
            return wait_for_secrets(&site_args, &stored_names, unchecked).await;
        }
        Ok(exit)
    }
}

/// Returns the vault's reply, and the session if one was opened that can change the mesh.
async fn send(
    site_args: &SiteArgs,
    route: &VaultRoute,
    request: &OperatorRequest,
) -> Result<(AdminReply, Option<Operator>), MeshError> {
    let is_undo = matches!(request, OperatorRequest::Revision(RevisionRequest::Undo { .. }));
    match route {
        VaultRoute::Socket { identity: None, .. } if is_undo => Err(MeshError::refused(UNDO_NEEDS_UPGRADE)),
        VaultRoute::Socket { path, .. } => {
            let reply = AdminClient::connect(path).and_then(|client| client.send(request));
            let failed =
                |error| AdminReply::Error(format!("the vault on {} did not reply: {error}", path.display()));
            Ok((reply.unwrap_or_else(failed), None))
        }
        // These requests only read.
        VaultRoute::Broker
            if matches!(request, OperatorRequest::Admin(AdminRequest::List | AdminRequest::Keys)) =>
        {
            Ok((ask_remote(&site_args.connect_to_read().await?, request).await?, None))
        }
        VaultRoute::Broker => {
            let operator = site_args.connect_to_change().await?;
            if is_undo
                && operator.connections.vault_version().await.is_some_and(|version| version.is_unstated())
            {
                return Err(MeshError::refused(UNDO_NEEDS_UPGRADE));
            }
            Ok((ask_remote(&operator, request).await?, Some(operator)))
        }
    }
}

/// Says why no rollout policy applies to a change, unless the operator has asked for that.
fn why_at_once(request: &OperatorRequest, reply: &AdminReply) -> Option<&'static str> {
    let names: Vec<&str> = match (request, reply) {
        (
            OperatorRequest::Admin(AdminRequest::SetAll { at_once: false, .. }),
            AdminReply::Changed { stored, .. },
        ) => stored.iter().map(|(name, _)| name.as_str()).collect(),
        (
            OperatorRequest::Admin(
                AdminRequest::Set { name, at_once: false, .. }
                | AdminRequest::Rotate { name, at_once: false, .. },
            )
            | OperatorRequest::Revision(RevisionRequest::Withdraw { name }),
            AdminReply::Version(_) | AdminReply::Deleted(_),
        ) => vec![name],
        _ => return None,
    };

    let is_for_one_machine = |name: &&str| split_target(name).1.is_some() && group_of(name).is_none();
    let is_credential = |name: &&str| !matches!(name.parse(), Ok(SecretName::Own { .. }));
    if names.iter().any(is_for_one_machine) {
        Some("the secret belongs to a single machine")
    } else if names.iter().any(is_credential) {
        Some("the secret is a provider credential, which must match what the provider has set up")
    } else {
        let is_deletion = matches!(reply, AdminReply::Deleted(_));
        is_deletion
            .then_some("no machine with a rollout policy gets another value in place of the deleted secret")
    }
}

/// Starts and prints the rollouts of the staged secrets with these names. With `wait`, follows them.
async fn roll_out_staged(
    operator: &Operator,
    names: &[String],
    wait: bool,
    unchecked: UncheckedArgs,
    out: &mut Out,
) -> CommandResult {
    let reply = operator.connections.ask_vault(ServiceRequest::ListStaged).await?;
    let ServiceReply::Staged(mut staged, _) = reply else { return Err(MeshError::NoVault) };
    staged.retain(|secret| names.contains(&secret.name));

    // The rollouts must not build on an old state that a restore of the broker has left.
    operator.recover_from_restore().await?;
    let done =
        ChangeOutcome { rollouts: start_rollouts(operator, &staged).await?, ..ChangeOutcome::default() };
    let (text, _) = describe_change(&done, true);
    out.text(&text);

    if wait {
        wait_for_single_change(operator, &done, [], unchecked, false, out).await
    } else {
        Ok(Exit::Success)
    }
}

fn kept_lines(names: &[String]) -> String {
    let line = |name: &String| {
        escaped(&format!("{name} stays as it was before its latest change, whose rollout did not complete"))
            + "\n"
    };
    names.iter().map(line).collect()
}

fn version_lines(stored: &[(String, u64)]) -> String {
    stored
        .iter()
        .map(|(name, version)| format!("{}: version {version}\n", escaped(name)))
        .collect::<Vec<_>>()
        .concat()
}

fn reply_text(reply: AdminReply, json: bool) -> String {
    match reply {
        AdminReply::Version(version) => format!("version {version}\n"),
        AdminReply::Staged(name) => format!(
            "rolling out: see `quartermaster-mesh rollout status {} --watch`\n",
            name.split('/').nth(1).unwrap_or_default()
        ),
        AdminReply::Changed { stored, staged } if stored.is_empty() && staged.is_empty() => {
            "no changes\n".to_owned()
        }
        AdminReply::Changed { stored, staged } | AdminReply::Undone { stored, staged, .. } => {
            let rollouts: BTreeSet<_> =
                staged.into_iter().map(|(name, _)| reply_text(AdminReply::Staged(name), json)).collect();
            let mut text = version_lines(&stored);
            text.extend(rollouts);
            text
        }
        AdminReply::Deleted(name) => format!("{name} was deleted\n"),
        AdminReply::BoxKey(key) => format!("{key}\n"),
        AdminReply::Registered(account) => format!("the key of {account} was registered\n"),
        AdminReply::Unregistered(account) => format!("the key of {account} was deleted\n"),
        AdminReply::Error(reason) => format!("{reason}\n"),
        AdminReply::Keys(keys) => rows(["account", "key"], keys, json),
        AdminReply::Values(values) => rows(["name", "version"], values, json),
    }
}

/// Shows rows with these column names.
fn rows<T: ToString + serde::Serialize>(names: [&str; 2], rows: Vec<(String, T)>, json: bool) -> String {
    if json {
        let [first, second] = names;
        let row = |(name, value): (String, T)| json!({ first: name, second: value });
        return format!("{}\n", rows.into_iter().map(row).collect::<serde_json::Value>());
    }

    let mut table = table(&names);
    table.add_rows(rows.into_iter().map(|(name, value)| [name, value.to_string()]));
    list(table)
}
