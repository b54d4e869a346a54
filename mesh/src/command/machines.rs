//! `quartermaster-mesh machine …`: the accounts of machines.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use serde_json::{Value, json};

use super::site::{CommandResult, SiteArgs, escaped, fail, print, print_json};
use crate::error::MeshError;
use crate::operator::{DeclaredState, Site, members, remove_member};
use crate::vault::SecretValue;
use crate::vault::service::{AdminClient, AdminReply, AdminRequest};
use crate::wire::accounts::Account;
use crate::wire::{is_bucket_name, is_name};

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
    /// List the machines that have joined, wait to be accepted, or are only named in a group
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Clone, clap::Args)]
pub struct MachineArgs {
    /// The machine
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
    let changed = change_accounts(&site, &args.node, command)?;
    let broker = site.write_broker()?;
    let (is_own, mut was_member) = (site_args.own_broker()?.is_some(), false);
    if is_own && !matches!(command, MachineCommand::Add { .. }) {
        let (mut own, connections) = site_args.connect_service().await?;
        was_member = matches!(command, MachineCommand::Remove(_))
            && remove_member(&mut own, &connections, &args.node).await?;
        if !was_member {
            own.update().await?;
        }
    }
    if was_member && !args.json {
        out.text(&format!("{} was removed from the mesh and disconnected\n", args.node));
    }
    if changed.is_empty() && !was_member {
        return Ok(fail(&format!("{} has no accounts", escaped(&args.node))));
    }
    let stored = store_credentials(&site, args, command);
    show(&site, args, &changed, &broker, out);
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
fn store_credentials(site: &Site, args: &MachineArgs, command: &MachineCommand) -> Result<(), String> {
    let Some(socket) = &args.vault else { return Ok(()) };
    let node = &args.node;
    let name = format!("own/{CLIENT_MODULE}/{CREDENTIAL}/{node}");
    let request = if matches!(command, MachineCommand::Remove(_)) {
        AdminRequest::Delete { name }
    } else {
        let path = site.path_of(&Account::Provisioner { node: node.clone() });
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

fn show(site: &Site, args: &MachineArgs, changed: &[(Account, &str)], broker: &Path, out: &mut Out) {
    let pin = site.signer().map(|signer| signer.public().to_string()).unwrap_or_default();
    if args.json {
        let accounts: Vec<Value> = changed
            .iter()
            .map(|(account, what)| {
                json!({"account": account.name(), "credentials": site.path_of(account), "what": what})
            })
            .collect();
        print_json(out, &json!({"node": args.node, "accounts": accounts, "pin": pin, "broker": broker}));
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
    let (broker, connections) = site_args.connect_service().await?;
    let declared = DeclaredState::load(&connections.state, &broker.controller.public()).await?;
    let (members, pending) = members(&connections.state).await?;
    let mut machines: BTreeMap<_, _> =
        declared.machines("@all").into_iter().map(|node| (node, ("not-joined", None))).collect();
    let members = members
        .into_iter()
        .map(|member| (if member.removed.is_some() { "removed" } else { "joined" }, member.request));
    for (state, request) in members.chain(pending.into_iter().map(|request| ("pending", request))) {
        machines.insert(request.keys.node, (state, Some(request.keys.client.to_string())));
    }
    let (mut table, mut rows) = (table(&["machine", "state", "groups", "key"]), Vec::new());
    for (node, (state, key)) in &machines {
        let groups: Vec<_> = declared.targets(node).into_iter().skip(1).collect();
        table.add_row([&escaped(node), *state, &groups.join(" "), key.as_deref().unwrap_or_default()]);
        rows.push(json!({"node": node, "state": state, "groups": groups, "key": key}));
    }
    print(out, json, &rows.into(), &list(table));
    Ok(Exit::Success)
}
