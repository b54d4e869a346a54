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
        /// Your own command that returns each server's configuration, with its arguments. Shell quoting is supported,
        /// but no shell is run. See docs/helpers.md.
        helper: HelperCommand = HelperCommand::default(), example "/etc/quartermaster/helper --site london";
        /// Maximum number of concurrent helper processes or calls. 0 means one per CPU.
        workers: usize = 0, in 0..=10_000;
        /// How many servers are provisioned at once, and when.
        roster as "": RosterSettings = RosterSettings::default();
        /// What is done for each server.
        attempt as "": AttemptSettings = AttemptSettings::default();
        /// The component name in the startup events of servers in provisioning mode, without dots or wildcards.
        lifecycle_component: String = "provision_mode_server".to_owned();
        /// How the helper is run.
        helper_runs as "": HelperSettings = HelperSettings::default();
        /// (+) `exec` starts a helper process for each server. `provider` keeps one process for all servers. See
        /// docs/helpers.md#a-long-running-helper.
        helper_protocol: HelperProtocol = HelperProtocol::Exec;
        /// (+) Allow preflight checks to run the helper. Enable this only if the helper has no side effects, or skips
        /// them when its input contains `"dry_run": true`. See docs/helpers.md#dry-runs.
        helper_dry_run: bool = false;

        /// (+) The canary rollout limits how many servers may be unconfirmed (configured, but not yet seen in service).
        /// See docs/changes.md.
        canary as "staging": CanarySettings = CanarySettings::default();
        /// (+) File with the admins and readers who may send commands over the fleet connection. The path is relative
        /// to this file. `quartermaster site` writes it, and changes need no restart.
        operators: Option<PathBuf> = None, example "operators.json";
        /// (+) The fleet connection, which confirms and renews servers in service. Setting any of its keys enables it.
        fleet: Option<FleetConfig> = None;
        /// (+) Automatic renewal of server tokens and certificates.
        renewal: RenewalSettings = RenewalSettings::default();
        /// (+) How to handle a machine in provisioning mode, such as a clone, that has the name of a server in service.
        /// `allow` provisions it with a warning, `wait` leaves it, and `shutdown` shuts it down. The last two require
        /// `fleet`, which makes `wait` the default. Without `admission`, `allow` also lets any machine claim the name
        /// of a server that is switched off.
        duplicates: DuplicatePolicy = DuplicatePolicy::Allow;
        /// (+) Bind each server name to its machine's SSH host key, so that no other machine gets credentials for it.
        /// Setting any of these keys enables admission. See docs/admission.md.
        admission: Option<AdmissionSettings> = None;

        /// The keys that verify and sign tokens.
        vault as "": VaultSettings = VaultSettings::default();
        /// Regular expressions for names that a certificate signing request must not contain. They match anywhere, and
        /// ignore case. An empty list selects the default.
        cert_deny_list: DenyList = default_deny_list();
        /// (+) Host names and IP addresses that a certificate signing request may contain besides the server's
        /// identity. See docs/certificates.md#names-in-certificate-requests.
        csr_names: Vec<String> = Vec::new(), example "['${identity}.internal', www.example.net]";
        /// (+) Names of brokers or of this instance that may get a certificate, although it would allow impersonating
        /// them.
        allow_reserved_names: Vec<String> = Vec::new(), example "[broker1.example.net]";

        /// Password of the broker user `provisioner`, as in the broker's
        /// `plugin.choria.network.provisioning.client_password`.
        broker_provisioning_password: SecretString = SecretString::default();
        /// (+) File that contains `broker_provisioning_password`. The path is relative to this file.
        broker_provisioning_password_file: Option<PathBuf> = None, example "broker.password";
        /// (+) This instance's Choria client configuration. The path is relative to this file. `--choria-config`
        /// overrides it.
        choria_cfg: Option<PathBuf> = None, example "choria.cfg";
        /// Connect without TLS, and don't sign requests. This is only for test networks, because Choria brokers keep
        /// such connections from provisioning.
        choria_insecure: bool = false;
        /// Elect one instance to provision servers, while the others stand by.
        leader_election: bool = false;
        /// (+) Run several instances for high availability. See docs/clusters.md.
        cluster: ClusterConfig = ClusterConfig::default();
        /// (+) The control service, through which commands such as `quartermaster status` reach an instance. Without
        /// its own broker, credentials or TLS files, it uses the provisioning connection. See docs/control.md.
        control: ControlConfig = ControlConfig::default();

        /// (+) Long-running plugins that carry out provisioning steps, by name. Only `source` is required. See
        /// docs/providers/writing.md.
        providers: BTreeMap<String, ProviderSettings> = BTreeMap::new();
        /// The programs that may be started as providers.
        allowed_providers as "": AllowedPrograms = AllowedPrograms::default();
        /// (+) The provider actions that run when a server is provisioned. See docs/providers/index.md.
        steps: StepsConfig = StepsConfig::default();

        /// `stdout`, `stderr`, `discard` or a file, which gets JSON lines and mode 0640. Log rotation needs neither
        /// `copytruncate` nor SIGHUP, but both work.
        logfile: LogTarget = LogTarget::Stdout;
        /// The lowest severity that is logged.
        loglevel: LogLevel = LogLevel::Info;
        /// The name of this deployment, for the metrics' `site` label.
        site: String = String::new();
        /// Port of the web listener for the metrics, the web UI and the HTTP API, on all addresses. With 0 and no
        /// `listen`, it is disabled. See docs/control.md#the-web-ui.
        monitor_port: u16 = 0;
        /// (+) Bind the web listener to this address, port or both. A port alone binds to 127.0.0.1.
        listen: Option<ListenAddress> = None, example "127.0.0.1:8322";
        /// (+) TLS for the web listener. Both files are required, and are reloaded when they change.
        listen_tls: Option<ListenTls> = None;
        /// (+) Access control for the web UI and the HTTP API. Each token file must contain one line of 16 to 1024
        /// characters, and have mode 0640 or 0600. See docs/control.md#access.
        web: WebConfig = WebConfig::default();

        /// (+) This instance's own directory for persistent state. Default: systemd's `STATE_DIRECTORY`, or else the
        /// state is only in memory. See docs/reference/state.md.
        state_dir: Option<PathBuf> = None, example "/var/lib/quartermaster";
        /// (+) File with the secret that encrypts shared server facts: at least 16 characters, the same on all
        /// instances. Default: `admission.key_file` or `broker_provisioning_password`. See docs/reference/state.md#stored-facts.
        facts_key_file: Option<PathBuf> = None, example "/etc/quartermaster/facts.key";
        /// (+) Treat unknown, duplicate and wrongly capitalized keys as errors. Also reject a server's configuration
        /// that lacks a required setting.
        strict: bool = false;
        /// Accepted for Choria Provisioner's files, and ignored.
        broker_port: i64 = 0;
        /// Accepted for Choria Provisioner's files, and ignored.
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
