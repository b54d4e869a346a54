//! The top-level keys of the YAML file. The others are in `sections`, and in the settings of the parts that use them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quartermaster_actors::helper::HelperSettings;
use quartermaster_actors::host::CycleSettings;
use quartermaster_actors::internal::{
    AdmissionSettings, RenewalSettings, RosterSettings, StagingSettings, VaultSettings,
};
use quartermaster_actors::rollout::DuplicatePolicy;
use quartermaster_actors::vault::Security;
use quartermaster_providers::internal::{ProviderSettings, StepsConfig};
use quartermaster_providers::provider::AllowedPrograms;
use quartermaster_runtime::config::SettingType as _;
use quartermaster_runtime::section;
use quartermaster_runtime::telemetry::{LogLevel, LogTarget};
use secrecy::SecretString;
use serde_json::json;

use super::choria_cfg::ChoriaCfg;
use super::network::BrokerConfig;
use super::pattern::{DenyList, default_deny_list};
use super::rollout::FleetConfig;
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
        /// (+) File with the rules that decide what a server becomes, relative to this file. Set either this or `helper`. See
        /// docs/rules.md.
        rules: Option<PathBuf> = None, example "rules.yaml";
        /// Your helper, which decides what a server becomes: program and arguments, with shell quoting but run without
        /// a shell. See docs/helpers.md.
        helper: HelperCommand = HelperCommand::default(), example "/etc/quartermaster/helper --site london";
        /// Helpers that run at once, or concurrent calls if the helper is a provider. 0: one for each processor.
        workers: usize = 0, in 0..=10_000;
        /// How many servers are provisioned at once, and when.
        roster as "": RosterSettings = RosterSettings::default();
        /// What is done for each server.
        cycle as "": CycleSettings = CycleSettings::default();
        /// Component of the startup events to listen for: one word.
        lifecycle_component: String = "provision_mode_server".to_owned();
        /// How the helper is run.
        helper_runs as "": HelperSettings = HelperSettings::default();
        /// (+) `exec`: one helper process for each server. `provider`: one long-lived process for all servers, see
        /// docs/helpers.md#a-long-running-helper.
        helper_protocol: HelperProtocol = HelperProtocol::Exec;
        /// (+) Rehearsals may run the helper: it has no side effects, or none if its input has `"dry_run": true`. See
        /// docs/helpers.md#dry-runs.
        helper_dry_run: bool = false;

        /// (+) A few servers go first after each change, and provisioning pauses if servers don't come up, see docs/staging.md.
        staging: StagingSettings = StagingSettings::default();
        /// (+) File with the admins and readers who may send commands through the login `fleet`, relative to this file.
        /// `quartermaster site` writes it, and a change applies at once.
        operators: Option<PathBuf> = None, example "operators.json";
        /// (+) A second login that reaches running servers, to confirm and renew them. Any of its keys turns it on.
        fleet: Option<FleetConfig> = None;
        /// (+) New tokens and certificates for running servers.
        renewal: RenewalSettings = RenewalSettings::default();
        /// (+) What happens to a machine in provisioning mode whose name is serving already, such as a clone: `allow` warns and
        /// provisions it, `wait` holds it back, and `shutdown` shuts it down. Needs `fleet`.
        duplicates: DuplicatePolicy = DuplicatePolicy::Allow;
        /// (+) Binds each name to the SSH host key of its machine, see docs/admission.md. Any of its keys turns it on.
        admission: Option<AdmissionSettings> = None;

        /// The keys that verify and sign tokens.
        vault as "": VaultSettings = VaultSettings::default();
        /// Names that certificate requests must not contain, as regular expressions that match anywhere in the name. An empty
        /// list means the default.
        cert_deny_list: DenyList = default_deny_list();
        /// (+) Names and IP addresses that certificate requests may contain besides the server's identity, see
        /// docs/certificates.md#names-in-certificate-requests.
        csr_names: Vec<String> = Vec::new(), example "['${identity}.internal', www.example.net]";
        /// (+) Machines that may get a certificate although they have the name of a broker or of this instance. Such a
        /// certificate can be used to pose as that broker or instance.
        allow_reserved_names: Vec<String> = Vec::new(), example "[broker1.example.net]";

        /// Password of the broker user `provisioner`: the broker's `plugin.choria.network.provisioning.client_password`. Broker
        /// addresses, identity and keys are in choria.cfg, see docs/reference/configuration-files.md#choriacfg.
        broker_provisioning_password: SecretString = SecretString::default();
        /// (+) The choria.cfg of this instance, relative to this file. `--choria-config` takes precedence.
        choria_cfg: Option<PathBuf> = None, example "choria.cfg";
        /// Connect without TLS and sign nothing. A Choria broker doesn't let such an instance reach servers in provisioning mode.
        choria_insecure: bool = false;
        /// Several instances, of which one works while the others stand by.
        leader_election: bool = false;
        /// (+) Several instances side by side, see docs/clusters.md.
        cluster: ClusterConfig = ClusterConfig::default();
        /// (+) Requests to a running instance over NATS, such as `quartermaster status` and `quartermaster pause`, see
        /// docs/control.md.
        control: ControlConfig = ControlConfig::default();

        /// (+) Long-lived programs that do work for servers, each under a name you choose, see docs/providers/writing.md. Only
        /// `source` is required.
        providers: BTreeMap<String, ProviderSettings> = BTreeMap::new();
        /// The programs that may be started as providers.
        allowed_providers as "": AllowedPrograms = AllowedPrograms::default();
        /// (+) What providers do for a server, see docs/providers/index.md.
        steps: StepsConfig = StepsConfig::default();

        /// `stdout`, `stderr`, `discard` or a file, which gets JSON lines and mode 0640. Log rotation works with or without
        /// `copytruncate`, and with or without SIGHUP.
        logfile: LogTarget = LogTarget::Stdout;
        /// Lowest level that is logged.
        loglevel: LogLevel = LogLevel::Info;
        /// Value of the label `site` on every metric.
        site: String = String::new();
        /// Port of the web listener, on every address. 0: off. See docs/control.md#the-web-page.
        monitor_port: u16 = 0;
        /// (+) Address of the web listener instead of every address, with or without a port. A port alone means 127.0.0.1.
        listen: Option<ListenAddress> = None, example "127.0.0.1:8322";
        /// (+) TLS for the web listener. Set both or none. Changed files are loaded automatically.
        listen_tls: Option<ListenTls> = None;
        /// (+) Who may use the web page and the API, see docs/control.md#access. A token is one line of 16 to
        /// 1024 characters, in a file with mode 0640 or 0600.
        web: WebConfig = WebConfig::default();

        /// (+) Folder for data that must survive a restart, one for each instance, see docs/reference/state.md.
        /// Default: systemd's `STATE_DIRECTORY`. Without either, this data is in memory only.
        state_dir: Option<PathBuf> = None, example "/var/lib/quartermaster";
        /// (+) File with a secret of at least 16 characters, the same on all instances. It encrypts the facts of servers that
        /// they share, see docs/diff.md#stored-facts. Default: `admission.key_file` or `broker_provisioning_password`.
        facts_key_file: Option<PathBuf> = None, example "/etc/quartermaster/facts.key";
        /// (+) Treat unknown, duplicate and differently capitalized keys as errors instead of warnings, and refuse replies with
        /// which a server would not come into service.
        strict: bool = false;
        /// Accepted for the Choria Provisioner's files, without effect.
        broker_port: i64 = 0;
        /// Accepted for the Choria Provisioner's files, without effect.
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
