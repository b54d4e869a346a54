//! The top-level keys of the YAML file, and the default file that lists all keys. The other keys are in
//! `sections` and in the settings of the parts that use them. New keys go into [`AddedSettings`].

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::LazyLock;

use quartermaster_actors::admission::AdmissionSettings;
use quartermaster_actors::fleet::RosterSettings;
use quartermaster_actors::helper::HelperSettings;
use quartermaster_actors::host::CycleSettings;
use quartermaster_actors::internal::AddedSettings;
use quartermaster_actors::rollout::{DuplicatePolicy, RenewalSettings, StagingSettings};
use quartermaster_actors::vault::{Security, VaultSettings};
use quartermaster_providers::provider::{AllowedPrograms, ProviderSettings};
use quartermaster_providers::steps::StepsConfig;
use quartermaster_runtime::config::setting::KeyDefinition;
use quartermaster_runtime::internal::keys_of_both;
use quartermaster_runtime::section;
use quartermaster_runtime::telemetry::{LogLevel, LogTarget};
use secrecy::SecretString;

use super::choria_cfg::ChoriaCfg;
use super::network::BrokerConfig;
use super::pattern::{DenyList, default_deny_list};
use super::rollout::FleetConfig;
use super::sections::{
    ClusterConfig, ControlConfig, HelperCommand, HelperProtocol, ListenAddress, ListenTls, WebConfig,
};

/// All keys in the order of the default file and the reference.
pub static KEYS: LazyLock<Vec<KeyDefinition>> = LazyLock::new(|| {
    let mut keys = keys_of_both::<Config, AddedSettings>();
    // The keys of `steps.after` are the same as those of `steps.before`, so they are listed once.
    keys.retain(|key| !key.path.starts_with("steps.after."));
    keys
});

/// The headings of the default file and the reference, each with the first key below it.
pub const HEADINGS: [(&str, &str); 7] = [
    ("rules", "Provisioning"),
    ("staging", "Staging and renewal"),
    ("jwt_verify_cert", "Tokens and certificates"),
    ("broker_provisioning_password", "Broker and cluster"),
    ("providers", "Providers and steps"),
    ("logfile", "Log, metrics and web page"),
    ("state_dir", "This instance"),
];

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

        /// (+) A few servers go first after each change, and provisioning pauses if servers don't come up, see docs/renewal.md.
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
        /// actors/src/vault/README.md#names-in-certificate-requests.
        csr_names: Vec<String> = Vec::new(), example "['${identity}.internal', www.example.net]";
        /// (+) Machines that may get a certificate although they have the name of a broker or of this instance. Such a
        /// certificate can be used to pose as that broker or instance.
        allow_reserved_names: Vec<String> = Vec::new(), example "[broker1.example.net]";

        /// Password of the broker user `provisioner`: the broker's `plugin.choria.network.provisioning.client_password`. Broker
        /// addresses, identity and keys are in choria.cfg, see src/config/README.md#choriacfg.
        broker_provisioning_password: SecretString = SecretString::default();
        /// (+) The choria.cfg of this instance, relative to this file. `--choria-config` takes precedence.
        choria_cfg: Option<PathBuf> = None, example "choria.cfg";
        /// Connect without TLS and sign nothing. A Choria broker doesn't let such an instance reach servers in provisioning mode.
        choria_insecure: bool = false;
        /// Several instances, of which one works while the others stand by.
        leader_election: bool = false;
        /// (+) Several instances side by side, see docs/site.md#clusters.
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

        /// (+) Folder for data that must survive a restart, one for each instance, see src/config/README.md#the-state-folder.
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

#[cfg(test)]
#[path = "keys_tests.rs"]
mod tests;

const HEADER: &str = "\
# Every key of Quartermaster's YAML configuration, with its default.
#
# The file of a Choria Provisioner works unchanged. Keys marked (+) exist only in Quartermaster.
# A line such as `#key: value` is an example: remove the `#` to use it.
# Durations are numbers with units: ns us ms s m h d w M (30 days) y (365 days), such as 90s, 1h30m or 2w.
";
/// Maximum length of comment lines.
const WIDTH: usize = 120;

/// A section or list of the default file whose keys are being written.
struct Outer<'k> {
    path: &'k str,
    /// The indentation of its keys, in spaces.
    indent: usize,
    is_list: bool,
    /// Whether it is commented out, and so are its keys.
    is_example: bool,
}

/// The text that `quartermaster check --print-default` prints.
pub(crate) fn default_file() -> String {
    let mut file = HEADER.to_owned();
    let mut enclosing: Vec<Outer<'_>> = Vec::new();
    let mut previous_path = "";
    let mut keys = KEYS.iter().peekable();

    while let Some(key) = keys.next() {
        enclosing.retain(|outer| is_inside(&key.path, outer.path));
        let name = key.path.rsplit('.').next().unwrap_or(&key.path);
        if enclosing.is_empty() {
            if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == name) {
                let _ = write!(file, "\n# --- {heading} ---\n");
            }
            file.push('\n');
        }

        let has_keys = keys.peek().is_some_and(|next| is_inside(&next.path, &key.path));
        let outer = enclosing.last();
        let is_in_list = outer.is_some_and(|outer| outer.is_list);
        let is_first = outer.is_some_and(|outer| outer.path == previous_path);

        // The first key of a list item follows a dash, and the others line up with it.
        let mut indent = outer.map_or(0, |outer| outer.indent);
        if is_in_list && !is_first {
            indent += "- ".len();
        }

        // `NAME` stands for a name that the user chooses, such as that of a provider.
        let is_example = outer.is_some_and(|outer| outer.is_example)
            || !key.example.is_empty()
            || name == "NAME"
            || (key.kind == "list" && has_keys);

        write_comment(&mut file, indent, &key.description);
        if !key.range.is_empty() {
            write_comment(&mut file, indent, &format!("Range: {}.", key.range));
        }

        let mark = if is_example { "#" } else { "" };
        let item = if is_in_list && is_first { "- " } else { "" };
        let _ = write!(file, "{:indent$}{mark}{item}{name}:", "");
        if has_keys {
            let is_list = key.kind == "list";
            enclosing.push(Outer { path: &key.path, indent: indent + 2, is_list, is_example });
        } else {
            write_value(&mut file, key);
        }
        file.push('\n');

        previous_path = &key.path;
    }

    file
}

/// Appends the example of a key, or else its default.
fn write_value(file: &mut String, key: &KeyDefinition) {
    let _ = match (key.example, key.default_text()) {
        ("", Some(default)) => write!(file, " {default}"),
        ("", None) if key.default.is_array() => write!(file, " []"),
        ("", None) => write!(file, " \"\""),
        (example, None) => write!(file, " {example}"),
        (example, Some(default)) => write!(file, " {example}    # default: {default}"),
    };
}

fn is_inside(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.starts_with('.'))
}

/// Appends `text` as a comment, wrapped at [`WIDTH`].
fn write_comment(file: &mut String, indent: usize, text: &str) {
    // Start as if a line were full, so that the first word opens a new one.
    let mut length = WIDTH;
    for word in text.split(' ') {
        length += word.chars().count() + 1;
        if length > WIDTH {
            let start = if file.ends_with('\n') { "" } else { "\n" };
            let _ = write!(file, "{start}{:indent$}#", "");
            length = indent + 2 + word.chars().count();
        }
        let _ = write!(file, " {word}");
    }
    file.push('\n');
}
