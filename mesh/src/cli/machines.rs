//! `quartermaster-mesh machine …`: the accounts of machines.
//!
//! A machine gets its credentials in one of two ways. `machine add` creates a key for each of its accounts in the
//! site directory: the client, the engine, a tool runner, and a helper for each provider. Or it joins with keys of
//! its own, and becomes a member. `remove` handles both.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::{list, table};
use quartermaster_common::clock::rfc3339;
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::join::{JoinRequest, MeshMember, NamePattern};
use quartermaster_mesh_proto::{is_bucket_name, is_name};
use serde_json::{Value, json};

use super::site::{CommandResult, SiteArgs, escaped, fail, print, print_json};
use super::vault_route::check_pin;
use crate::control::state::{ALL, DeclaredState};
use crate::control::status_poll::{last_seen, online};
use crate::error::MeshError;
use crate::operator::{Site, members};
use crate::vault::SecretValue;
use crate::vault::service::{AdminClient, AdminReply, AdminRequest};

/// The module that owns the clients' NATS credentials in the vault.
const CLIENT_MODULE: &str = "mesh-provisioner-client";
/// The name of these credentials in the vault.
const CREDENTIAL: &str = "provisioner-broker";

#[derive(Debug, Clone, clap::Subcommand)]
pub enum MachineCommand {
    /// Create missing keys for a machine's client, engine and tool runner, as an alternative to `join`
    Add {
        /// Also create a key for the helper of this provider module on the machine; may be given more than
        /// once
        #[arg(long = "provider", value_name = "MODULE")]
        providers: Vec<String>,
        #[command(flatten)]
        args: MachineArgs,
    },
    /// Replace every key of a machine
    Rotate(MachineArgs),
    /// Delete a machine's keys, so that the broker refuses it
    Remove(MachineArgs),
    /// List joined, pending and declared machines, and whether they are online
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
    if let Some(socket) = &args.vault {
        let identity = AdminClient::connect(socket).and_then(AdminClient::identity).map_err(|error| {
            MeshError::refused(format!("no vault responds on {}: {error}", socket.display()))
        })?;
        check_pin(identity.as_ref(), socket, &site_args.site, site.signer()?.public())?;
    }

    let _lock = site.lock()?;
    let is_removal = matches!(command, MachineCommand::Remove(_));
    let nodes: Vec<String> = match args.node.parse::<NamePattern>() {
        Ok(range) if is_removal => range.names().collect(),
        _ => vec![args.node.clone()],
    };

    let mut changed = Vec::new();
    let mut changed_nodes = Vec::new();
    let known = site.accounts()?;
    for node in &nodes {
        // A member has no keys in the directory. `revoke` removes it below.
        if is_removal && !known.iter().any(|account| account.node() == Some(node.as_str())) {
            continue;
        }
        changed.extend(change_accounts(&site, node, command)?);
        changed_nodes.push(node);
    }

    let broker = site.write_broker()?;
    let mesh = site_args.mesh()?;
    let removed = match command {
        MachineCommand::Remove(_) => mesh.revoke(&nodes).await?,
        // The old keys are revoked, but no member is removed.
        MachineCommand::Rotate(_) => mesh.revoke(&[]).await?,
        _ => Vec::new(),
    };
    if !args.json {
        for node in &removed {
            out.text(&format!("{node} was removed from the mesh and disconnected\n"));
        }
    }

    if changed.is_empty() && removed.is_empty() {
        let why = if is_removal { mesh.unknown_machine() } else { "has no accounts" };
        return Ok(fail(&format!("{} {why}", escaped(&args.node))));
    }

    // The keys have changed even if the vault fails, so its error comes after the result.
    let stored = changed_nodes.into_iter().try_for_each(|node| store_credentials(&site, args, node, command));
    print_accounts(&site, args, &changed, &removed, &broker, out);
    if matches!(command, MachineCommand::Rotate(_)) && !args.json {
        out.text(&format!("next: copy these files to {}\n", escaped(&args.node)));
    }
    if !args.json
        && let Some(step) = mesh.next_step(&broker)
    {
        out.text(&format!("next: {step}\n"));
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
        return site.accounts_of_machine(node)?.into_iter().map(change).collect();
    };

    let node = || node.to_owned();
    let mut accounts = vec![
        Account::Client { node: node() },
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

/// Stores the client's NATS credentials in the vault, if one is given. As a secret of the module
/// `CLIENT_MODULE`, they then reach the machine without being copied by hand. `machine remove` deletes them.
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
        let path = site.path_of(&Account::Client { node: node.to_owned() });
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

fn print_accounts(
    site: &Site,
    args: &MachineArgs,
    changed: &[(Account, &str)],
    removed: &[String],
    broker: &Path,
    out: &mut Out,
) {
    let pin = site.signer().map_or_default(|signer| signer.public().to_string());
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

/// A row of `machine list`.
struct ListedMachine {
    state: &'static str,
    /// The public key of its client.
    key: Option<String>,
    is_ephemeral: bool,
}

/// Merges what is known of machines. A pending request takes precedence over the member with that name,
/// because it waits for the operator.
fn listed_machines(
    declared: &DeclaredState,
    members: Vec<MeshMember>,
    pending: Vec<JoinRequest>,
) -> BTreeMap<String, ListedMachine> {
    let mut machines = BTreeMap::new();
    for node in declared.machines(ALL) {
        machines.insert(node, ListedMachine { state: "not-joined", key: None, is_ephemeral: false });
    }

    for member in members {
        let listed = ListedMachine {
            state: if member.removed.is_some() { "removed" } else { "joined" },
            key: Some(member.request.keys.client.to_string()),
            is_ephemeral: member.is_ephemeral(),
        };
        machines.insert(member.request.keys.node, listed);
    }

    for request in pending {
        let key = Some(request.keys.client.to_string());
        machines.insert(request.keys.node, ListedMachine { state: "pending", key, is_ephemeral: false });
    }
    machines
}

async fn list_machines(site_args: &SiteArgs, json: bool, out: &mut Out) -> CommandResult {
    let operator = site_args.connect_to_read().await?;
    let connections = &operator.connections;
    let declared = operator.store.load().await?.declared();
    let (members, pending) = members(&connections.state).await?;
    let machines = listed_machines(&declared, members, pending);
    let online = online(&connections.mesh, machines.keys()).await?;
    let last_seen_at = last_seen(&connections.state).await?;

    let mut table = table(&["machine", "state", "groups", "key", "seen"]);
    let mut rows = Vec::new();
    for (node, ListedMachine { state, key, is_ephemeral }) in &machines {
        // The first target is the machine itself.
        let groups: Vec<_> = declared.targets(node).into_iter().skip(1).collect();
        let is_online = online.contains(node);
        let last_seen = last_seen_at.get(node).copied().map(rfc3339);
        let shown = match &last_seen {
            _ if is_online => "online".to_owned(),
            Some(at) => format!("offline, last seen {at}"),
            None if *state == "joined" => "offline".to_owned(),
            None => String::new(),
        };

        table.add_row([
            &escaped(node),
            *state,
            &groups.join(" "),
            key.as_deref().unwrap_or_default(),
            &shown,
        ]);
        rows.push(json!({
            "node": node, "state": state, "groups": groups, "key": key,
            "online": is_online, "last_seen": last_seen, "ephemeral": is_ephemeral,
        }));
    }

    print(out, json, &rows.into(), &list(table));
    Ok(Exit::Success)
}
