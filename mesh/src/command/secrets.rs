//! Operators' requests to a running vault: over its socket, or from any other machine over the broker.
//!
//! If a module has rollouts, the vault only stages a new value, and a rollout then gives it to a few machines
//! at a time. This file reads values, sends the request, starts such rollouts, and prints the reply.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::{list, table};
use quartermaster_common::exit::Exit;
use serde_json::json;
use zeroize::Zeroizing;

use super::arrival::{UncheckedArgs, follow_active, wait_for_secrets};
use super::groups::describe;
use super::secret_changes::{check_restored_secrets, declare_group_secrets, modules_with_group_secrets};
use super::site::{CommandResult, SITE, SiteArgs, escaped, fail, warn};
use crate::control::rollout::start_staged_secrets;
use crate::control::state::{ModuleRollout, Progress};
use crate::control::survey::online;
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::operator::{Declared, Operator, StartedRollout};
use crate::signer::SigningNkey;
use crate::vault::SecretValue;
use crate::vault::service::{
    AdminClient, AdminReply, AdminRequest, OperatorRequest, RevisionRequest, SOCKET, ask_sealed,
};
use crate::wire::accounts::Account;
use crate::wire::revision::{group_of, split_target};
use crate::wire::rollout::{ServiceReply, ServiceRequest, StagedSecret, StagingAction};
use crate::wire::vault::{MAX_VALUE, SecretName};

/// How a running vault is reached.
#[derive(Debug, Clone, clap::Args)]
pub struct SocketArgs {
    /// Socket of the running vault [default: vault/admin.sock in --site, /run/quartermaster-vault/admin.sock,
    /// or else the mesh's broker]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// The site directory, which has the mesh's keys
    #[arg(long, value_name = "DIR", env = "QM_MESH_SITE", default_value = SITE)]
    site: PathBuf,
}

/// The name of a secret, and the file with its value.
pub(super) type SecretFile = (String, PathBuf);

pub(super) fn secret_file(text: &str) -> Result<SecretFile, String> {
    let (name, file) = text.split_once('=').ok_or("expected NAME=FILE")?;
    name.parse::<SecretName>().map_err(|fault| fault.to_string())?;
    Ok((name.to_owned(), file.into()))
}

pub(super) fn read_secret_files(
    files: &[SecretFile],
    trim: bool,
) -> Result<Vec<(String, SecretValue)>, MeshError> {
    let mut names = BTreeSet::new();
    let mut values = Vec::new();
    for (name, path) in files {
        if !names.insert(name) {
            return Err(MeshError::refused(format!("{name} is given twice")));
        }

        let file = File::open(path).map_err(MeshError::read(path))?;
        let value = read_secret(file, trim, &format!("{}: ", path.display())).map_err(MeshError::refused)?;
        values.push((name.clone(), value));
    }
    Ok(values)
}

/// Reads a value, and warns about what is probably a mistake. Messages begin with the `place`.
pub(super) fn read_secret(input: impl Read, trim: bool, place: &str) -> Result<SecretValue, String> {
    let value = read_value(input).map_err(|why| format!("{place}{why}"))?;
    let value = if trim { SecretValue::new(trimmed(value.expose()).to_vec()) } else { value };
    warn(doubt(value.expose()).map(|doubt| format!("{place}{doubt}")));
    Ok(value)
}

/// Reads a value. It reads up to one byte more than allowed, to detect values that are too long.
fn read_value(input: impl Read) -> Result<SecretValue, String> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_VALUE + 1));
    let read = input.take(MAX_VALUE as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| format!("could not read the value: {error}"))?;
    if bytes.len() > MAX_VALUE {
        return Err(format!("a value can have at most {MAX_VALUE} bytes"));
    }
    Ok(SecretValue::new(bytes))
}

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

fn trimmed(value: &[u8]) -> &[u8] {
    value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value).trim_ascii()
}

/// Returns a warning if a value is empty, or has what `echo` and editors add. Several lines, such as PEM,
/// usually end with a newline.
fn doubt(value: &[u8]) -> Option<&'static str> {
    if value.trim_ascii().is_empty() {
        Some(
            "the value is empty or only white space; `quartermaster-mesh vault undo NAME` restores the \
             previous value",
        )
    } else if value.starts_with(BYTE_ORDER_MARK) {
        Some("the value begins with a byte order mark, which is stored too; --trim removes it")
    } else if value.ends_with(b"\n") && !value.trim_ascii_end().contains(&b'\n') {
        Some("the value ends with a newline, which is stored too; --trim removes it")
    } else {
        None
    }
}

/// Sends an encrypted request to the vault over the broker.
pub(super) async fn ask_remote(
    operator: &Operator,
    request: &OperatorRequest,
) -> Result<AdminReply, MeshError> {
    let login = SigningNkey::read(&operator.broker.site.path_of(&Account::Vault))?;
    ask_sealed(&operator.connections, &operator.broker.controller, &login, request).await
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

        // `follow` fills an empty progress with the machines that the rollout has to change, which gives
        // their number.
        let mut progress = Progress::default();
        progress.follow(&rollout, &module);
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
        let site_args = SiteArgs { site: self.site.clone(), servers: std::env::var("QM_MESH_SERVER").ok() };
        let has_broker = site_args.own_broker().is_ok();
        if wait && !has_broker {
            return Err(MeshError::refused(
                "--wait needs the site directory of a mesh with its own broker: use --site",
            ));
        }

        let new_names = request.new_names();
        let may_go_remote = has_broker && self.socket.is_none();
        if may_go_remote {
            check_restored_secrets(&site_args, &request).await?;
        }

        // Once a group has its own value of a secret, moving a machine between groups can change its files.
        // The module's declaration must say so before the value is stored.
        if !modules_with_group_secrets(new_names.iter().copied()).is_empty() {
            if has_broker {
                declare_group_secrets(&site_args.operator().await?, &new_names).await?;
            } else {
                warn([
                    "groups can only be checked with the site directory of a mesh with its own broker: use \
                     --site",
                ]);
            }
        }

        // The socket comes first. Unless the operator has named it, the broker is the fallback.
        let path = self.socket_path();
        let shown = path.display();
        let mut operator = None;
        let reply = match AdminClient::connect(&path).map(|client| client.send(&request)) {
            Ok(Ok(reply)) if !may_go_remote || !is_from_standby(&reply, &path) => reply,
            Ok(Err(error)) => return Ok(fail(&format!("the vault on {shown} did not reply: {error}"))),
            Err(error) if !may_go_remote => {
                return Ok(fail(&format!("could not connect to the vault on {shown}: {error}")));
            }
            // These requests only read, so they need no session that can change the mesh.
            _ if matches!(request, OperatorRequest::Admin(AdminRequest::List | AdminRequest::Keys)) => {
                ask_remote(&site_args.reader().await?, &request).await?
            }
            _ => {
                let session = operator.insert(site_args.operator().await?);
                ask_remote(session, &request).await?
            }
        };

        let staged_names: Vec<String> = match &reply {
            AdminReply::Error(reason) => return Ok(fail(&escaped(reason))),
            AdminReply::Staged(name) => vec![name.clone()],
            AdminReply::Changed { staged, .. } => staged.iter().map(|(name, _)| name.clone()).collect(),
            _ => Vec::new(),
        };
        // Without `wait`, a request that went over the socket leaves the rollouts to `serve`, the mesh's
        // central service, so that the command needs no connection to the broker.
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
        if let AdminReply::Changed { stored, .. } = reply {
            out.text(&version_lines(&stored));
            stored_names.extend(stored.into_iter().map(|(name, _)| name));
        }
        let operator = match operator {
            Some(operator) => operator,
            None => site_args.operator().await?,
        };
        let exit = roll_out_staged(&operator, &staged_names, wait, unchecked, out).await?;

        // The secrets of modules without rollouts were stored at once, and can fail too.
        if wait && exit == Exit::Success && !stored_names.is_empty() {
            return wait_for_secrets(&site_args, &stored_names, unchecked).await;
        }
        Ok(exit)
    }

    fn socket_path(&self) -> PathBuf {
        if let Some(socket) = &self.socket {
            return socket.clone();
        }

        // Without the right to look for the site's socket, it is still chosen, so that the error names it.
        // The system's socket takes precedence then, if it exists.
        let in_site = self.site.join("vault/admin.sock");
        let may_exist = in_site.try_exists().unwrap_or_else(|_| !Path::new(SOCKET).exists());
        if may_exist { in_site } else { SOCKET.into() }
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
    operator.catch_up().await?;
    let done = Declared { rollouts: start_rollouts(operator, &staged).await?, ..Declared::default() };
    let (text, _) = describe(&done, true);
    out.text(&text);

    if wait { follow_active(operator, &done, [], unchecked, false, out).await } else { Ok(Exit::Success) }
}

/// Whether the reply is from a spare vault that waits to take over; the active one is then reached over the
/// broker. Only a vault on standby refuses even to name its public key.
fn is_from_standby(reply: &AdminReply, socket: &Path) -> bool {
    let key = || AdminClient::connect(socket)?.ask(&AdminRequest::Key);
    matches!(reply, AdminReply::Error(_))
        && matches!(key().or_log("ask the vault"), Some(AdminReply::Error(_)))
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
        AdminReply::Changed { stored, staged } => {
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
