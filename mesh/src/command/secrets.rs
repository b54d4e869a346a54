//! Operators' requests to a running vault: over its socket, or from any other machine over the broker.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use serde_json::json;
use zeroize::Zeroizing;

use super::groups::describe;
use super::rollout::follow_active;
use super::site::{CommandResult, SITE, SiteArgs, escaped, fail, warn};
use crate::error::MeshError;
use crate::operator::{Declared, Operator, StartedRollout};
use crate::rollout::start_staged_secrets;
use crate::signer::SigningNkey;
use crate::state::Progress;
use crate::survey::online;
use crate::vault::service::{AdminClient, AdminReply, AdminRequest, SOCKET, ask_sealed};
use crate::vault::{SecretError, SecretValue};
use crate::wire::accounts::Account;
use crate::wire::rollout::{ServiceReply, ServiceRequest, StagedSecret, StagingAction};
use crate::wire::vault::{MAX_VALUE, SecretName};

/// How a running vault is reached.
#[derive(Debug, Clone, clap::Args)]
pub struct SocketArgs {
    /// Socket of the running vault [default: vault/admin.sock in --site, /run/quartermaster-vault/admin.sock, or else the mesh's broker]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// The operator's folder
    #[arg(long, value_name = "DIR", env = "QM_MESH_SITE", default_value = SITE)]
    site: PathBuf,
}

/// The name of a secret, and the file with its value.
pub(super) type SecretFile = (String, PathBuf);

pub(super) fn secret_file(text: &str) -> Result<SecretFile, String> {
    let (name, file) = text.split_once('=').ok_or("write NAME=FILE")?;
    name.parse::<SecretName>().map_err(|fault| fault.to_string())?;
    Ok((name.to_owned(), file.into()))
}

pub(super) fn read_secret_files(
    files: &[SecretFile],
    trim: bool,
) -> Result<Vec<(String, SecretValue)>, MeshError> {
    let mut names = BTreeSet::new();
    let read = |(name, path): &SecretFile| {
        if !names.insert(name.clone()) {
            return Err(MeshError::refused(format!("{name} is given twice")));
        }
        Ok((
            name.clone(),
            read_secret(
                File::open(path).map_err(MeshError::read(path))?,
                trim,
                &format!("{}: ", path.display()),
            )
            .map_err(MeshError::refused)?,
        ))
    };
    files.iter().map(read).collect()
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

/// What `echo` and editors add to a value. Several lines, such as PEM, usually end with a newline.
fn doubt(value: &[u8]) -> Option<&'static str> {
    if value.trim_ascii().is_empty() {
        Some("the value is empty or only white space")
    } else if value.starts_with(BYTE_ORDER_MARK) {
        Some("the value begins with a byte order mark, which is stored too; --trim removes it")
    } else if value.ends_with(b"\n") && !value.trim_ascii_end().contains(&b'\n') {
        Some("the value ends with a newline, which is stored too; --trim removes it")
    } else {
        None
    }
}

pub(super) async fn ask_remote(operator: &Operator, request: &AdminRequest) -> Result<AdminReply, MeshError> {
    let login = SigningNkey::read(&operator.broker.site.path_of(&Account::Vault))?;
    ask_sealed(&operator.connections, &operator.broker.controller, &login, request).await
}

/// Stores several values over the broker. Returns the versions of those that all machines get at once, and those that are staged.
pub(super) async fn set_secrets(
    operator: &Operator,
    values: Vec<(String, SecretValue)>,
    at_once: bool,
    is_held: bool,
) -> Result<(Vec<(String, u64)>, Vec<StagedSecret>), MeshError> {
    if values.is_empty() {
        return Ok(Default::default());
    }
    // So that the vault knows which values are being rolled back. If it doesn't respond, the next request says so.
    let _ = start_staged_secrets(&operator.connections, &operator.store).await;
    match ask_remote(operator, &AdminRequest::SetAll { values, at_once, is_held }).await? {
        AdminReply::Changed { stored, staged } => {
            Ok((stored, staged.into_iter().map(|(name, version)| StagedSecret { name, version }).collect()))
        }
        reply => Err(MeshError::refused(reply_text(reply, false).trim_end())),
    }
}

/// Starts the rollouts of these staged secrets unless somebody else has, and returns them.
pub(super) async fn start_rollouts(
    operator: &Operator,
    secrets: &[StagedSecret],
) -> Result<Vec<StartedRollout>, MeshError> {
    let (connections, mut started) = (&operator.connections, Vec::<StartedRollout>::new());
    for secret in secrets {
        connections.ask_vault(ServiceRequest::Staged(secret.clone(), StagingAction::Release)).await?;
    }
    for secret in secrets {
        let name = secret.parts().0;
        let rollout = loop {
            start_staged_secrets(connections, &operator.store).await?;
            let last =
                operator.store.load().await?.rollouts(name).last.filter(|last| last.secrets.contains(secret));
            let listed = connections.ask_vault(ServiceRequest::ListStaged).await?;
            let is_left = matches!(listed, ServiceReply::Staged(staged, _) if staged.contains(secret));
            if last.is_some() || !is_left || !operator.store.latest().modules.contains_key(name) {
                break last;
            }
        };
        let module = operator
            .store
            .latest()
            .modules
            .get(name)
            .cloned()
            .filter(|_| !started.iter().any(|known| known.module == name));
        if let Some((rollout, module)) = rollout.zip(module) {
            let mut progress = Progress::default();
            progress.follow(&rollout, &module);
            let (machines, online) = (
                progress.machines.len(),
                online(&connections.mesh, module.target.machines.keys()).await.unwrap_or_default(),
            );
            started.push(StartedRollout {
                module: name.to_owned(),
                limit: rollout.limit(machines, online.len()),
                rollout,
                machines,
            });
        }
    }
    Ok(started)
}

impl SocketArgs {
    /// Sends a request and prints the reply. With `wait`, follows the rollouts that it starts.
    pub(super) async fn ask(
        &self,
        request: AdminRequest,
        json: bool,
        wait: bool,
        out: &mut Out,
    ) -> CommandResult {
        let site_args = SiteArgs { site: self.site.clone(), servers: std::env::var("QM_MESH_SERVER").ok() };
        let has_broker = site_args.own_broker().is_ok_and(|broker| broker.is_some());
        if wait && !has_broker {
            return Err(MeshError::refused(
                "--wait needs the operator's folder of a mesh with its own broker: use --site",
            ));
        }
        // Without the right to look for the site's socket, the error is about that one, unless there is another.
        let may_be_there =
            |path: &PathBuf| path.try_exists().unwrap_or_else(|_| !PathBuf::from(SOCKET).exists());
        let in_site = Some(self.site.join("vault/admin.sock")).filter(may_be_there);
        let path = self.socket.clone().or(in_site).unwrap_or_else(|| SOCKET.into());
        let (shown, may_go_remote, mut operator) =
            (path.display(), has_broker && self.socket.is_none(), None);
        let reply = match AdminClient::connect(&path).map(|client| client.ask(&request)) {
            Ok(Ok(reply))
                if !may_go_remote || reply != AdminReply::Error(SecretError::Standby.to_string()) =>
            {
                reply
            }
            Ok(Err(error)) => return Ok(fail(&format!("the vault on {shown} did not reply: {error}"))),
            Err(error) if !may_go_remote => {
                return Ok(fail(&format!("could not connect to the vault on {shown}: {error}")));
            }
            _ if matches!(request, AdminRequest::List | AdminRequest::Keys) => {
                ask_remote(&site_args.reader().await?, &request).await?
            }
            _ => ask_remote(operator.insert(site_args.operator().await?), &request).await?,
        };
        let names: Vec<String> = match &reply {
            AdminReply::Error(reason) => return Ok(fail(&escaped(reason))),
            AdminReply::Staged(name) => vec![name.clone()],
            AdminReply::Changed { staged, .. } => staged.iter().map(|(name, _)| name.clone()).collect(),
            _ => Vec::new(),
        };
        if names.is_empty() || !wait && operator.is_none() {
            out.text(&reply_text(reply, json));
            return Ok(Exit::Success);
        }
        if let AdminReply::Changed { stored, .. } = reply {
            out.text(&version_lines(&stored));
        }
        let operator = match operator {
            Some(operator) => operator,
            None => site_args.operator().await?,
        };
        let ServiceReply::Staged(mut staged, _) =
            operator.connections.ask_vault(ServiceRequest::ListStaged).await?
        else {
            return Err(MeshError::NoVault);
        };
        staged.retain(|secret| names.contains(&secret.name));
        operator.catch_up().await?;
        let done = Declared { rollouts: start_rollouts(&operator, &staged).await?, ..Declared::default() };
        out.text(&describe(&done, true).0);
        if wait { follow_active(&operator, &done, [], false, out).await } else { Ok(Exit::Success) }
    }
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
            rollouts.into_iter().fold(version_lines(&stored), |text, line| text + &line)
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
