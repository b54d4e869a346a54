//! The configuration, and the functions that load or run it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::admission::AdmissionSettings;
use quartermaster_actors::fleet::RosterSettings;
use quartermaster_actors::helper::HelperSettings;
use quartermaster_actors::host::CycleSettings;
use quartermaster_actors::rollout::{DuplicatePolicy, RenewalSettings, StagingSettings};
use quartermaster_actors::vault::{Security, VaultSettings};
use quartermaster_proto::choria::Generation;
use quartermaster_providers::provider::{AllowedPrograms, ProviderSettings};
use quartermaster_providers::steps::StepsConfig;
use quartermaster_runtime::config::Faults;
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::internal::ReleasedForm;
use quartermaster_runtime::telemetry::{LogLevel, LogTarget};
use quartermaster_runtime::{internal_released_form, internal_released_section};
use secrecy::SecretString;

use crate::app::{App, AppError, RunOptions, run_with_rules};
use crate::config::choria_cfg::ChoriaCfg;
use crate::config::compat::with_old_members;
use crate::config::{
    BrokerConfig, ClaimsConnection, ClusterMode, ControlConfig, DenyList, FleetConfig, HelperCommand,
    HelperProtocol, ListenAddress, ListenTls, WebConfig,
};
use crate::internal as living;
use crate::machine::SystemContext;

/// The configuration of one instance. Its `Debug` output contains no secrets.
#[derive(Debug, Clone)]
pub struct Config {
    pub rules: Option<PathBuf>,
    pub helper: HelperCommand,
    pub workers: usize,
    pub roster: RosterSettings,
    pub cycle: CycleSettings,
    pub lifecycle_component: String,
    pub helper_runs: HelperSettings,
    pub helper_protocol: HelperProtocol,
    pub staging: StagingSettings,
    pub operators: Option<PathBuf>,
    pub fleet: Option<FleetConfig>,
    pub renewal: RenewalSettings,
    pub duplicates: DuplicatePolicy,
    pub admission: Option<AdmissionSettings>,
    pub vault: VaultSettings,
    pub cert_deny_list: DenyList,
    pub csr_names: Vec<String>,
    pub allow_reserved_names: Vec<String>,
    pub broker_provisioning_password: SecretString,
    pub choria_cfg: Option<PathBuf>,
    pub choria_insecure: bool,
    pub leader_election: bool,
    pub cluster: ClusterConfig,
    pub control: ControlConfig,
    pub providers: BTreeMap<String, ProviderSettings>,
    pub allowed_providers: AllowedPrograms,
    pub steps: StepsConfig,
    pub logfile: LogTarget,
    pub loglevel: LogLevel,
    pub site: String,
    pub monitor_port: u16,
    pub listen: Option<ListenAddress>,
    pub listen_tls: Option<ListenTls>,
    pub web: WebConfig,
    pub state_dir: Option<PathBuf>,
    pub facts_key_file: Option<PathBuf>,
    pub strict: bool,
    pub broker_port: i64,
    pub rego_policy: String,
    pub yaml_file: PathBuf,
    pub choria_file: PathBuf,
    pub choria: ChoriaCfg,
    pub identity: String,
    pub broker: BrokerConfig,
    pub security: Security,
    pub certname: String,
    pub facts_secrets: Vec<SecretString>,
}

internal_released_form! {
    Config for living::Config;
    same: rules, helper, workers, cycle, lifecycle_component, helper_runs, helper_protocol, operators,
        fleet, duplicates, cert_deny_list, csr_names, allow_reserved_names,
        broker_provisioning_password, choria_cfg, choria_insecure, leader_election, control,
        allowed_providers, logfile, loglevel, site, monitor_port, listen, listen_tls, web, state_dir,
        facts_key_file, strict, broker_port, rego_policy, yaml_file, choria_file, choria, identity, broker,
        security, certname, facts_secrets;
    converted: roster, admission, vault, staging, renewal, providers, steps;
    carrier: cluster;
}
internal_released_section!(Config);

impl Config {
    /// The Choria protocol version, which depends on the security provider.
    pub const fn generation(&self) -> Generation {
        match self.security {
            Security::Choria { .. } => Generation::V2,
            Security::Insecure | Security::File { .. } => Generation::V1,
        }
    }

    /// The configuration in force, without secrets.
    pub fn redacted(&self) -> serde_json::Value {
        self.living().redacted()
    }
}

/// The section `cluster`. Callers can't name this type, so it can also carry the newer keys of all sections.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    pub mode: ClusterMode,
    pub bucket: String,
    pub connection: ClaimsConnection,
    pub ttl: Duration,
    pub replicas: usize,
    pub own_replies: bool,
    loaded: Arc<living::Config>,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self::of(&living::Config::default())
    }
}

impl ReleasedForm for ClusterConfig {
    type Living = living::Config;

    fn of(living: &living::Config) -> Self {
        let cluster = &living.cluster;
        Self {
            mode: cluster.mode,
            bucket: cluster.bucket.clone(),
            connection: cluster.connection,
            ttl: cluster.ttl,
            replicas: cluster.replicas,
            own_replies: cluster.own_replies,
            loaded: Arc::new(living.clone()),
        }
    }

    fn apply_to(&self, living: &mut living::Config) {
        living.clone_from(&self.loaded);

        let cluster = &mut living.cluster;
        cluster.mode = self.mode;
        cluster.bucket.clone_from(&self.bucket);
        cluster.connection = self.connection;
        cluster.ttl = self.ttl;
        cluster.replicas = self.replicas;
        cluster.own_replies = self.own_replies;
    }
}

/// The result of reading a configuration, with all its errors and warnings.
#[derive(Debug)]
pub struct Loaded {
    /// `None` if a file can't be read or has no valid identity. Otherwise present even if there are errors;
    /// invalid values are replaced by defaults, so that the files it refers to can be checked, too.
    pub config: Option<Config>,
    pub faults: Faults,
}

impl Loaded {
    /// Returns the configuration if there are no errors.
    ///
    /// # Errors
    /// All errors and warnings.
    pub fn usable(self) -> Result<(Config, Faults), Faults> {
        match self.config {
            Some(config) if self.faults.may_start() => Ok((config, self.faults)),
            _ => Err(self.faults),
        }
    }
}

/// Reads the YAML file and choria.cfg, by default the one that it names or the standard one.
pub fn load(yaml: &Path, choria: Option<&Path>, system: &SystemContext<'_>) -> Loaded {
    let loaded = living::load(yaml, choria, system);
    Loaded { config: loaded.config.as_ref().map(Config::of), faults: loaded.faults }
}

/// The configuration without secrets, with the members of the first release beside today's.
pub fn redacted(config: &Config) -> serde_json::Value {
    with_old_members(&config.living())
}

/// Runs the provisioner until a signal, a drain or a fatal error ends it. Logging must be set up already.
pub fn run(config: &Config, options: &RunOptions) -> Exit {
    run_with_rules(&config.living(), options, None)
}

impl App {
    /// Binds the web listener, then starts all actors under their supervisor.
    pub fn start(config: &Config, options: &RunOptions) -> Result<Self, AppError> {
        Self::start_with_rules(&config.living(), options, None)
    }
}
