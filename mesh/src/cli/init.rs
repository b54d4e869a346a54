//! `quartermaster-mesh init` creates keys, buckets, streams, the registry and the configuration of the
//! broker. `quartermaster-mesh accounts` only prints the broker permissions of the given accounts.
//!
//! `init` can be run again at any time. Without a broker to connect to, it only writes the site directory.
//! `--broker` creates a mesh with its own broker, and `--server` one with a fixed list of users. In the former,
//! `trust` names the issuers and CAs whose Choria servers may join. A new mesh of either kind gets a CA for its
//! brokers, unless they are on loopback or have the operator's own certificate.

use std::path::Path;

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::clock::now;
use quartermaster_common::exit::Exit;
use quartermaster_common::quote::quoted;
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::accounts::kv_stream;
use quartermaster_mesh_proto::key::REGISTRY;
use serde_json::{Value, json};

use super::site::{CommandResult, SiteArgs, escaped, print, warn};
use crate::broker::is_local;
use crate::broker::request::stream_config;
use crate::control::members::AccessList;
use crate::control::state::{EntryScope, deliver};
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::operator::{
    BROKER_CERTIFICATE, BROKER_KEY, CA_CERTIFICATE, CertificateChange, MeshKind, OwnBrokerSite,
    PreparedStore, SignedAgain, Site, TlsRequest, User, configuration, create_missing_stores, prepare,
    restore_copies, sign_again, write_registry,
};

#[derive(Debug, Clone, clap::Args)]
pub struct InitArgs {
    /// Give the mesh its own broker, which machines reach at this address, and write the broker's
    /// configuration; three addresses create a cluster. Beyond loopback, a new mesh gets its own CA for TLS;
    /// write tls:// to use your own certificate instead
    #[arg(long, value_name = "[tls://]HOST:PORT,...")]
    broker: Option<String>,
    /// Switch an existing mesh between its own broker (with --broker) and a shared broker with a fixed list
    /// of users (with --server); the current broker then refuses the keys in this site directory
    #[arg(
        long,
        value_name = "KIND",
        requires_if("own-broker", "broker"),
        conflicts_with_all = ["replace_service_keys", "replace_controller_key", "retire_controller_key"]
    )]
    switch_to: Option<MeshKind>,
    #[command(flatten)]
    trust: JoinTrust,
    /// Replace the keys in service.json; all machines then get new credentials automatically
    #[arg(long)]
    replace_service_keys: bool,
    /// Public key that encrypts secrets deposited in the vault, as printed by `quartermaster-mesh vault init`
    #[arg(long, value_name = "BASE64")]
    box_key: Option<String>,
    /// Start rotating the controller key, which signs changes: generate a new key and announce it to the
    /// machines
    #[arg(long, conflicts_with_all = ["broker", "replace_service_keys"])]
    replace_controller_key: bool,
    /// Finish rotating the controller key once all machines have the new one; the old key is then no longer
    /// accepted
    #[arg(long, conflicts_with_all = ["broker", "replace_service_keys", "replace_controller_key"])]
    retire_controller_key: bool,
    /// Retire the old controller key even if some machines lack the new one; those machines must join again
    #[arg(long, requires = "retire_controller_key")]
    force: bool,
    /// Replicas of each bucket in a cluster of brokers [default: 3 if --broker names at least three,
    /// otherwise 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=5))]
    replicas: Option<u8>,
    /// Reset all entries of the registry, which records who provides each kind of value, to their defaults
    #[arg(long)]
    anew: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Refuses options that would change the kind of a mesh without `--switch-to`, or that contradict it.
fn check_kind(site: &Site, site_args: &SiteArgs, args: &InitArgs) -> Result<(), MeshError> {
    let has_own_broker_options = args.broker.is_some() || args.trust != JoinTrust::default();
    let knows_own_broker = args.broker.is_some() || site.settings()?.broker.is_some();

    let refusal = match (args.switch_to, site.kind()?) {
        (Some(MeshKind::FixedUsers), _) if has_own_broker_options || site_args.servers.is_none() => {
            "--switch-to fixed-users needs --server, and cannot be used with --broker, --issuer or --ca"
        }
        (None, Some(MeshKind::FixedUsers)) if args.broker.is_some() => {
            "this mesh has a fixed list of users, and after --broker its current broker would refuse the \
             keys in this site directory. To change the broker's address, use --server. To start again with \
             a new, empty broker, which all machines must join, add `--switch-to own-broker`"
        }
        (None, Some(MeshKind::OwnBroker)) if !knows_own_broker => {
            "these keys belong to a mesh with its own broker, but site.json is missing from the site \
             directory: copy the file from another operator, or name the brokers with --broker. To leave \
             that broker, add `--switch-to fixed-users`"
        }
        _ => return Ok(()),
    };
    Err(MeshError::refused(refusal))
}

/// Whether a mesh with a fixed list of users already works on the broker beyond loopback that `--server` names. Its
/// keys may have been copied without the settings.
async fn is_set_up(site_args: &SiteArgs) -> bool {
    if site_args.servers.as_deref().is_none_or(is_local) {
        return false;
    }

    let Ok((_, connection)) = Box::pin(site_args.connect(&Account::Controller)).await else { return false };
    !matches!(stream_config(&connection, &kv_stream(REGISTRY)).await, Ok(None))
}

/// What the options have changed.
#[derive(Clone, Copy)]
struct SavedOptions {
    /// The mesh's own brokers are new, or have other addresses.
    has_new_brokers: bool,
    certificate: CertificateChange,
}

/// Saves the options in the directory, and brings the brokers' certificate up to date.
async fn save_options(site: &Site, site_args: &SiteArgs, args: &InitArgs) -> Result<SavedOptions, MeshError> {
    let before = site.settings()?;
    let mut settings = before.clone();
    let kind = site.kind()?;
    let mut is_new = kind.is_none() && (args.broker.is_some() || !is_set_up(site_args).await);
    let mut is_switch = args.switch_to.is_some();
    if args.broker.is_some() && settings.broker.is_none() {
        // A mesh that returns to its own broker keeps the keys that it had revoked there, and its CA.
        let previous = site.former_settings()?;
        is_new = previous.broker.is_none() && kind != Some(MeshKind::OwnBroker);
        is_switch &= previous.broker.is_none();
        settings.broker = Some(previous.broker.unwrap_or_default());
        settings.broker_ca = previous.broker_ca.or(settings.broker_ca);
    }

    let needs_own_broker = args.trust != JoinTrust::default()
        || args.replace_service_keys
        || args.replace_controller_key
        || args.retire_controller_key;
    if let Some(broker_settings) = &mut settings.broker {
        settings.servers = args.broker.clone().or(settings.servers);
        if args.trust != JoinTrust::default() {
            broker_settings.trust = args.trust.clone();
        }
    } else if needs_own_broker {
        return Err(MeshError::refused(
            "these options need a mesh with its own broker: for a new mesh, add --broker HOST:PORT",
        ));
    } else {
        settings.servers = site_args.servers.clone().or(settings.servers);
    }

    let servers = if settings.broker.is_some() { &args.broker } else { &site_args.servers };
    let request = TlsRequest { servers: servers.as_deref(), is_new, is_switch };
    let certificate = site.prepare_tls(&mut settings, &request, now()).await?;

    let has_new_brokers =
        args.broker.is_some() && (before.broker.is_none() || settings.servers != before.servers);
    if let Some(broker_settings) = &mut settings.broker {
        let is_cluster = has_new_brokers
            && settings.servers.as_deref().is_some_and(|servers| OwnBrokerSite::broker_count(servers) >= 3);
        let default_replicas = if is_cluster { 3 } else { 1 };
        broker_settings.replicas =
            broker_settings.replicas.max(args.replicas.map_or(default_replicas, usize::from));
    }

    settings.box_key = args.box_key.clone().or(settings.box_key);
    site.save_settings(&settings)?;
    Ok(SavedOptions { has_new_brokers, certificate })
}

/// Says what the brokers and machines need after a change of the certificate.
fn announce_certificate_change(change: CertificateChange) {
    let files = format!("{BROKER_CERTIFICATE}, {BROKER_KEY} and {CA_CERTIFICATE}");
    match change {
        CertificateChange::Unchanged => {}
        CertificateChange::Created => say(&format!(
            "created a CA for TLS: the brokers need {files} from the site directory, and the machines and \
             services need quartermaster-mesh 0.7.0 or later\n"
        )),
        CertificateChange::Renewed => say(&format!(
            "renewed the brokers' certificate: copy {files} from the site directory to the brokers, and reload \
             them with `nats-server --signal reload`\n"
        )),
        CertificateChange::Replaced => say(
            "the mesh now uses your own certificate: restart the brokers, `serve` and the vault with their new \
             files, and delete the line `broker-ca` from the two credentials files of each machine\n",
        ),
    }
}

async fn change_controller_key(site_args: &SiteArgs, args: &InitArgs, out: &mut Out) -> CommandResult {
    let mut operator = site_args.connect_to_change().await?;
    let (pin, next) = if args.replace_controller_key {
        let pin = operator.announce_key().await?;
        let next = "the machines are now fetching the new key; when they have it, run \
             `quartermaster-mesh init --retire-controller-key` with this site directory";
        (pin, next.to_owned())
    } else {
        let files: Vec<_> =
            operator.broker.configurations().iter().map(|path| path.display().to_string()).collect();
        let steps = "run `quartermaster-mesh init`, and start `serve` and the vault with their new files \
             and this public key as --pin";
        let pin = operator.retire_key(args.force).await?;
        (pin, format!("stop `serve` and the vault, restart the brokers with {}, {steps}", files.join(" ")))
    };

    let text = format!("new public key of the controller: {pin}\nnext: {next}\n");
    print(out, args.json, &json!({"site": site_args.site, "pin": pin}), &text);
    Ok(Exit::Success)
}

/// Brings the mesh's own broker up to date. Returns its buckets, and the vault's public key if the registry
/// needs it.
async fn update_own_broker(
    site_args: &SiteArgs,
    args: &InitArgs,
) -> Result<(Vec<PreparedStore>, Option<String>), MeshError> {
    let mut operator = site_args.connect_to_change().await?;
    // If the broker was restored from a backup, let `serve` write back what was lost before building on it.
    operator.recover_from_restore().await?;

    let stores = create_missing_stores(&operator.connections, operator.broker.settings.replicas).await?;
    // Write back the templates, the registry and the machines' entries, in case the broker has lost them.
    restore_copies(&operator.connections.mesh, &operator.store).await?;
    for module in operator.store.load().await?.modules.keys() {
        deliver(&operator.connections, &operator.store, module, &EntryScope::default()).await?;
    }

    // The directory's key must not replace one in the registry, which another operator may have changed.
    let box_key = args.box_key.clone().or(operator.vault_key_to_register().await?);
    let update = |list: &mut AccessList| {
        if args.replace_service_keys {
            // The keys of `serve` are derived from this number.
            list.generation += 1;
        }
    };
    operator.broker.update(&operator.connections.state, update).await?;
    Ok((stores, box_key))
}

pub(super) async fn init(site_args: &SiteArgs, args: &InitArgs, out: &mut Out) -> CommandResult {
    let has_new_keys = Site::open(&site_args.site).is_err();
    let site = Site::create(&site_args.site)?;
    let _lock = site.lock()?;

    check_kind(&site, site_args, args)?;
    if args.switch_to == Some(MeshKind::FixedUsers) {
        site.leave_own_broker()?;
    }

    let SavedOptions { has_new_brokers, certificate } = save_options(&site, site_args, args).await?;
    announce_certificate_change(certificate);
    if args.replace_controller_key || args.retire_controller_key {
        return change_controller_key(site_args, args, out).await;
    }

    let settings = site.settings()?;
    let broker = site.write_broker()?;
    let own_broker = OwnBrokerSite::open(&site)?;
    let signer = site.signer()?;
    let output = InitOutput {
        site: &site_args.site,
        broker: &broker,
        pin: signer.public().to_string(),
        is_json: args.json,
    };
    // A broker at a new address must first be started with the files that were just written.
    let lacks_files = match certificate {
        CertificateChange::Created => has_new_keys,
        CertificateChange::Replaced => own_broker.is_some(),
        CertificateChange::Unchanged | CertificateChange::Renewed => false,
    };
    if settings.servers.is_none() || has_new_brokers || lacks_files {
        output.print_next_step(own_broker.as_ref(), out);
        return Ok(Exit::Success);
    }

    let own_stores =
        if own_broker.is_some() { Some(Box::pin(update_own_broker(site_args, args)).await?) } else { None };
    let (_, connection) = site_args.connect(&Account::Controller).await.inspect_err(|error| {
        // On the first run, the broker's configuration doesn't include the new keys yet.
        if matches!(error, MeshError::Unreachable { .. } | MeshError::CredentialsRefused { .. }) {
            let broker = broker.display();
            say(&format!("the keys were created; include {broker} in the broker's configuration\n"));
        }
    })?;

    let (stores, box_key) = match own_stores {
        Some((stores, box_key)) if !args.anew => (stores, box_key),
        // `--anew` resets the registry, so it needs the directory's key even if it had one.
        Some((stores, _)) => (stores, settings.box_key),
        None => (prepare(&connection, args.replicas.map_or(1, usize::from)).await?, settings.box_key),
    };

    // Entries of the first release have signatures without a serial number, which machines refuse.
    let upgrade = sign_again(&connection, &signer).await?;
    for (key, why) in &upgrade.refused {
        let key = escaped(key);
        let why = escaped(why);
        say(&format!(
            "warning: the assignment {key} was not signed again, because {why}. Machines that verify \
             signatures (--pin) reject it: assign the module again, or unassign it\n"
        ));
    }

    let kinds = write_registry(&connection, &signer, box_key.as_deref(), args.anew).await?;
    let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
    output.print_result(&stores, &kinds, &upgrade, out);
    Ok(Exit::Success)
}

/// What `init` prints, with or without a broker.
struct InitOutput<'a> {
    site: &'a Path,
    /// The broker's configuration file.
    broker: &'a Path,
    /// The controller's public key.
    pin: String,
    is_json: bool,
}

impl InitOutput<'_> {
    fn key_lines(&self) -> String {
        let pin = &self.pin;
        format!(
            "the keys of the mesh are in {}\npublic key of the controller, for --pin: {pin}\n",
            self.site.display()
        )
    }

    /// Says how to get a broker running with the files that were just written.
    fn print_next_step(&self, own_broker: Option<&OwnBrokerSite>, out: &mut Out) {
        for file in own_broker.map_or_default(OwnBrokerSite::outdated_configurations) {
            warn([format!(
                "{} lacks an address or the TLS settings for the other brokers of the cluster: add them, or \
                 delete the file and run `init` again",
                file.display()
            )]);
        }

        let files = own_broker.map_or_default(OwnBrokerSite::configurations);
        let next = if own_broker.is_some() {
            let commands: Vec<_> = files
                .iter()
                .map(|file| format!("`nats-server -c {}`", quoted(&file.to_string_lossy())))
                .collect();
            format!("next: start {} and `quartermaster-mesh serve`\n", commands.join(", "))
        } else {
            format!(
                "next: include {} in the broker's configuration, then run `quartermaster-mesh init --server \
                 HOST:PORT` to create the buckets\n",
                self.broker.display()
            )
        };

        let value = json!({"site": self.site, "pin": self.pin, "broker": self.broker, "brokers": files});
        print(out, self.is_json, &value, &(self.key_lines() + &next));
    }

    /// Says what was done on the broker. `kinds` are the entries of the registry that were written.
    fn print_result(&self, stores: &[PreparedStore], kinds: &[&str], upgrade: &SignedAgain, out: &mut Out) {
        let refused: Value =
            upgrade.refused.iter().map(|(key, why)| json!({"key": key, "why": why})).collect();
        let made: Vec<Value> = stores
            .iter()
            .map(|store| json!({"name": store.name, "new": store.is_new, "differs": store.differs}))
            .collect();
        let value = json!({
            "site": self.site, "pin": self.pin, "broker": self.broker, "made": made, "registered": kinds,
            "signed": {"assignments": upgrade.assignments, "registry": upgrade.registry},
            "not_signed": refused, "needs_vault_register": upgrade.vault_users,
        });

        let keys = self.key_lines();
        let stores: String = stores.iter().map(store_line).collect();
        let registry =
            if kinds.is_empty() { "up to date".to_owned() } else { format!("wrote {}", kinds.join(" ")) };
        let text = format!("{keys}{stores}registry: {registry}\n{}", upgrade_lines(upgrade));
        print(out, self.is_json, &value, &text);
    }
}

/// What was signed again, and the steps that are left to the operator.
fn upgrade_lines(signed: &SignedAgain) -> String {
    if signed.assignments.is_empty() && signed.registry.is_empty() {
        return String::new();
    }

    let mut lines = vec![
        format!(
            "signed again: {} and {} of the registry",
            counted(signed.assignments.len(), "assignment", "assignments"),
            counted(signed.registry.len(), "kind", "kinds")
        ),
        "next: reload the broker, because its configuration has changed".to_owned(),
    ];

    if !signed.vault_users.is_empty() {
        lines.push(
            "next: register the key of each machine that gets secrets. `quartermaster-mesh node key` prints \
             the key on that machine. Then run on the vault's machine:"
                .to_owned(),
        );
    }
    for node in &signed.vault_users {
        let account = Account::Client { node: node.clone() }.name();
        lines.push(format!("  quartermaster-mesh vault register {account} KEY"));
    }
    lines.join("\n") + "\n"
}

fn store_line(store: &PreparedStore) -> String {
    match (&store.differs, store.is_new) {
        (Some(differs), _) => format!("{}: not changed, but it {differs}\n", store.name),
        (None, true) => format!("{}: created\n", store.name),
        (None, false) => format!("{}: exists\n", store.name),
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct AccountsArgs {
    /// Accounts with their public keys: `provisioner.web1=UABC...`. With --json, keys may be omitted
    #[arg(value_name = "ACCOUNT[=NKEY]", required = true)]
    accounts: Vec<String>,
    /// Print the permissions as JSON instead of as broker configuration
    #[arg(long)]
    json: bool,
}

pub(super) fn accounts(args: &AccountsArgs, out: &mut Out) -> Exit {
    match permissions(&args.accounts, args.json) {
        Ok(text) => {
            out.text(&text);
            Exit::Success
        }
        Err(why) => {
            say(&format!("error: {why}\n"));
            Exit::Usage
        }
    }
}

/// Length of a user's public key, in characters.
const USER_KEY: usize = 56;

fn permissions(accounts: &[String], json: bool) -> Result<String, String> {
    let accounts: Vec<_> = accounts.iter().map(|text| account_and_key(text)).collect::<Result<_, _>>()?;
    if json {
        let row = |(account, _): &(Account, _)| {
            let grant = account.grant();
            json!({
                "account": account.name(), "inbox_prefix": account.inbox_prefix(),
                "publish": grant.publish, "subscribe": grant.subscribe,
            })
        };
        return Ok(format!("{:#}\n", accounts.iter().map(row).collect::<Value>()));
    }

    let mut users = Vec::new();
    for (account, key) in accounts {
        let name = account.name();
        let key = key.ok_or_else(|| format!("{name}: the public key is missing: write {name}=U…"))?;
        users.push(User { account, key: key.parse().map_err(|error| format!("{name}: {error}"))? });
    }
    Ok(configuration(&users))
}

/// Splits `ACCOUNT[=NKEY]`. Escaped characters in names also contain `=`.
fn account_and_key(text: &str) -> Result<(Account, Option<&str>), String> {
    let (name, key) = match text.rsplit_once('=') {
        Some((name, key)) if key.len() == USER_KEY || Account::parse(text).is_err() => (name, Some(key)),
        _ => (text, None),
    };
    Ok((Account::parse(name).map_err(|fault| format!("{name}: {fault}"))?, key))
}

#[cfg(test)]
mod tests {

    use super::*;

    const KEY: &str = "UAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

    fn check(accounts: &[&str], json: bool, says: &str) {
        let accounts: Vec<String> = accounts.iter().map(|account| (*account).to_owned()).collect();
        let text = permissions(&accounts, json).unwrap_or_else(|why| why);
        assert!(text.contains(says), "{text}");
    }

    #[test]
    fn accounts_are_listed_with_their_rows() {
        let key = quartermaster_mesh_proto::nkey::PublicNkey::user([0; 32]).to_string();
        assert_eq!(key.len(), KEY.len());
        check(&[&format!("provisioner.web1=2Eexample={key}")], false, "prov.ask.web1=2Eexample");
        check(&["mesh-vault", "engine.web1=2Eexample"], true, "\"account\": \"engine.web1=2Eexample\"");
    }

    #[test]
    fn what_is_no_account_or_has_no_key_is_named() {
        check(&["root"], true, "root: ");
        check(&["mesh-vault"], false, "mesh-vault: the public key is missing");
        check(&["mesh-vault=UABC"], false, "mesh-vault: ");
    }
}
