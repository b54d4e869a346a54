//! Tests complete sample configurations for the three kinds of network.

use super::*;

fn sample(yaml: &str, cfg: &str) -> (Config, Vec<String>) {
    let loaded = case(yaml, cfg).env("HOME", "/home/prov").load();
    assert!(loaded.faults.may_start(), "{:#?}", loaded.faults.list());
    let warned = loaded.faults.warnings().filter_map(|fault| fault.key.clone()).collect();
    (loaded.config.unwrap(), warned)
}

#[test]
fn a_plain_site() {
    let (config, warned) = sample(include_str!("samples/plain.yaml"), include_str!("samples/plain.cfg"));
    assert_eq!(warned, ["choria_insecure"]);
    assert_eq!((config.workers, config.site.as_str()), (4, "testing"));
    assert_eq!(config.logfile, LogTarget::File("/var/log/choria-provisioner.log".into()));
    assert_eq!(config.vault.server_jwt_validity, Duration::from_hours(14 * 24));
    assert!(matches!(config.security, Security::Insecure) && config.certname == "prov.example.net");
    assert_eq!((config.broker.user, config.broker.password.is_none()), (None, true));
}

#[test]
fn an_x509_site() {
    let (config, warned) = sample(
        &include_str!("samples/x509.yaml").replace("/etc/choria-provisioner/signer-public.pem", "signer.pem"),
        include_str!("samples/x509.cfg"),
    );
    assert_eq!(warned, ["management"], "a key of older Provisioners, which nobody reads any more");
    assert_eq!(config.helper.arguments, ["--ca", "Site CA", "--site", "north 1"]);
    assert_eq!(
        config.cert_deny_list.iter().map(|pattern| pattern.0.as_str()).collect::<Vec<_>>()[1..],
        [r"\.mcollective$", "^admin"]
    );
    assert!(config.attempt.features.pki && config.attempt.features.jwt && !config.attempt.features.ed25519);
    let Servers::Srv { domain, .. } = config.broker.servers else { panic!() };
    assert_eq!(domain, "north.example.net");
    assert_eq!((config.broker.ttl, config.broker.connect_timeout), (90, Duration::from_secs(5)));
    assert_eq!(config.cluster.mode, ClusterMode::Off);
}

#[test]
fn an_issuer_site() {
    let (config, warned) = sample(include_str!("samples/issuer.yaml"), include_str!("samples/issuer.cfg"));
    assert_eq!(warned, ["interval", "plugin.security.choria.ca"], "written with a capital, and not set");
    assert_eq!(config.roster.interval, Duration::from_mins(2));
    assert_eq!(config.helper.program, "/opt/provisioner/helper");
    assert_eq!(config.helper.arguments, ["--zone", "eu"]);
    assert_eq!(config.attempt.token.expose_secret(), "12345");
    assert_eq!(
        config.broker.password.as_ref().map(secrecy::ExposeSecret::expose_secret),
        Some("s3cret: with # signs")
    );
    assert_eq!((config.generation(), config.cluster.mode), (Generation::V2, ClusterMode::Election));
    let Security::Choria { token_file, .. } = &config.security else { panic!() };
    assert_eq!(token_file, Path::new("/home/prov/signer.jwt"));
    assert_eq!(config.broker.discovery_timeout, Duration::from_secs(4));
    let Servers::List(brokers) = &config.broker.servers else { panic!() };
    assert_eq!(brokers.len(), 2);
}
