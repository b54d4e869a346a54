//! Secrets that change together with the declaration: those of `apply`, and those for groups.
//!
//! Secrets are in the vault, and all other values are in the mesh's declaration. To change both as one, the
//! vault first prepares the secrets as a batch, which only takes effect when the declaration names it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::revision::{SecretBatchId, group_of, module_of, split_target};
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest, StagedSecret};
use tokio::time::timeout;

use super::secrets::ask_remote;
use super::site::{SiteArgs, warn};
use super::vault_route::VaultRoute;
use crate::control::rollout::start_staged_secrets;
use crate::control::state::{ALL, PLAN, activate_batches, read_plan};
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::operator::{Change, ModuleChange, Operator, check_secret_losses};
use crate::vault::SecretValue;
use crate::vault::record::new_batch_id;
use crate::vault::service::{
    AdminClient, AdminReply, AdminRequest, KnownLosses, OperatorRequest, RevisionRequest, SecretPace,
};

/// How long a command that sets secrets over the vault's socket waits for the broker.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The values that were new to the vault, or are still being rolled out.
#[derive(Debug, Default)]
pub(super) struct SentSecrets {
    pub names: BTreeSet<String>,
    pub staged: Vec<StagedSecret>,
    /// The batches that the declaration must name, by module.
    pub batches: BTreeMap<String, SecretBatchId>,
    /// The same batches, by the names of their secrets.
    pub secret_batches: BTreeMap<String, SecretBatchId>,
}

impl SentSecrets {
    /// Sends the secrets of an `apply`. If a module has other changes, or is `linked`, its secrets are only
    /// prepared, so that they take effect together with the new declaration.
    pub(super) async fn send(
        operator: &Operator,
        values: Vec<(String, SecretValue)>,
        planned: &BTreeMap<String, ModuleChange>,
        linked: &BTreeSet<String>,
        at_once: bool,
    ) -> Result<Self, MeshError> {
        let mut sent = Self::default();
        if values.is_empty() {
            return Ok(sent);
        }

        // The vault must know which values are declared, and which are being rolled back.
        update_vault(operator).await?;
        start_staged_secrets(&operator.connections, &operator.store).await?;

        let mut remaining_values = values;
        for (module, change) in
            planned.iter().filter(|(name, change)| change.needs_storing || linked.contains(*name))
        {
            let values: Vec<_> =
                remaining_values.extract_if(.., |(name, _)| module_of(name) == module).collect();
            if values.is_empty() {
                continue;
            }

            // The secrets join the rollout that this change starts. Without one, the vault stages them if the
            // module's present settings ask for rollouts.
            let pace = match (at_once, change.starts_rollout || linked.contains(module)) {
                (true, _) => SecretPace::AtOnce,
                (false, true) => SecretPace::InRollout,
                (false, false) => SecretPace::ByPolicy,
            };
            let batch = new_batch_id();
            let request = RevisionRequest::Prepare { module: module.clone(), values, batch, pace };
            let versions = sent.ask(operator, request.into()).await?;
            // A new value has the batch's ID as its version. If none is new, there is no batch to name.
            for (name, _) in versions.into_iter().filter(|(_, version)| *version == batch.0) {
                sent.batches.insert(module.clone(), batch);
                sent.secret_batches.insert(name, batch);
            }
        }

        if !remaining_values.is_empty() {
            // With `is_held`, `serve` leaves it to this command to start their rollouts.
            sent.ask(
                operator,
                AdminRequest::SetAll { values: remaining_values, at_once, is_held: true }.into(),
            )
            .await?;
        }
        Ok(sent)
    }

    /// Sends a request, records the secrets that it has changed, and returns them with their versions.
    async fn ask(
        &mut self,
        operator: &Operator,
        request: OperatorRequest,
    ) -> Result<Vec<(String, u64)>, MeshError> {
        let (stored, staged) = match ask_remote(operator, &request).await? {
            AdminReply::Changed { stored, staged } => (stored, staged),
            AdminReply::Error(reason) => return Err(MeshError::refused(reason)),
            _ => return Err(MeshError::NoVault),
        };

        let versions: Vec<_> = stored.into_iter().chain(staged.clone()).collect();
        self.names.extend(versions.iter().map(|(name, _)| name.clone()));
        self.staged.extend(staged.into_iter().map(|(name, version)| StagedSecret { name, version }));
        Ok(versions)
    }
}

/// Activates the batches that interrupted commands have declared. Fails if the vault is too old to know
/// batches and groups.
async fn update_vault(operator: &Operator) -> Result<(), MeshError> {
    match activate_batches(&operator.connections, &operator.store).await {
        Err(MeshError::NoVault) if operator.connections.vault_status().await.is_some() => {
            Err(MeshError::refused(
                "the vault is running, but did not accept the secrets of the new revision: read the vault's \
                 log, and upgrade the vault if it is older than this command",
            ))
        }
        result => result.map(drop),
    }
}

/// Refuses a request that would deliver the values or secrets of a backup. The command checks that itself if it
/// has the `site_args` of a mesh with its own broker, and otherwise has the vault do so. The vault's socket also
/// works without any broker, and nothing is refused then.
/// With `site_args`, it also refuses a request whose rollout a peer of 0.6.0 would get wrong.
pub(super) async fn check_secret_restore_losses(
    site_args: Option<&SiteArgs>,
    route: &VaultRoute,
    request: &OperatorRequest,
) -> Result<(), MeshError> {
    let (names, is_deletion) = match request {
        OperatorRequest::Admin(AdminRequest::Delete { name })
        | OperatorRequest::Revision(RevisionRequest::Withdraw { name }) => (vec![name.as_str()], true),
        OperatorRequest::Admin(AdminRequest::Rotate { name, .. }) => (vec![name.as_str()], false),
        OperatorRequest::Revision(RevisionRequest::Undo { names, .. }) => {
            (names.iter().map(String::as_str).collect(), false)
        }
        _ => (request.new_names(), false),
    };
    if names.is_empty() {
        return Ok(());
    }

    let connect = async { site_args?.connect_to_read().await.or_log("connect to the broker") };
    if let Some(operator) = timeout(CONNECT_TIMEOUT, connect).await.or_log("wait for the broker").flatten() {
        let checks = async {
            let staged = names_to_stage(request, &names);
            operator.check_secret_rollout_support(&staged).await?;
            // Neither an undo nor a deletion gives a machine its first value.
            if matches!(request, OperatorRequest::Admin(_)) {
                operator.check_first_value_support(&staged, secret_names(&operator)).await?;
            }
            operator.check_secret_restore_losses(&names, is_deletion).await
        };
        match checks.await {
            result @ (Ok(()) | Err(MeshError::Refused(_))) => return result,
            Err(error) => {
                tracing::debug!(component = "mesh", %error, "could not check whether a backup was restored");
            }
        }
    }

    // Deleting a shared value delivers nothing in its place.
    let delivered = names.iter().filter(|name| !is_deletion || split_target(name).1.is_some());
    let modules = delivered.map(|name| module_of(name).to_owned()).collect();
    let losses = match route {
        VaultRoute::Socket { identity: Some(identity), .. } if identity.is_standby => return Ok(()),
        VaultRoute::Socket { identity: Some(_), path } => {
            AdminClient::connect(path).and_then(|client| client.losses(modules)).map_err(|error| {
                MeshError::refused(format!("the vault on {} did not reply: {error}", path.display()))
            })?
        }
        VaultRoute::Socket { identity: None, .. } | VaultRoute::Broker => KnownLosses::NoBroker,
    };
    match losses {
        KnownLosses::Found(losses) => return check_secret_losses(&losses, &names, is_deletion),
        KnownLosses::NoServe => {
            return Err(MeshError::refused(
                "the vault could not check whether a restored backup has lost values that belong with this secret, \
                 because `serve` does not respond or runs 0.6.0: start or upgrade `serve`, or run this command with \
                 the mesh's --site",
            ));
        }
        KnownLosses::NoBroker => {}
    }

    warn([
        "could not check whether values that belong with this secret were lost when a backup was restored",
    ]);
    Ok(())
}

/// The names of the stored secrets; `None` if the vault doesn't list them.
pub(super) async fn secret_names(operator: &Operator) -> Option<BTreeSet<String>> {
    let reply = ask_remote(operator, &AdminRequest::List.into()).await.or_log("list the secrets")?;
    let AdminReply::Values(values) = reply else { return None };
    Some(values.into_iter().map(|(name, _)| name).collect())
}

/// The public keys that the vault has registered, by account. `None` if it doesn't respond.
pub(super) async fn registered_keys(operator: &Operator) -> Option<BTreeMap<String, String>> {
    let reply = ask_remote(operator, &AdminRequest::Keys.into()).await.or_log("list the vault's keys")?;
    let AdminReply::Keys(keys) = reply else { return None };
    Some(keys.into_iter().collect())
}

/// The names of the secrets that are being rolled out.
pub(super) async fn staged_names(operator: &Operator) -> Result<BTreeSet<String>, MeshError> {
    let reply = operator.connections.ask_vault(ServiceRequest::ListStaged).await?;
    let ServiceReply::Staged(staged, _) = reply else { return Err(MeshError::NoVault) };
    Ok(staged.into_iter().map(|secret| secret.name).collect())
}

/// Those of a request's `names` that a rollout policy would stage.
fn names_to_stage<'a>(request: &OperatorRequest, names: &[&'a str]) -> Vec<&'a str> {
    let is_staged = |name: &&str| match request {
        OperatorRequest::Admin(
            AdminRequest::Set { at_once, .. }
            | AdminRequest::SetAll { at_once, .. }
            | AdminRequest::Rotate { at_once, .. },
        )
        | OperatorRequest::Revision(RevisionRequest::Undo { at_once, .. }) => !at_once,
        // Only the secret of a group is replaced by another value when it is deleted.
        OperatorRequest::Revision(RevisionRequest::Withdraw { .. }) => group_of(name).is_some(),
        _ => false,
    };
    names.iter().copied().filter(is_staged).collect()
}

/// The modules for which one of these names is that of a group's secret.
pub(super) fn modules_with_group_secrets<'a>(names: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let for_groups = names.into_iter().filter(|name| group_of(name).is_some_and(|group| group != ALL));
    for_groups.map(|name| module_of(name).to_owned()).collect()
}

/// Declares that modules have secrets for groups. Moving a machine to another group can then change its
/// files, so it waits for a rollout. Warns about secrets that no machine gets, because no member's plan lists
/// them.
pub(super) async fn declare_group_secrets(operator: &Operator, names: &[&str]) -> Result<(), MeshError> {
    update_vault(operator).await?;

    let group_secrets = modules_with_group_secrets(names.iter().copied());
    let edit = |after| {
        let given_secrets = names.iter().map(|name| (*name).to_owned()).collect();
        Ok(Change { after, given_secrets, group_secrets: group_secrets.clone(), ..Change::default() })
    };
    let groups = operator.declare(edit, |_| Ok(())).await?.after.groups;
    let snapshot = operator.store.latest();

    for name in names {
        let Some(target) = group_of(name) else { continue };
        let Some(group) = groups.get(target) else {
            let similar = hint(near(target, groups.keys().map(String::as_str)));
            warn([format!("no machine gets {name}, because there is no group {target}{similar}")]);
            continue;
        };

        // Only the name matters for the check below.
        let secret = StagedSecret { name: (*name).to_owned(), version: 0 };
        let module = module_of(name);
        let role = snapshot.rollouts(module).declared_role();
        let plan_of = |node: &String| read_plan(&snapshot.modules.get(module)?.entry(role, node, PLAN)?);
        if !group.machines.iter().filter_map(plan_of).any(|plan| secret.is_in(&plan)) {
            warn([format!(
                "no machine gets {name}, because no member of {target} has a module that uses this secret"
            )]);
        }
    }
    Ok(())
}
