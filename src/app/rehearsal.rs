//! Creates the part that rehearses calls: for an instance, or for a command that tries other rules.

use std::path::Path;
use std::sync::Arc;

use quartermaster_actors::host::{CycleSettings, SiteSteps};
use quartermaster_actors::link::Servers;
use quartermaster_actors::rehearsal::{BindingLookup, RehearsalSite, Rehearser};
use quartermaster_actors::rules::Rules;
use quartermaster_actors::snapshot::SnapshotKeys;
use quartermaster_actors::vault::{VaultEnvironment, VaultHandle, VaultKeeper};

use super::settings;
use crate::config::Config;

/// `state_dir` is that of the instance. A command doesn't know it if systemd provides it.
pub fn snapshot_keys(config: &Config, state_dir: Option<&Path>) -> SnapshotKeys {
    SnapshotKeys::new(config.facts_secrets.clone(), state_dir, config.staging.shared)
}

pub(super) fn rehearser(
    config: &Config,
    cycle: Arc<CycleSettings>,
    rules: Option<Arc<Rules>>,
    bindings: Option<BindingLookup>,
    vault: VaultHandle,
    state_dir: Option<&Path>,
) -> Rehearser {
    let site = RehearsalSite {
        cycle,
        rules,
        admission: config.admission.clone().zip(bindings),
        network: settings::network(config),
        vault,
        keys: snapshot_keys(config, state_dir),
        calls_back: config.fleet.is_some(),
    };
    Rehearser::new(site, config.broker.servers.clone(), crate::machine::resolver())
}

/// Requires a running actix system.
pub fn candidate_rehearser(
    config: &Config,
    rules: Arc<Rules>,
    bindings: BindingLookup,
    state_dir: Option<&Path>,
) -> Rehearser {
    let reserved_names = settings::link(config).reserved_names;
    if let Servers::List(brokers) = &config.broker.servers {
        for broker in brokers {
            reserved_names.add(broker.host());
        }
    }

    let cycle = Arc::new(settings::cycle(config, SiteSteps::default(), reserved_names));
    let vault = VaultKeeper::start_alone(settings::vault(config), VaultEnvironment::system());
    rehearser(config, cycle, Some(rules), Some(bindings), vault, state_dir)
}
