//! Creates the [`PreflightChecker`], for an instance or for a command that previews other rules or another helper.

use std::path::Path;
use std::sync::Arc;

use quartermaster_actors::broker::{LinkHandle, Servers};
use quartermaster_actors::helper::HelperHandle;
use quartermaster_actors::host::{AttemptSettings, SiteSteps};
use quartermaster_actors::preflight::{BindingLookup, ExternalPrograms, PreflightChecker, PreflightSettings};
use quartermaster_actors::rules::Rules;
use quartermaster_actors::snapshot::SnapshotKeys;
use quartermaster_actors::vault::{VaultEnvironment, VaultHandle};
use quartermaster_providers::provider::ProviderHandle;

use super::network::NetworkAccess;
use super::settings;
use super::steps::{known_steps, needed_for_renewal};
use crate::config::HelperProtocol;
use crate::config::settings::Config;

/// The keys that encrypt snapshots. `state_dir` is that of the instance; it is passed separately because a
/// command doesn't find it in the configuration if systemd provides it.
pub(crate) fn snapshot_keys(config: &Config, state_dir: Option<&Path>) -> SnapshotKeys {
    SnapshotKeys::new(config.facts_secrets.clone(), state_dir, config.canary.shared)
}

/// What produces each server's configuration in a preflight check.
pub(crate) struct SiteDecider {
    pub rules: Option<Arc<Rules>>,
    pub programs: ExternalPrograms,
}

pub(super) fn site_programs(
    config: &Config,
    helper: &HelperHandle,
    providers: &[ProviderHandle],
) -> ExternalPrograms {
    let needed = needed_for_renewal(config, providers);
    let configured = needed.iter().filter_map(|provider| config.providers.get(provider.name()));
    let provider_files = configured.map(|provider| provider.program().to_owned()).collect();
    let starts_helper = config.rules.is_none() && config.helper_protocol == HelperProtocol::Exec;
    let helper_file = starts_helper.then(|| settings::helper(config).program.into());

    let dry_runs = config.helper_dry_run.then(|| helper.clone());
    ExternalPrograms::new(dry_runs, needed, known_steps(config))
        .with_files(helper_file, provider_files)
        .with_all_providers(providers.to_vec())
}

/// Lets a preflight check find out whether the brokers in a server's provisioning.jwt are ours.
pub(super) struct BrokerAccess<'a> {
    pub network: &'a NetworkAccess,
    /// The link to servers in provisioning mode.
    pub link: Option<LinkHandle>,
}

/// `bindings` is `None` unless the deployment uses admission.
pub(super) fn preflight_checker(
    config: &Config,
    BrokerAccess { network, link }: BrokerAccess<'_>,
    attempt: Arc<AttemptSettings>,
    SiteDecider { rules, programs }: SiteDecider,
    bindings: Option<BindingLookup>,
    vault: VaultHandle,
    state_dir: Option<&Path>,
) -> PreflightChecker {
    let site = PreflightSettings {
        attempt,
        rules,
        admission: config.effective_admission().zip(bindings),
        network: settings::network(config),
        vault,
        keys: snapshot_keys(config, state_dir),
        // Only the fleet connection can send a running server back to provisioning mode.
        reprovisions: config.fleet.is_some(),
    };
    PreflightChecker::new(site, programs, config.broker.servers.clone(), Arc::clone(&network.resolver), link)
}

/// The preflight checker of a command, for rules or a helper that need not be in use yet. Requires a running actix
/// system.
pub(crate) fn candidate_checker(
    config: &Config,
    decider: SiteDecider,
    bindings: BindingLookup,
    state_dir: Option<&Path>,
) -> PreflightChecker {
    // No server may get a certificate for a broker's name. An instance learns these names when it connects;
    // a command has to take them from the configuration.
    let reserved_names = settings::link(config).reserved_names;
    if let Servers::List(brokers) = &config.broker.servers {
        for broker in brokers {
            reserved_names.add(broker.host());
        }
    }

    let attempt = Arc::new(settings::attempt(config, SiteSteps::default(), reserved_names));
    let vault = settings::vault(config).start_alone(VaultEnvironment::system());
    let brokers = BrokerAccess { network: &NetworkAccess::real(), link: None };
    preflight_checker(config, brokers, attempt, decider, Some(bindings), vault, state_dir)
}
