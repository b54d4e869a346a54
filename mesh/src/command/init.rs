//! `quartermaster-mesh init` creates keys, buckets, streams, the registry and the configuration of the broker.
//! `quartermaster-mesh accounts` only prints the broker permissions of the given accounts.

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::exit::Exit;
use serde_json::{Value, json};

use super::site::{CommandResult, SiteArgs, counted, escaped, print};
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::operator::{
    BrokerSettings, PreparedStore, SignedAgain, Site, User, configuration, prepare, prepare_service,
    register, sign_again,
};
use crate::wire::accounts::Account;

#[derive(Debug, Clone, clap::Args)]
pub struct InitArgs {
    /// Give the mesh its own broker, which machines reach at this address, and write its nats.conf. Needed for joining, groups and rollouts
    #[arg(long, value_name = "[tls://]HOST:PORT,...")]
    broker: Option<String>,
    #[command(flatten)]
    trust: JoinTrust,
    /// Replace the keys in service.json; all machines get new logins by themselves
    #[arg(long)]
    replace_service_keys: bool,
    /// Public key for deposits into the vault, as printed by `quartermaster-mesh vault init`
    #[arg(long, value_name = "BASE64")]
    box_key: Option<String>,
    /// Replicas of each bucket in a cluster of brokers
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=5))]
    replicas: u8,
    /// Reset all entries of the registry, including changed ones, to their defaults
    #[arg(long)]
    anew: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn init(site_args: &SiteArgs, args: &InitArgs, out: &mut Out) -> CommandResult {
    let site = Site::create(&site_args.site)?;
    let _lock = site.lock()?;
    let mut settings = site.settings()?;
    let is_first = args.broker.is_some() && settings.broker.is_none();
    if is_first {
        settings.broker = Some(BrokerSettings::default());
    }
    if let Some(own) = &mut settings.broker {
        settings.servers = args.broker.clone().or(settings.servers);
        own.replicas = own.replicas.max(args.replicas.into());
        if args.trust != JoinTrust::default() {
            own.trust = args.trust.clone();
        }
    } else if args.trust != JoinTrust::default() || args.replace_service_keys {
        return Err(MeshError::NoOwnBroker);
    } else {
        settings.servers = site_args.servers.clone().or(settings.servers);
    }
    settings.box_key = args.box_key.clone().or(settings.box_key);
    site.remember(&settings)?;
    let broker = site.write_broker()?;
    let signer = site.signer()?;
    let pin = signer.public().to_string();
    let keys = format!(
        "the keys of the mesh are in {}\npublic key of the controller, for --pin: {pin}\n",
        site_args.site.display()
    );
    if settings.servers.is_none() || is_first {
        let next = if is_first {
            format!("next: start `nats-server -c {}` and `quartermaster-mesh serve`\n", broker.display())
        } else {
            format!(
                "next: include {} in the broker's configuration, then run `quartermaster-mesh init --server \
                 HOST:PORT` to create the buckets\n",
                broker.display()
            )
        };
        let value = json!({"site": site_args.site, "pin": pin, "broker": broker});
        print(out, args.json, &value, &(keys + &next));
        return Ok(Exit::Success);
    }
    if let Some(mut own) = site_args.own_broker()? {
        own.update().await?;
        // After the first update, which adopts keys that another copy of the folder has replaced.
        if args.replace_service_keys {
            own.settings.generation += 1;
            own.update().await?;
            site.write_broker()?;
        }
        prepare_service(&own.service().connect(false).await?, own.settings.replicas).await?;
    }
    let (_, bus) = site_args.connect(&Account::Controller).await.inspect_err(|error| {
        // On the first run, the broker's configuration doesn't include the new keys yet.
        if matches!(error, MeshError::Away { .. } | MeshError::Login { .. }) {
            let broker = broker.display();
            say(&format!("the keys were created; include {broker} in the broker's configuration\n"));
        }
    })?;
    let stores = prepare(&bus, args.replicas.into()).await?;
    let upgrade = sign_again(&bus, &signer).await?;
    for (key, why) in &upgrade.refused {
        let (key, why) = (escaped(key), escaped(why));
        say(&format!(
            "warning: the assignment {key} was not signed again, because {why}. Machines with a pin refuse it: \
             assign the module again, or unassign it\n"
        ));
    }
    let refused: Value = upgrade.refused.iter().map(|(key, why)| json!({"key": key, "why": why})).collect();
    let kinds = register(&bus, &signer, settings.box_key.as_deref(), args.anew).await?;
    let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
    let made: Vec<Value> = stores
        .iter()
        .map(|store| json!({"name": store.name, "new": store.is_new, "differs": store.differs}))
        .collect();
    let value = json!({
        "site": site_args.site, "pin": pin, "broker": broker, "made": made, "registered": kinds,
        "signed": {"assignments": upgrade.assignments, "registry": upgrade.registry}, "not_signed": refused,
        "needs_vault_register": upgrade.vault_users,
    });
    let registry =
        if kinds.is_empty() { "up to date".to_owned() } else { format!("wrote {}", kinds.join(" ")) };
    let stores: String = stores.iter().map(store_line).collect();
    print(
        out,
        args.json,
        &value,
        &format!("{keys}{stores}registry: {registry}\n{}", upgrade_lines(&upgrade)),
    );
    Ok(Exit::Success)
}

/// What was signed again, and the steps that are left to the operator.
fn upgrade_lines(signed: &SignedAgain) -> String {
    if signed.assignments.is_empty() && signed.registry.is_empty() {
        return String::new();
    }
    let mut lines = vec![
        format!(
            "signed again: {} and {} of the registry",
            counted(signed.assignments.len(), "assignment"),
            counted(signed.registry.len(), "kind")
        ),
        "next: reload the broker, because its configuration has changed".to_owned(),
    ];
    if !signed.vault_users.is_empty() {
        lines.push(
            "next: register the key of each machine that gets secrets. `quartermaster-mesh node key` prints it on \
             the machine. Then run on the vault's machine:"
                .to_owned(),
        );
    }
    for node in &signed.vault_users {
        let account = Account::Provisioner { node: node.clone() }.name();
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
    /// Print the table as JSON instead of the broker's configuration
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
            let (name, inbox, grant) = (account.name(), account.inbox_prefix(), account.grant());
            json!({"account": name, "inbox_prefix": inbox, "publish": grant.publish, "subscribe": grant.subscribe})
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
        let key = crate::wire::nkey::PublicNkey::user([0; 32]).to_string();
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
