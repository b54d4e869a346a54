//! `quartermaster-mesh init`: creates the keys, the NATS configuration, buckets, streams and the registry.

use crate::join::JoinTrust;
use crate::mesh::{BrokerSettings, MeshError, PreparedStore, Site, prepare, prepare_service, register};
use quartermaster_proto::mesh::accounts::Account;
use serde_json::{Value, json};

use super::site::{SiteArgs, print, run_async};
use quartermaster::cli::out::{Out, say};
use quartermaster::exit::Exit;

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

pub(super) fn init(place: &SiteArgs, args: &InitArgs, out: &mut Out) -> Exit {
    run_async(async {
        let site = Site::create(&place.site)?;
        let _lock = site.lock()?;
        let mut settings = site.settings()?;
        let is_first = args.broker.is_some() && settings.broker.is_none();
        if is_first {
            settings.broker = Some(BrokerSettings::default());
        }
        if let Some(own) = &mut settings.broker {
            settings.servers = args.broker.clone().or(settings.servers);
            own.replicas = own.replicas.max(args.replicas.into());
            own.generation += u32::from(args.replace_service_keys);
            if args.trust != JoinTrust::default() {
                own.trust = args.trust.clone();
            }
        } else if args.trust != JoinTrust::default() || args.replace_service_keys {
            return Err(MeshError::NoOwnBroker);
        } else {
            settings.servers = place.servers.clone().or(settings.servers);
        }
        settings.box_key = args.box_key.clone().or(settings.box_key);
        site.remember(&settings)?;
        let broker = site.write_broker()?;
        let signer = site.signer()?;
        let pin = signer.public().to_string();
        let keys = format!(
            "the keys of the mesh are in {}\npublic key of the controller, for --pin: {pin}\n",
            place.site.display()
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
            let value = json!({"site": place.site, "pin": pin, "broker": broker});
            print(out, args.json, &value, &(keys + &next));
            return Ok(Exit::Success);
        }
        if let Some(mut own) = place.own_broker()? {
            own.update().await?;
            prepare_service(&own.service().connect(false).await?, own.settings.replicas).await?;
        }
        let (_, bus) = place.connect(&Account::Controller).await.inspect_err(|error| {
            // On the first run, the broker's configuration doesn't include the new keys yet.
            if matches!(error, MeshError::Away { .. } | MeshError::Login { .. }) {
                let broker = broker.display();
                say(&format!("the keys were created; include {broker} in the broker's configuration\n"));
            }
        })?;
        let stores = prepare(&bus, args.replicas.into()).await?;
        let kinds = register(&bus, &signer, settings.box_key.as_deref(), args.anew).await?;
        let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        let made: Vec<Value> = stores
            .iter()
            .map(|store| json!({"name": store.name, "new": store.is_new, "differs": store.differs}))
            .collect();
        let value = json!({
            "site": place.site, "pin": pin, "broker": broker, "made": made, "registered": kinds,
        });
        let registry =
            if kinds.is_empty() { "up to date".to_owned() } else { format!("wrote {}", kinds.join(" ")) };
        let stores: String = stores.iter().map(line).collect();
        print(out, args.json, &value, &format!("{keys}{stores}registry: {registry}\n"));
        Ok(Exit::Success)
    })
}

fn line(store: &PreparedStore) -> String {
    match (&store.differs, store.is_new) {
        (Some(differs), _) => format!("{}: not changed, but it {differs}\n", store.name),
        (None, true) => format!("{}: created\n", store.name),
        (None, false) => format!("{}: exists\n", store.name),
    }
}
