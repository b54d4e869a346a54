//! The top-level keys of the YAML file. The others are in `sections`, and in the settings of the parts that use them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quartermaster_actors::admission::AdmissionSettings;
use quartermaster_actors::helper::HelperSettings;
use quartermaster_actors::host::AttemptSettings;
use quartermaster_actors::scheduler::RosterSettings;
use quartermaster_actors::servers::{CanarySettings, DuplicatePolicy, RenewalSettings};
use quartermaster_actors::vault::{Security, VaultSettings};
use quartermaster_common::config::SettingType as _;
use quartermaster_common::section;
use quartermaster_common::telemetry::{LogLevel, LogTarget};
use quartermaster_providers::provider::{AllowedPrograms, ProviderSettings};
use quartermaster_providers::steps::StepsConfig;
use secrecy::SecretString;
use serde_json::json;

use super::choria_cfg::ChoriaCfg;
use super::fleet::FleetConfig;
use super::network::BrokerConfig;
use super::pattern::{DenyList, default_deny_list};
use super::sections::{
    ClusterConfig, ControlConfig, HelperCommand, HelperProtocol, ListenAddress, ListenTls, WebConfig,
};
use super::written::WrittenKeys;

// `section!` makes a key of each field, with its default after `=`. A field with `as ""` puts its own keys at
// the top level, and the fields after `and` are not keys.
// The descriptions are shown to users. (+) marks keys that the Choria Provisioner doesn't have.
section! {
    /// The configuration of one instance, from the YAML file and choria.cfg. Its `Debug` output contains no secrets.
    #[derive(Debug)]
    pub struct Config {
        /// (+) The rules file, which produces each server's configuration without a helper. The path is relative to
        /// this file. Set either `rules` or `helper`. See docs/rules.md.
        rules: Option<PathBuf> = None, example "rules.yaml";
        /// The helper: your own command that returns each server's configuration. Give the executable and its
        /// arguments. Shell quoting is supported, but no shell is run. See docs/helpers.md.
        helper: HelperCommand = HelperCommand::default(), example "/etc/quartermaster/helper --site london";
        /// Maximum number of helper processes that run at the same time, or of concurrent calls if the helper is a
        /// provider. 0 means one per CPU.
        workers: usize = 0, in 0..=10_000;
        /// How many servers are provisioned at once, and when.
        roster as "": RosterSettings = RosterSettings::default();
        /// What is done for each server.
        attempt as "": AttemptSettings = AttemptSettings::default();
        /// The component name in the lifecycle startup events with which servers in provisioning mode announce
        /// themselves. It must be a single NATS subject token, without dots or wildcards.
        lifecycle_component: String = "provision_mode_server".to_owned();
        /// How the helper is run.
        helper_runs as "": HelperSettings = HelperSettings::default();
        /// (+) How Quartermaster runs the helper. `exec` starts a new helper process for each server. `provider` keeps
        /// one long-running process for all servers. See docs/helpers.md#a-long-running-helper.
        helper_protocol: HelperProtocol = HelperProtocol::Exec;
        /// (+) Allow preflight checks to run the helper. Enable this only if the helper has no side effects, or skips
        /// them when its input contains `"dry_run": true`. See docs/helpers.md#dry-runs.
        helper_dry_run: bool = false;

        /// (+) The canary rollout. After each change, only a few servers are provisioned at first, and provisioning
        /// pauses if they don't come into service. See docs/staging.md.
        canary as "staging": CanarySettings = CanarySettings::default();
        /// (+) File that lists the admins and readers who may send commands over the fleet connection. The path is
        /// relative to this file. `quartermaster site` writes the list, and changes take effect without a restart.
        operators: Option<PathBuf> = None, example "operators.json";
        /// (+) The fleet connection: a second broker connection that reaches servers in service. Quartermaster uses it
        /// to confirm that provisioned servers come up, and to renew their credentials. Setting any key in this section
        /// enables it.
        fleet: Option<FleetConfig> = None;
        /// (+) Automatic renewal of server tokens and certificates. Quartermaster renews a server by reprovisioning it
        /// before its credentials expire.
        renewal: RenewalSettings = RenewalSettings::default();
        /// (+) How to handle a machine in provisioning mode, such as a clone, that has the same name as a server in
        /// service. `allow` logs a warning and provisions the machine, `wait` leaves it in provisioning mode, and
        /// `shutdown` shuts it down. `wait` and `shutdown` require the `fleet` section, with which the default is
        /// `wait`. Without `admission`, `allow` also gives the name of a server that is switched off to any machine that
        /// claims it.
        duplicates: DuplicatePolicy = DuplicatePolicy::Allow;
        /// (+) Admission control for enrollment. Each server name is bound to the SSH host key of its machine, so that
        /// another machine cannot get credentials for that name. Setting any key in this section enables it. See
        /// docs/admission.md.
        admission: Option<AdmissionSettings> = None;

        /// The keys that verify and sign tokens.
        vault as "": VaultSettings = VaultSettings::default();
        /// Regular expressions for names that a certificate signing request must not contain. A pattern can match
        /// anywhere in the name, and ignores case. If the list is empty, the default applies.
        cert_deny_list: DenyList = default_deny_list();
        /// (+) Host names and IP addresses that a certificate signing request may contain in addition to the server's
        /// identity. See docs/certificates.md#names-in-certificate-requests.
        csr_names: Vec<String> = Vec::new(), example "['${identity}.internal', www.example.net]";
        /// (+) Names that may get a certificate even though they belong to a broker or to this instance. Such names are
        /// refused by default, because the certificate could be used to impersonate that broker or instance.
        allow_reserved_names: Vec<String> = Vec::new(), example "[broker1.example.net]";

        /// Password of the broker user `provisioner`. It must match
        /// `plugin.choria.network.provisioning.client_password` in the broker's configuration. Broker addresses, the
        /// identity and the keys are set in choria.cfg. See docs/reference/configuration-files.md#choriacfg.
        broker_provisioning_password: SecretString = SecretString::default();
        /// (+) File that contains `broker_provisioning_password`. The path is relative to this file.
        broker_provisioning_password_file: Option<PathBuf> = None, example "broker.password";
        /// (+) Path of this instance's Choria client configuration, relative to this file. `--choria-config` overrides
        /// it.
        choria_cfg: Option<PathBuf> = None, example "choria.cfg";
        /// Connect to the broker without TLS, and don't sign requests. This is only for test networks: a Choria broker
        /// doesn't let such a connection reach servers in provisioning mode.
        choria_insecure: bool = false;
        /// Enable leader election for high availability. One instance provisions servers, and the others stand by to
        /// take over.
        leader_election: bool = false;
        /// (+) Run several instances for high availability, either with one leader or with all of them sharing the
        /// work. See docs/clusters.md.
        cluster: ClusterConfig = ClusterConfig::default();
        /// (+) The control service, through which commands such as `quartermaster status` and `quartermaster pause`
        /// reach a running instance over NATS. See docs/control.md.
        control: ControlConfig = ControlConfig::default();

        /// (+) Providers: long-running plugins that carry out provisioning steps, such as creating a DNS record. You
        /// choose a name for each provider, and only its `source` is required. See docs/providers/writing.md.
        providers: BTreeMap<String, ProviderSettings> = BTreeMap::new();
        /// The programs that may be started as providers.
        allowed_providers as "": AllowedPrograms = AllowedPrograms::default();
        /// (+) The provider actions that run when a server is provisioned. See docs/providers/index.md.
        steps: StepsConfig = StepsConfig::default();

        /// Where to write the log: `stdout`, `stderr`, `discard` or the path of a file. A file is written as JSON
        /// lines, with mode 0640. Log rotation works with or without `copytruncate`, and with or without SIGHUP.
        logfile: LogTarget = LogTarget::Stdout;
        /// The lowest severity that is logged.
        loglevel: LogLevel = LogLevel::Info;
        /// The name of this deployment. It is the value of the `site` label in the metrics.
        site: String = String::new();
        /// Port of the web listener, which serves the metrics, the web UI and the HTTP API. It listens on all addresses
        /// unless `listen` is set. With 0 and no `listen`, the listener is disabled. See docs/control.md#the-web-ui.
        monitor_port: u16 = 0;
        /// (+) Bind the web listener to this address instead of all addresses. Give an address, a port or both. A port
        /// without an address binds to 127.0.0.1.
        listen: Option<ListenAddress> = None, example "127.0.0.1:8322";
        /// (+) Enable TLS on the web listener. Set both `certificate` and `key`. The files are reloaded when they
        /// change.
        listen_tls: Option<ListenTls> = None;
        /// (+) Access control for the web UI and the HTTP API. Each token file must contain one line of 16 to 1024
        /// characters, and have mode 0640 or 0600. See docs/control.md#access.
        web: WebConfig = WebConfig::default();

        /// (+) Directory for the state that must survive a restart. Each instance needs its own. Default: systemd's
        /// `STATE_DIRECTORY`. If neither is set, the state is kept in memory only. See docs/reference/state.md.
        state_dir: Option<PathBuf> = None, example "/var/lib/quartermaster";
        /// (+) File with the secret that encrypts the server facts that instances share. The secret must have at least
        /// 16 characters, and be the same on all instances. Default: `admission.key_file` or
        /// `broker_provisioning_password`. See docs/diff.md#stored-facts.
        facts_key_file: Option<PathBuf> = None, example "/etc/quartermaster/facts.key";
        /// (+) Treat all unknown, duplicate and wrongly capitalized keys as errors instead of warnings. Also reject a
        /// configuration from the rules or the helper that lacks a setting which the server needs. A wrong value is always
        /// rejected.
        strict: bool = false;
        /// Ignored. The key is accepted so that Choria Provisioner's configuration files work unchanged.
        broker_port: i64 = 0;
        /// Ignored. The key is accepted so that Choria Provisioner's configuration files work unchanged.
        rego_policy: String = String::new();
    }
    and {
        yaml_file: PathBuf = PathBuf::new();
        choria_file: PathBuf = PathBuf::new();
        written_keys: WrittenKeys = WrittenKeys::Whole;
        /// All settings of choria.cfg. The following fields have what is made of them.
        choria: ChoriaCfg = ChoriaCfg::default();
        /// The sender of requests and the name in the leader election. Valid if there are no errors.
        identity: String = String::new();
        /// The provisioning connection.
        broker: BrokerConfig = BrokerConfig::default();
        /// How this instance authenticates. Also determines the protocol version: 2 for [`Security::Choria`], otherwise 1.
        security: Security = Security::Insecure;
        /// The name in caller IDs of protocol 1. For protocol 2, the identity.
        certname: String = String::new();
        /// The secrets that may encrypt the facts of servers, the preferred one first.
        facts_secrets: Vec<SecretString> = Vec::new();
    }
}

impl Config {
    /// The part of [`Self::redacted`] that the YAML file sets.
    pub(crate) fn written(&self) -> serde_json::Value {
        self.written_keys.select(self.redacted())
    }

    /// The configuration in force, without secrets: the keys of the YAML file, `choria_config` with those of
    /// choria.cfg, the identity and the paths of both files.
    pub fn redacted(&self) -> serde_json::Value {
        let others = json!({
            "choria_config": self.choria.show(),
            "identity": self.identity,
            "files": [self.yaml_file, self.choria_file],
        });
        let mut config = self.show();
        redact_wrapper_arguments(&mut config);

        let shown = [config, others].into_iter().filter_map(|part| part.as_object().cloned());
        serde_json::Value::Object(shown.flatten().collect())
    }
}

/// Hides the arguments of each provider's `wrapper`, which can contain secrets. The program stays visible.
fn redact_wrapper_arguments(config: &mut serde_json::Value) {
    let Some(serde_json::Value::Object(providers)) = config.get_mut("providers") else { return };
    for provider in providers.values_mut() {
        let Some(serde_json::Value::Array(words)) = provider.get_mut("wrapper") else { continue };
        for argument in words.iter_mut().skip(1) {
            *argument = "[redacted]".into();
        }
    }
}
