//! `quartermaster-mesh machine …`: the accounts of machines.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use serde_json::{Value, json};

use super::site::{CommandResult, SiteArgs, escaped, fail, print, print_json};
use crate::error::MeshError;
use crate::operator::{Site, members};
use crate::state::ALL;
use crate::survey::{last_seen, online};
use crate::vault::SecretValue;
use crate::vault::service::{AdminClient, AdminReply, AdminRequest};
use crate::wire::accounts::Account;
use crate::wire::join::NamePattern;
use crate::wire::{is_bucket_name, is_name};
use quartermaster_runtime::clock::rfc3339;

/// The module that owns the clients' NATS credentials in the vault.
const CLIENT_MODULE: &str = "mesh-provisioner-client";
/// The name of these credentials in the vault.
const CREDENTIAL: &str = "provisioner-broker";

#[derive(Debug, Clone, clap::Subcommand)]
pub enum MachineCommand {
    /// Create the missing keys of a machine's client, engine and tool runner, instead of letting it join
    Add {
        /// Also for the helper of this provider on the machine; may be given more than once
        #[arg(long = "provider", value_name = "MODULE")]
        providers: Vec<String>,
        #[command(flatten)]
        args: MachineArgs,
    },
    /// Replace every key of a machine
    Rotate(MachineArgs),
    /// Delete every key of a machine, so that the broker refuses its logins
    Remove(MachineArgs),
    /// List the machines that have joined, wait to be accepted, or are only named in a group, and whether they are online
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Clone, clap::Args)]
pub struct MachineArgs {
    /// The machine; `remove` also takes a range, such as `web[001-250]`
    #[arg(value_name = "NODE")]
    node: String,
    /// Socket of a running vault, in which the client's credential is stored or deleted
    #[arg(long, value_name = "PATH")]
    vault: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn machine(site_args: &SiteArgs, command: &MachineCommand, out: &mut Out) -> CommandResult {
    let args = match command {
        MachineCommand::Add { args, .. } | MachineCommand::Rotate(args) | MachineCommand::Remove(args) => {
            args
        }
        MachineCommand::List { json } => return list_machines(site_args, *json, out).await,
    };
    if let Err(why) = check_names(command, &args.node) {
        say(&format!("error: {why}\n"));
        return Ok(Exit::Usage);
    }
    let site = Site::open(&site_args.site)?;
    let _lock = site.lock()?;
    let is_removal = matches!(command, MachineCommand::Remove(_));
    let range = args.node.parse::<NamePattern>().ok().filter(|_| is_removal);
    let nodes: Vec<String> = range.map_or_else(|| vec![args.node.clone()], |range| range.names().collect());
    let (mut changed, mut owners) = (Vec::new(), Vec::new());
    let known = site.accounts()?;
    for node in
        nodes.iter().filter(|node| !is_removal || known.iter().any(|account| account.node() == Some(node)))
    {
        changed.extend(change_accounts(&site, node, command)?);
        owners.push(node);
    }
    let broker = site.write_broker()?;
    let (is_own, mut removed) = (site_args.own_broker()?.is_some(), Vec::new());
    if is_own && !matches!(command, MachineCommand::Add { .. }) {
        removed = site_args.operator().await?.remove(if is_removal { &nodes } else { &[] }).await?;
    }
    for node in removed.iter().filter(|_| !args.json) {
        out.text(&format!("{node} was removed from the mesh and disconnected\n"));
    }
    if changed.is_empty() && removed.is_empty() {
        let why = if is_own && is_removal {
            "is not a member: see `quartermaster-mesh machine list`"
        } else {
            "has no accounts"
        };
        return Ok(fail(&format!("{} {why}", escaped(&args.node))));
    }
    let stored = owners.into_iter().try_for_each(|node| store_credentials(&site, args, node, command));
    show(&site, args, &changed, &removed, &broker, out);
    if matches!(command, MachineCommand::Rotate(_)) && !args.json {
        out.text(&format!("next: copy these files to {}\n", escaped(&args.node)));
    }
    if !is_own && !args.json {
        out.text(&format!("next: reload {} in the broker (nats-server --signal reload)\n", broker.display()));
    }
    if let Err(why) = stored {
        return Ok(fail(&why));
    }
    Ok(Exit::Success)
}

fn check_names(command: &MachineCommand, node: &str) -> Result<(), String> {
    if !is_name(node) {
        return Err("the machine's name must be 1 to 255 bytes without `/` and control characters".to_owned());
    }
    let MachineCommand::Add { providers, .. } = command else { return Ok(()) };
    match providers.iter().find(|provider| !is_bucket_name(provider)) {
        Some(bad) => Err(format!(
            "{} is not a valid provider name: use only letters, digits, `_` and `-`",
            escaped(bad)
        )),
        None => Ok(()),
    }
}

/// Returns the accounts, and what was done to each.
fn change_accounts(
    site: &Site,
    node: &str,
    command: &MachineCommand,
) -> Result<Vec<(Account, &'static str)>, MeshError> {
    let MachineCommand::Add { providers, .. } = command else {
        let change = |account: Account| match command {
            MachineCommand::Remove(_) => site.remove(&account).map(|_| (account, "removed")),
            _ => site.rotate(&account).map(|()| (account, "replaced")),
        };
        return site.of_machine(node)?.into_iter().map(change).collect();
    };
    let node = || node.to_owned();
    let mut accounts = vec![
        Account::Provisioner { node: node() },
        Account::Engine { node: node() },
        Account::ToolRunner { node: node() },
    ];
    accounts
        .extend(providers.iter().map(|module| Account::Provider { node: node(), module: module.clone() }));
    let add = |account: Account| {
        let is_new = site.add(&account)?;
        Ok::<_, MeshError>((account, if is_new { "new" } else { "kept" }))
    };
    accounts.into_iter().map(add).collect()
}

/// Stores the client's NATS credentials in the vault, if one is given. `machine remove` deletes them.
fn store_credentials(
    site: &Site,
    args: &MachineArgs,
    node: &str,
    command: &MachineCommand,
) -> Result<(), String> {
    let Some(socket) = &args.vault else { return Ok(()) };
    let name = format!("own/{CLIENT_MODULE}/{CREDENTIAL}/{node}");
    let request = if matches!(command, MachineCommand::Remove(_)) {
        AdminRequest::Delete { name }
    } else {
        let path = site.path_of(&Account::Provisioner { node: node.to_owned() });
        let seed =
            std::fs::read(&path).map_err(|error| format!("failed to read {}: {error}", path.display()))?;
        AdminRequest::Set { name, value: SecretValue::new(seed), at_once: true }
    };
    match AdminClient::connect(socket).and_then(|client| client.ask(&request)) {
        Ok(AdminReply::Error(why)) => Err(format!("the vault refused: {}", escaped(&why))),
        Ok(_) => Ok(()),
        Err(error) => {
            Err(format!("the keys were changed, but no vault responds on {}: {error}", socket.display()))
        }
    }
}

fn show(
    site: &Site,
    args: &MachineArgs,
    changed: &[(Account, &str)],
    removed: &[String],
    broker: &Path,
    out: &mut Out,
) {
    let pin = site.signer().map(|signer| signer.public().to_string()).unwrap_or_default();
    if args.json {
        let accounts: Vec<Value> = changed
            .iter()
            .map(|(account, what)| {
                json!({"account": account.name(), "credentials": site.path_of(account), "what": what})
            })
            .collect();
        print_json(
            out,
            &json!({"node": args.node, "accounts": accounts, "removed": removed, "pin": pin, "broker": broker}),
        );
        return;
    }
    for (account, what) in changed {
        out.text(&format!("{}: {what} ({})\n", account.name(), site.path_of(account).display()));
    }
    if !changed.is_empty() {
        out.text(&format!("public key of the controller, for --pin: {pin}\n"));
    }
}

async fn list_machines(site_args: &SiteArgs, json: bool, out: &mut Out) -> CommandResult {
    let operator = site_args.reader().await?;
    let (connections, declared) = (&operator.connections, operator.store.load().await?.declared());
    let (members, pending) = members(&connections.state).await?;
    let mut machines: BTreeMap<_, _> =
        declared.machines(ALL).into_iter().map(|node| (node, ("not-joined", None, false))).collect();
    let members = members.into_iter().map(|member| {
        (if member.removed.is_some() { "removed" } else { "joined" }, member.is_ephemeral(), member.request)
    });
    for (state, is_ephemeral, request) in
        members.chain(pending.into_iter().map(|request| ("pending", false, request)))
    {
        machines.insert(request.keys.node, (state, Some(request.keys.client.to_string()), is_ephemeral));
    }
    let (online, seen) =
        (online(&connections.mesh, machines.keys()).await?, last_seen(&connections.state).await?);
    let (mut table, mut rows) = (table(&["machine", "state", "groups", "key", "seen"]), Vec::new());
    for (node, (state, key, is_ephemeral)) in &machines {
        let groups: Vec<_> = declared.targets(node).into_iter().skip(1).collect();
        let (is_online, last_seen) = (online.contains(node), seen.get(node).copied().map(rfc3339));
        let shown = match &last_seen {
            _ if is_online => "online".to_owned(),
            Some(at) => format!("offline, last seen {at}"),
            None => if *state == "joined" { "offline" } else { "" }.to_owned(),
        };
        table.add_row([
            &escaped(node),
            *state,
            &groups.join(" "),
            key.as_deref().unwrap_or_default(),
            &shown,
        ]);
        rows.push(json!({
            "node": node, "state": state, "groups": groups, "key": key, "online": is_online, "last_seen": last_seen, "ephemeral": is_ephemeral,
        }));
    }
    print(out, json, &rows.into(), &list(table));
    Ok(Exit::Success)
}
