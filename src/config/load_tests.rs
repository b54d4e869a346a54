use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::Duration;

use quartermaster_actors::broker::Servers;
use quartermaster_actors::vault::Security;
use quartermaster_common::config::SettingType as _;
use quartermaster_common::telemetry::{LogLevel, LogTarget};
use quartermaster_proto::choria::Generation;
use secrecy::{ExposeSecret as _, SecretString};

use super::loading::Loaded;
use super::*;
use crate::config::{ClusterMode, HelperProtocol, ListenAddress, default_file};
use crate::environment::HostNames;

/// A machine with the short name `hostname` and the full name `full`.
struct Machine {
    hostname: &'static str,
    full: Option<&'static str>,
}

impl HostNames for Machine {
    fn hostname(&self) -> String {
        self.hostname.to_owned()
    }
    fn full_name(&self) -> Option<String> {
        self.full.map(str::to_owned)
    }
    fn domain(&self) -> Option<String> {
        self.full.and_then(|name| name.split_once('.')).map(|(_, domain)| domain.to_owned())
    }
}

struct Case {
    yaml: String,
    cfg: String,
    env: BTreeMap<String, String>,
    machine: Machine,
    is_root: bool,
}

fn case(yaml: &str, cfg: &str) -> Case {
    let machine = Machine { hostname: "prov", full: Some("prov.example.net") };
    Case { yaml: yaml.to_owned(), cfg: cfg.to_owned(), env: BTreeMap::new(), machine, is_root: true }
}

impl Case {
    fn env(mut self, name: &str, value: &str) -> Self {
        self.env.insert(name.to_owned(), value.to_owned());
        self
    }

    fn load(&self) -> Loaded {
        let root = tempfile::tempdir().unwrap();
        let (yaml, cfg) = (root.path().join("p.yaml"), root.path().join("choria.cfg"));
        std::fs::write(&yaml, &self.yaml).unwrap();
        std::fs::write(&cfg, &self.cfg).unwrap();
        std::fs::write(root.path().join("signer.pem"), "-----BEGIN CERTIFICATE-----\n").unwrap();
        let system = SystemContext {
            env: &self.env,
            names: &self.machine,
            cwd: root.path().to_owned(),
            is_root: self.is_root,
            cpus: NonZeroUsize::new(6).unwrap(),
        };
        load(&yaml, Some(&cfg), &system)
    }

    fn config(&self) -> Config {
        let loaded = self.load();
        assert!(loaded.faults.may_start(), "{:?}", loaded.faults.list());
        loaded.config.unwrap()
    }

    /// Expects exactly one problem, with this severity and key, whose text contains `words`.
    fn fault(&self, severity: Severity, key: &str, words: &str) {
        let loaded = self.load();
        let [fault] = loaded.faults.list() else {
            panic!("{}{}: {:#?}", self.yaml, self.cfg, loaded.faults.list())
        };
        assert_eq!((fault.severity, fault.key.as_deref()), (severity, Some(key)), "{fault:?}");
        let all = format!("{} | {}", fault.what, fault.help.clone().unwrap_or_default());
        assert!(all.contains(words), "{all} does not say {words}");
        assert!(fault.file.is_some() || fault.place.is_none());
    }
}

const HELPER: &str = "helper: /bin/true\n";
const PASSWORD: &str = "broker_provisioning_password: s3cret-pass\n";
const FILES: &str = "plugin.security.provider = file\nplugin.security.file.certificate = /c.pem\n\
                     plugin.security.file.key = /k.pem\nplugin.security.file.ca = /ca.pem\n\
                     plugin.choria.middleware_hosts = broker.example.net:4222\n";
const ISSUER: &str = "plugin.security.provider = choria\nplugin.security.choria.token_file = /t.jwt\n\
                      plugin.security.choria.seed_file = /t.seed\nplugin.security.choria.ca = /ca.pem\n\
                      plugin.choria.middleware_hosts = b:4222\n";

/// This YAML text in an otherwise valid configuration of an x509 network.
fn yaml(text: &str) -> Case {
    let helper = if text.contains("helper:") { "" } else { HELPER };
    case(&format!("{text}{helper}{PASSWORD}"), FILES)
}

/// This choria.cfg with a valid YAML file.
fn cfg(text: &str) -> Case {
    case(&format!("{HELPER}{PASSWORD}"), text)
}

use quartermaster_common::config::Severity;
use quartermaster_common::config::Severity::{Error, Warning};

#[rustfmt::skip]
mod refused {
    
use super::*;
    #[test] fn a_short_interval() { yaml("interval: 59s\n").fault(Error, "interval", "at least 1m") }
    #[test] fn an_interval_that_is_none() { yaml("interval: often\n").fault(Error, "interval", "`often`") }
    #[test] fn renewal_without_its_login() { yaml("renewal: {enabled: true}\nfeatures: {jwt: true}\njwt_verify_cert: signer.pem\n").fault(Error, "renewal.enabled", "running servers") }
    #[test] fn renewal_without_provisioning_tokens() { yaml("renewal: {enabled: true}\nfleet: {}\n").fault(Error, "renewal.enabled", "features.jwt") }
    #[test] fn a_reversed_range() { yaml("renewal: {enabled: false, between: [80%, 50%]}\n").fault(Error, "renewal.between", "range") }
    #[test] fn a_share_without_percent_sign() { yaml("staging: {pause_at: 10}\n").fault(Error, "staging.pause_at", "percentage") }
    #[test] fn more_canaries_than_the_limit() { yaml("staging: {canary: 9, max_unconfirmed: 8}\n").fault(Error, "staging.canary", "greater") }
    #[test] fn the_provisioning_collective_for_running_servers() { yaml("fleet: {collectives: [provisioning]}\n").fault(Error, "fleet.collectives[0]", "cannot be a collective of running servers") }
    #[test] fn network_without_brokers() { yaml("fleet: {networks: {east: {}}}\n").fault(Error, "fleet.networks.east", "no `server`") }
    #[test] fn network_named_default() { yaml("fleet: {networks: {default: {server: 'a:1'}}}\n").fault(Error, "fleet.networks.default", "reserved") }
    #[test] fn network_name_with_capitals() { yaml("fleet: {networks: {East: {server: 'a:1'}}}\n").fault(Error, "fleet.networks.East", "lower-case") }
    #[test] fn broker_of_the_default_network() { yaml("fleet: {networks: {east: {server: 'tls://Broker.example.net:4222'}}}\n").fault(Error, "fleet.networks.east.server", "network `default`") }
    #[test] fn broker_in_two_networks() { yaml("fleet: {networks: {a: {server: 'x:1'}, b: {server: 'y:1,x:1'}}}\n").fault(Error, "fleet.networks.b.server", "x:1 is also a broker of the network `a`") }
    #[test] fn network_token_with_certificates() { yaml("fleet: {networks: {east: {server: 'a:1', token_file: t}}}\n").fault(Error, "fleet.networks.east.token_file", "issuer networks") }
    #[test] fn network_certificate_without_key() { yaml("fleet: {networks: {east: {server: 'a:1', certificate: c}}}\n").fault(Error, "fleet.networks.east.certificate", "without `key`") }
    #[test] fn network_collective_with_a_dot() { yaml("fleet: {networks: {east: {server: 'a:1', collectives: [a.b]}}}\n").fault(Error, "fleet.networks.east.collectives[0]", "cannot be a collective of running servers") }
    #[test] fn credentials_of_an_unmonitored_network() { yaml("fleet: {networks: {east: {server: 'a:1', monitored: false, ca: c}}}\n").fault(Warning, "fleet.networks.east.ca", "no effect") }
    #[test] fn negative_workers() { yaml("workers: -1\n").fault(Error, "workers", "-1") }
    #[test] fn a_component_with_a_dot() { yaml("lifecycle_component: a.b\n").fault(Error, "lifecycle_component", "dot") }
    #[test] fn a_component_with_wildcards() { yaml("lifecycle_component: a>\n").fault(Error, "lifecycle_component", "wildcard"); yaml("lifecycle_component: '*'\n").fault(Error, "lifecycle_component", "wildcard") }
    #[test] fn pki_with_ed25519() { yaml("features: {pki: true, ed25519: true}\njwt_verify_cert: signer.pem\njwt_signing_key: k\n").fault(Error, "features.pki", "x509") }
    #[test] fn jwt_without_a_key_to_verify() { yaml("features: {jwt: true}\n").fault(Error, "features.jwt", "jwt_verify_cert") }
    #[test] fn ed25519_without_a_key_to_sign() { yaml("features: {ed25519: true}\njwt_verify_cert: signer.pem\n").fault(Error, "features.ed25519", "jwt_signing_key") }
    #[test] fn a_verify_key_that_is_neither_file_nor_key() { yaml("strict: true\njwt_verify_cert: nothere.pem\n").fault(Error, "jwt_verify_cert", "neither \
        an existing file"); }
    #[test] fn an_unbalanced_quote_in_the_helper() { yaml("helper: /opt/h 'a\n").fault(Error, "helper", "character 8") }
    #[test] fn an_empty_helper() { yaml("helper: ''\n").fault(Error, "helper", "the command is empty"); yaml("helper: \"''\"\n").fault(Error, "helper", "the command is empty") }
    #[test] fn no_helper() { case(PASSWORD, FILES).fault(Error, "helper", "not set") }
    #[test] fn a_pattern_that_does_not_compile() { yaml("features: {pki: true}\ncert_deny_list: [ok, '(x']\n").fault(Error, "cert_deny_list[1]", "not \
        a valid regular expression"); }
    #[test] fn a_timeout_of_nothing() { yaml("helper_timeout: 0s\n").fault(Error, "helper_timeout", "between 1ms and 1h") }
    #[test] fn two_programs_for_one_helper() { yaml("helper: /bin/true\nhelper_protocol: provider\nproviders: {helper: {source: 'exec:/bin/true'}}\n").fault(Error, "helper", "already \
        set in providers"); }
    #[test] fn a_protocol_that_is_none() { yaml("helper_protocol: exce\n").fault(Error, "helper_protocol", "exce") }
    #[test] fn credentials_for_helpers() { yaml("helper_env: [PATH, MCOLLECTIVE_NATS_PASSWORD]\n").fault(Error, "helper_env[1]", "credentials"); yaml("helper_env: ['a b']\n").fault(Error, "helper_env[0]", "not \
        a valid variable name"); }
    #[test] fn a_helper_user_that_is_an_option() { yaml("helper_user: --reuid=0\n").fault(Error, "helper_user", "not a valid user name"); yaml("helper_user: 'a:b:c'\n").fault(Error, "helper_user", "not a valid user name") }
    #[test] fn a_cap_below_first() { yaml("retry: {first: 5m, cap: 1m}\n").fault(Error, "retry.cap", "shorter") }
    #[test] fn a_bucket_that_cannot_be() { yaml("leader_election: true\ncluster: {bucket: a.b}\n").fault(Error, "cluster.bucket", "a.b") }
    #[test] fn claims_that_expire_too_soon() { yaml("cluster: {ttl: 1s}\n").fault(Error, "cluster.ttl", "between 5s and 1h") }
    #[test] fn claims_where_nobody_logs_in() { yaml("leader_election: true\ncluster: {connection: control}\n").fault(Error, "cluster.connection", "no separate control connection"); }
    #[test] fn too_many_copies() { yaml("cluster: {replicas: 6}\n").fault(Error, "cluster.replicas", "between 0 and 5") }
    #[test] fn shared_work_with_a_leader() { yaml("leader_election: true\ncluster: {mode: shared}\n").fault(Error, "cluster.mode", "leader_election") }
    #[test] fn two_words_about_the_election() { yaml("leader_election: true\ncluster: {mode: 'off'}\n").fault(Error, "cluster.mode", "leader_election") }
    #[test] fn a_control_user_without_password() { yaml("control: {user: ops}\n").fault(Error, "control.user", "requires control.password") }
    #[test] fn a_control_password_without_user() { yaml("control: {password: x}\n").fault(Error, "control.password", "requires control.user") }
    #[test] fn a_control_server_of_another_scheme() { yaml("control: {server: 'http://b:1'}\n").fault(Error, "control.server", "the scheme must be") }
    #[test] fn a_control_certificate_without_key() { yaml("control: {certificate: x.pem}\n").fault(Error, "control.certificate", "requires control.key") }
    #[test] fn a_control_certificate_without_authority() { yaml("control: {certificate: x.pem, key: y.pem}\n").fault(Error, "control.certificate", "requires \
        control.ca"); }
    #[test] fn a_subject_of_the_system() { yaml("control: {subject_prefix: $SRV}\n").fault(Error, "control.subject_prefix", "not \
        a valid subject prefix"); }
    #[test] fn a_subject_with_wildcards() { let loaded = yaml("control: {subject_prefix: 'a.>'}\n").load(); assert!(!loaded.faults.may_start()) }
    #[test] fn a_port_beyond_all_ports() { yaml("monitor_port: 70000\n").fault(Error, "monitor_port", "65535") }
    #[test] fn two_ports() { yaml("monitor_port: 1\nlisten: 127.0.0.1:2\n").fault(Error, "listen", "monitor_port") }
    #[test] fn half_a_certificate() { yaml("listen: 9090\nlisten_tls: {certificate: /c}\n").fault(Error, "listen_tls.key", "missing"); yaml("listen: 9090\nlisten_tls: {key: /c}\n").fault(Error, "listen_tls.certificate", "missing") }
    #[test] fn a_name_with_a_port() { yaml("listen: 9090\nweb: {names: [a.example, 'b:1']}\n").fault(Error, "web.names[1]", "without scheme or port") }
    #[test] fn no_address() { yaml("listen: here\n").fault(Error, "listen", "here") }
    #[test] fn a_provider_that_is_none() { cfg("plugin.security.provider = fiel\nplugin.choria.middleware_hosts = b:1\n").fault(Error, "plugin.security.provider", "`file`") }
    #[test] fn a_provider_that_is_not_supported() { cfg("plugin.security.provider = pkcs11\nplugin.choria.middleware_hosts = b:1\n").fault(Error, "plugin.security.provider", "not supported") }
    #[test] fn certmanager_without_a_directory() { cfg("plugin.security.provider = certmanager\nplugin.choria.middleware_hosts = b:1\n").fault(Error, "plugin.choria.ssldir", "not set") }
    #[test] fn a_missing_certificate() { cfg(&FILES.replace("plugin.security.file.ca = /ca.pem\n", "")).fault(Error, "plugin.security.file.ca", "not set") }
    #[test] fn a_missing_seed() { cfg(&ISSUER.replace("plugin.security.choria.seed_file = /t.seed\n", "")).fault(Error, "plugin.security.choria.seed_file", "not set") }
    #[test] fn federation() { cfg(&format!("{FILES}plugin.choria.federation.collectives = a\n")).fault(Error, "plugin.choria.federation.collectives", "federation") }
    #[test] fn federation_by_environment() { cfg(FILES).env("CHORIA_FED_COLLECTIVE", "a").fault(Error, "plugin.choria.federation.collectives", "CHORIA_FED_COLLECTIVE") }
    #[test] fn a_broker_without_port() { cfg(&FILES.replace(":4222", "")).load().faults.errors().next().unwrap(); }
    #[test] fn an_identity_without_letters() { cfg(&format!("{FILES}identity = ...\n")).fault(Error, "identity", "full name") }
    #[test] fn an_empty_file() { for text in ["", "# only this\n", "null\n", "---\n"] { let loaded = case(text, FILES).load(); assert!(loaded.config.is_none() && loaded.faults.list()[0].what.contains("empty"), "{text:?}") } }
    #[test] fn a_list_for_a_file() { let loaded = case("- a\n", FILES).load(); assert!(loaded.faults.list()[0].what.contains("a list")) }
    #[test] fn a_state_folder_that_is_a_file() { yaml("state_dir: /dev/null\n").fault(Error, "state_dir", "is not a directory") }
    #[test] fn a_missing_file() {
        let system = crate::environment::system_context();
        let loaded = load(Path::new("/no/such.yaml"), Some(Path::new("/no/such.cfg")), &system);
        assert_eq!((loaded.faults.list().len(), loaded.config.is_none()), (2, true), "both files are named");
    }
}

#[rustfmt::skip]
mod warned {
    
use super::*;
    #[test] fn choria_insecure() { case(&format!("choria_insecure: true\n{HELPER}"), FILES).fault(Warning, "choria_insecure", "TLS") }
    #[test] fn no_password() { case(HELPER, FILES).fault(Warning, "broker_provisioning_password", "client_password") }
    #[test] fn an_unknown_level() { yaml("loglevel: loud\n").fault(Warning, "loglevel", "warn is used") }
    #[test] fn upgrades_without_a_repository() { yaml("features: {upgrades: true}\n").fault(Warning, "features.upgrades", "upgrades_repository") }
    #[test] fn an_open_listener_without_tls() { yaml("listen: '[::]:1'\nweb: {read_token_file: /t}\n").fault(Warning, "listen", "without TLS") }
    #[test] fn a_token_without_a_listener() { yaml("web: {admin_token_file: /t}\n").fault(Warning, "web.admin_token_file", "no effect") }
    #[test] fn an_address_without_a_port() { yaml("listen: 127.0.0.1\n").fault(Warning, "listen", "no port") }
    #[test] fn a_short_ttl_in_protocol_1() { cfg(&format!("{FILES}ttl = 10\n")).fault(Warning, "ttl", "30 seconds") }
    #[test] fn a_broker_that_is_not_verified() { cfg(&ISSUER.replace("plugin.security.choria.ca = /ca.pem\n", "")).fault(Warning, "plugin.security.choria.ca", "not verified") }
    #[test] fn a_password_without_tls() { assert!(case(&format!("choria_insecure: true\n{HELPER}{PASSWORD}"), FILES).load().faults.warnings().any(|fault| fault.key.as_deref() == Some("broker_provisioning_password") && fault.what.contains("without TLS"))) }
    #[test] fn a_control_login_without_tls() { yaml("control: {server: 'nats://b:1', user: ops, password: x}\n").fault(Warning, "control.password", "tls://host:port"); yaml("control: {server: 'b:1', credentials: /c}\n").fault(Warning, "control.credentials", "without TLS") }
    #[test] fn half_a_client_certificate() { cfg(&format!("{ISSUER}plugin.security.choria.key = /k\n")).fault(Warning, "plugin.security.choria.key", "no client certificate") }
    #[test] fn a_connect_timeout_beyond_two_minutes() { cfg(&format!("{FILES}plugin.choria.network.connect_timeout = 121\n")).fault(Warning, "plugin.choria.network.connect_timeout", "120s is used") }
    #[test] fn a_second_document() { let loaded = case(&format!("{HELPER}{PASSWORD}---\nx: 1\n"), FILES).load(); assert!(loaded.faults.list()[0].what.contains("second YAML document")) }
    #[test] fn no_domain_for_srv() { let mut case = cfg(&FILES.replace("plugin.choria.middleware_hosts", "x")); case.machine.full = None; case.fault(Warning, "plugin.choria.srv_domain", "puppet:4222") }
}

#[test]
fn a_small_file_means_what_it_means_to_the_peer() {
    let config = yaml("token: s3cret\n").config();
    assert_eq!((config.workers, config.roster.interval), (6, Duration::from_mins(1)));
    assert_eq!((config.logfile.clone(), config.loglevel), (LogTarget::Stdout, LogLevel::Info));
    assert_eq!(config.lifecycle_component, "provision_mode_server");
    assert_eq!(config.vault.server_jwt_validity, Duration::from_hours(365 * 24));
    assert_eq!(
        config.cert_deny_list.iter().map(|pattern| pattern.0.as_str()).collect::<Vec<_>>(),
        crate::config::pattern::DEFAULT_DENY_LIST
    );
    assert_eq!((config.listen, config.cluster.mode), (None, ClusterMode::Off));
    assert_eq!(config.attempt.token.expose_secret(), "s3cret");
    assert_eq!(
        (config.helper_runs.timeout, config.helper_protocol),
        (Duration::from_secs(10), HelperProtocol::Exec)
    );
    assert_eq!((config.roster.in_flight, config.roster.queue), (6 * 32, 50_000));
    assert_eq!((config.broker.user.as_deref(), config.broker.ttl), (Some("provisioner"), 60));
    assert_eq!(
        (config.broker.connect_timeout, config.broker.discovery_timeout),
        (Duration::from_secs(2), Duration::from_secs(2))
    );
    assert_eq!((config.identity.as_str(), config.generation()), ("prov.example.net", Generation::V1));
}

#[test]
fn every_key_of_the_peer_is_taken() {
    let config = yaml(
        "workers: 4\ninterval: 1h30m\nlogfile: /var/log/p.log\nloglevel: error\nhelper: /opt/h --site \"a b\"\ntoken: t\n\
         lifecycle_component: other\nsite: london\nmonitor_port: 8888\nbroker_port: 1\nrego_policy: x\ncert_deny_list: [/x$/]\n\
         jwt_verify_cert: signer.pem\njwt_signing_key: k\njwt_signing_token: t\nserver_jwt_validity: 2w\nleader_election: true\n\
         upgrades_repository: http://r\nupgrades_optional: yes\nfeatures: {ed25519: on, upgrades: true}\n",
    )
    .config();
    assert_eq!((config.workers, config.roster.interval), (4, Duration::from_mins(90)));
    assert_eq!(
        (config.logfile, config.loglevel),
        (LogTarget::File("/var/log/p.log".into()), LogLevel::Error)
    );
    assert_eq!(config.helper.program, "/opt/h");
    assert_eq!(config.helper.arguments, ["--site", "a b"]);
    assert_eq!((config.lifecycle_component.as_str(), config.site.as_str()), ("other", "london"));
    assert_eq!(config.listen, Some(ListenAddress::Everywhere { port: 8888 }));
    assert_eq!(config.cert_deny_list[0].0.as_str(), "x$");
    assert_eq!(config.vault.jwt_verify_cert.as_deref(), Some("signer.pem"));
    assert_eq!(config.vault.jwt_signing_key.as_deref(), Some(Path::new("k")));
    assert_eq!(config.vault.server_jwt_validity, Duration::from_hours(14 * 24));
    assert!(config.attempt.features.jwt && config.attempt.features.ed25519, "ed25519 turns jwt on");
    assert_eq!(
        (config.attempt.upgrades_repository.as_str(), config.attempt.upgrades_optional),
        ("http://r", true)
    );
    assert_eq!(config.cluster.mode, ClusterMode::Election);
}

#[test]
fn a_verify_key_may_be_written_out() {
    let key = "3899a8bb4b6e6e09c91c27f28f086f0b40f1d3091a8c83c07320bc6cfdf67730";
    let config = yaml(&format!("jwt_verify_cert: '{key}'\n")).config();
    assert_eq!(config.vault.jwt_verify_cert.as_deref(), Some(key));
}

#[rustfmt::skip]
mod names {
    
use super::*;
    fn certname(case: &Case) -> String { case.config().certname }
    #[test] fn root_uses_the_identity() { assert_eq!(certname(&cfg(FILES).env("USER", "bob")), "prov.example.net") }
    #[test] fn a_user_uses_its_name() { let mut case = cfg(FILES).env("USER", "bob"); case.is_root = false; assert_eq!(certname(&case), "bob.mcollective") }
    #[test] fn the_environment_overrides() { assert_eq!(certname(&cfg(FILES).env("MCOLLECTIVE_CERTNAME", "p.mcollective")), "p.mcollective") }
    #[test] fn insecure_has_one_too() { assert_eq!(certname(&case(&format!("choria_insecure: true\n{HELPER}"), "plugin.choria.middleware_hosts = b:1\nplugin.security.provider = choria\n")), "prov.example.net") }
    #[test] fn puppet_names_the_files_by_user_even_for_root() {
        let case = cfg("plugin.choria.middleware_hosts = b:1\nplugin.choria.ssldir = /ssl\n").env("USER", "root");
        let config = case.config();
        let Security::File { key, .. } = config.security else { panic!() };
        assert_eq!((config.certname.as_str(), key.to_str().unwrap()), ("root.mcollective", "/ssl/private_keys/root.mcollective.pem"));
    }
    #[test] fn a_long_host_name_is_the_identity() { let mut case = cfg(FILES); case.machine.hostname = "a.b.c"; assert_eq!(case.config().identity.as_str(), "a.b.c") }
    #[test] fn a_short_one_is_looked_up() { let mut case = cfg(FILES); case.machine.hostname = "a.b"; assert_eq!(case.config().identity.as_str(), "prov.example.net") }
    #[test] fn without_any_other_it_must_do() { let mut case = cfg(FILES); case.machine.full = None; assert_eq!(case.config().identity.as_str(), "prov") }
    #[test] fn configured_wins() { assert_eq!(cfg(&format!("{FILES}identity = x.y\n")).config().identity.as_str(), "x.y") }
}

#[test]
fn issuer_networks_need_token_and_seed_only() {
    let config = cfg(&ISSUER.replace("plugin.security.choria.ca = /ca.pem\n", "")).config();
    assert_eq!(config.generation(), Generation::V2);
    let Security::Choria { token_file, seed_file, tls } = config.security else { panic!() };
    assert_eq!((token_file.to_str(), seed_file.to_str(), tls.ca), (Some("/t.jwt"), Some("/t.seed"), None));
}

#[rustfmt::skip]
mod brokers {
    
use super::*;
    fn servers(lines: &str) -> Servers { cfg(&format!("{}{lines}", FILES.replace("plugin.choria.middleware_hosts = broker.example.net:4222\n", ""))).config().broker.servers }
    #[test] fn a_list() { let Servers::List(list) = servers("plugin.choria.middleware_hosts = a:1, tls://b:2,\n") else { panic!() }; assert_eq!(list.iter().map(ToString::to_string).collect::<Vec<_>>(), ["nats://a:1", "nats://b:2"]) }
    #[test] fn srv_by_default() { let Servers::Srv { domain, services, fallback } = servers("") else { panic!() }; assert_eq!((domain.as_str(), services.len(), fallback[0].to_string().as_str()), ("example.net", 2, "nats://puppet:4222")) }
    #[test] fn srv_in_a_configured_domain() { let Servers::Srv { domain, .. } = servers("plugin.choria.srv_domain = x.y\n") else { panic!() }; assert_eq!(domain, "x.y") }
    #[test] fn no_srv() { let Servers::List(list) = servers("plugin.choria.use_srv = no\n") else { panic!() }; assert_eq!(list[0].to_string(), "nats://puppet:4222") }
    #[test] fn the_environment_names_the_domain() {
        let case = cfg(&FILES.replace("plugin.choria.middleware_hosts = broker.example.net:4222\n", "plugin.choria.srv_domain = x.y\n")).env("CHORIA_SRV_DOMAIN", "env.net");
        let Servers::Srv { domain, .. } = case.config().broker.servers else { panic!() };
        assert_eq!(domain, "env.net");
    }
    #[test] fn a_nats_user_without_our_password() {
        let case = case(HELPER, &format!("{FILES}plugin.nats.user = u\nplugin.nats.pass = p\n"));
        let broker = case.config().broker;
        assert_eq!((broker.user.as_deref(), broker.password.unwrap().expose_secret()), (Some("u"), "p"));
    }
}

#[rustfmt::skip]
mod listener {
    
use super::*;
    fn at(text: &str) -> Option<ListenAddress> { yaml(text).config().listen }
    #[test] fn off() { assert_eq!(at(""), None) }
    #[test] fn the_peers_port_alone() { assert_eq!(at("monitor_port: 9\n"), Some(ListenAddress::Everywhere { port: 9 })) }
    #[test] fn an_address_and_the_peers_port() { assert_eq!(at("monitor_port: 9\nlisten: 127.0.0.1\n"), Some(ListenAddress::At("127.0.0.1:9".parse().unwrap()))) }
    #[test] fn an_address_with_port() { assert_eq!(at("listen: '[::1]:9'\n"), Some(ListenAddress::At("[::1]:9".parse().unwrap()))) }
}

#[rustfmt::skip]
mod log_targets {
    
use super::*;
    fn target(text: &str) -> LogTarget { yaml(text).config().logfile }
    #[test] fn names_mean_what_they_say() { assert_eq!(target("logfile: stderr\n"), LogTarget::Stderr); assert_eq!(target("logfile: DISCARD\n"), LogTarget::Discard); assert_eq!(target("logfile: stdout\n"), LogTarget::Stdout) }
    #[test] fn unset_is_no_file_named_info() { assert_eq!(target(""), LogTarget::Stdout); assert_eq!(target("logfile: ''\n"), LogTarget::Stdout) }
    #[test] fn all_else_is_a_path() { assert_eq!(target("logfile: info\n"), LogTarget::File("info".into())) }
}

/// The default file contains exactly the defaults.
#[test]
fn the_default_file_changes_nothing() {
    let bare = yaml("").load();
    let full = case(&format!("{}{HELPER}", default_file()), FILES).load();
    let only_no_password = |loaded: &Loaded| {
        loaded.faults.list().iter().all(|f| f.key.as_deref() == Some("broker_provisioning_password"))
    };
    assert!(only_no_password(&full), "{:#?}", full.faults.list());
    let show = |loaded: &Loaded| {
        let config = loaded.config.clone().unwrap();
        Config { broker_provisioning_password: SecretString::default(), ..config }.show()
    };
    assert_eq!(show(&bare), show(&full));
}

#[test]
fn a_listener_is_on_the_loopback_address_unless_told_and_says_nothing_when_it_is() {
    let at = |text: &str| {
        let loaded = yaml(text).load();
        assert!(loaded.faults.list().is_empty(), "{text}: {:?}", loaded.faults.list());
        loaded.config.unwrap().listen
    };
    let loopback = Some(ListenAddress::At(([127, 0, 0, 1], 9090).into()));
    for text in ["listen: 9090\n", "listen: ':9090'\n", "listen: '9090'\n", "listen: 127.0.0.1:9090\n"] {
        assert_eq!(at(text), loopback, "{text}");
    }
    assert_eq!(at("listen: 127.0.0.1\nmonitor_port: 9090\n"), loopback);
    let guarded =
        "listen: 0.0.0.0:9090\nlisten_tls: {certificate: /c, key: /k}\nweb: {read_token_file: /t}\n";
    assert!(at(guarded).is_some());
    let config = yaml("listen: 9090\nweb: {names: [fleet.example.net]}\n").config();
    assert_eq!(config.web.names, ["fleet.example.net", "prov.example.net"], "and our own name");
}

#[test]
fn all_faults_of_both_files_are_reported_in_the_order_of_the_files() {
    let loaded =
        case("interval: 60\nhelper: \"'\"\nworkerz: 1\n", "ttl = x\nplugin.security.provider = fiel\n")
            .load();
    let keys: Vec<_> = loaded.faults.list().iter().filter_map(|f| f.key.as_deref()).collect();
    for key in ["interval", "helper", "workerz", "ttl", "plugin.security.provider"] {
        assert!(keys.contains(&key), "{key} is missing in {keys:?}");
    }
    let lines: Vec<_> = loaded
        .faults
        .list()
        .iter()
        .filter(|f| f.file.as_deref().is_some_and(|f| f.ends_with("p.yaml")))
        .filter_map(|f| f.place.map(|p| p.line))
        .collect();
    assert!(lines.is_sorted(), "{lines:?}");
}

#[test]
fn no_secret_is_shown_by_debug() {
    let loaded = case(&format!("token: t0ken-secret\n{HELPER}{PASSWORD}"), FILES).load();
    let text = format!("{loaded:?}");
    assert!(!text.contains("t0ken-secret") && !text.contains("s3cret-pass"), "{text}");
}

#[path = "sample_tests.rs"]
mod samples;

#[test]
fn the_state_folder_is_the_first_of_systemds() {
    let state_dir = |case: Case| case.config().state_dir;
    assert_eq!(state_dir(cfg(FILES)), None);
    let given = cfg(FILES).env("STATE_DIRECTORY", "/var/lib/a:/var/lib/b");
    assert_eq!(state_dir(given).unwrap().to_str(), Some("/var/lib/a"));
    let both = yaml("state_dir: /var/lib/q\n").env("STATE_DIRECTORY", "/var/lib/a");
    assert_eq!(state_dir(both).unwrap().to_str(), Some("/var/lib/q"));
}

#[test]
fn the_configuration_is_shown_without_its_secrets() {
    let yaml = "helper: /bin/true --password hunter2\ntoken: s3cret-token\nbroker_provisioning_password: s3cret-pass\n\
                choria_insecure: true\nupgrades_repository: https://joe:s3cret-url@repo.example.net/x\n\
                control: {user: ops, password: s3cret-control}\n\
                providers: {dns: {source: exec:/bin/dns, config: {key: s3cret-key}, env: {set: {A: s3cret-env}}}}\n\
                steps: {before: [{name: a, provider: dns, action: b, attrs: {c: s3cret-attr}}]}\n";
    let shown = case(yaml, &format!("{FILES}plugin.nats.pass = s3cret-nats\n")).config().redacted();
    let text = shown.to_string();
    assert!(!text.contains("hunter2") && !text.contains("s3cret"), "{text}");
    let (config, choria) = (&shown, &shown["choria_config"]);
    assert_eq!(config["token"], "[redacted]");
    assert_eq!(config["control"]["password"], "[redacted]");
    assert_eq!(config["providers"]["dns"]["config"]["key"], "[redacted]");
    assert_eq!(config["upgrades_repository"], "https://repo.example.net/x");
    assert_eq!(config["retry"]["give_up_after"], "never");
    assert_eq!(choria["plugin.nats.pass"], "[redacted]");
    assert_eq!(choria["plugin.choria.middleware_hosts"][0], "broker.example.net:4222");
}

#[test]
fn where_providers_may_lie_and_which() {
    let digest = "ff".repeat(32);
    let loaded = yaml(&format!("providers_dir: providers\nproviders_allow: ['{digest}', x]\n")).load();
    assert_eq!(loaded.faults.list()[0].key.as_deref(), Some("providers_allow[1]"));
    let config = loaded.config.unwrap();
    assert_eq!(config.allowed_providers.directory.unwrap(), config.yaml_file.with_file_name("providers"));
    assert_eq!(config.allowed_providers.digests.unwrap()[0].0, [0xff; 32]);
}

#[test]
fn names_in_certificate_requests_are_written_in_full() {
    for good in ["www.example.net", "${identity}", "${identity}.internal", "192.0.2.7", "2001:db8::7"] {
        assert_eq!(yaml(&format!("csr_names: ['{good}']\n")).config().csr_names, [good]);
    }
    for bad in ["", "*.example.net", "${host}.internal", "a,DNS:b", r"\.example\.net$"] {
        yaml(&format!("features: {{pki: true}}\ncsr_names: ['{bad}']\n")).fault(
            Error,
            "csr_names[0]",
            "neither a host name nor an IP address",
        );
    }
}

#[rustfmt::skip]
mod deny_patterns {
    
use super::*;
    fn denies(patterns: &str, name: &str) -> bool {
        yaml(&format!("cert_deny_list: {patterns}\n")).config().cert_deny_list.iter().any(|pattern| pattern.0.is_match(name))
    }
    #[test] fn the_default_list() {
        for name in ["ops.mcollective", "ops.choria", "x.privileged.choria"] { assert!(denies("[]", name), "{name}") }
        assert!(!denies("[]", "web1.example.net"));
    }
    #[test] fn slashes_are_stripped() { assert!(denies("['/^adm/']", "admin.example.net")); assert!(!denies("['/^adm/']", "x.adm")) }
    #[test] fn they_know_no_case() { assert!(denies("[]", "Ops.CHORIA")); assert!(denies(r"['\.Choria$']", "ops.choria")) }
    #[test] fn they_are_not_anchored() { assert!(denies("[adm]", "x.admin.net")) }
    #[test] fn escaped_slashes_and_quoting() { assert!(denies(r"['a\/b']", "a/b")); assert!(denies(r"['^\Qa.b\E$']", "a.b")); assert!(!denies(r"['^\Qa.b\E$']", "axb")) }
    #[test] fn a_listed_pattern_replaces_the_defaults() { assert!(!denies("[x]", "ops.choria")) }
    #[test] fn one_that_does_not_compile_refuses() { for bad in ["[", "(a", "*"] { yaml(&format!("features: {{pki: true}}\ncert_deny_list: ['{bad}']\n")).fault(Error, "cert_deny_list[0]", "not a valid regular expression") } }
    #[test] fn one_for_everything_is_warned_about() { yaml("cert_deny_list: ['']\n").fault(Warning, "cert_deny_list[0]", "every name") }
}

#[test]
fn unused_settings_with_mistakes_are_dropped() {
    let text =
        "providers: {p: {source: 'exec:/bin/true', sha256: mistyped}, q: {source: 'exec:/bin/true'}}\n";
    assert_eq!(yaml(text).config().providers.values().map(|one| &one.name).collect::<Vec<_>>(), ["q"]);
}

#[test]
fn broker_list_hides_passwords_with_separators() {
    let with_password = |password: &str| {
        cfg(&FILES.replace("broker.example.net:4222", &format!("a:1, nats://joe:{password}@b:2")))
    };

    for password in ["hunter/two", "hunter?two", "hunter#two", "12/hunter"] {
        let Servers::List(list) = with_password(password).config().broker.servers else { panic!() };
        assert_eq!(list.iter().map(ToString::to_string).collect::<Vec<_>>(), ["nats://a:1", "nats://b:2"]);
    }

    for password in ["hunter,two", "one,hunter,two", "one@hunter,two"] {
        let loaded = with_password(password).load();
        let faults = format!("{:?}", loaded.faults.list());
        assert!(faults.contains("entry 2 is not") && !faults.contains("hunter"), "{faults}");
    }
}

#[test]
fn certmanager_uses_existing_files_and_does_not_enroll() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name| directory.path().join(name);
    let mut case = cfg(&format!(
        "plugin.security.provider = certmanager\nplugin.choria.ssldir = {}\nplugin.choria.middleware_hosts = b:1\n",
        directory.path().display()
    ))
    .env("USER", "choria");
    case.is_root = false;

    for name in ["cert.pem", "key.pem", "ca.pem"] {
        let words = format!("{name}` does not exist, and Quartermaster cannot enroll");
        case.fault(Error, "plugin.choria.ssldir", &words);
        std::fs::write(file(name), "").unwrap();
    }

    let config = case.config();
    let expected = Security::File { certificate: file("cert.pem"), key: file("key.pem"), ca: file("ca.pem") };
    assert_eq!((config.security, config.certname.as_str()), (expected, "prov.example.net"));
}
