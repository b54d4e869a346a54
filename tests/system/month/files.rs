//! The configuration, helper, keys and certificates that the instances of a month share.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ed25519_dalek::{Signer as _, SigningKey};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::deck::Layout;
use super::rules::SiteRules;
use crate::support::proxy::now_ms;
use crate::support::site::Site;

/// Lives in seconds. Servers are renewed after 20 to 30 % of theirs.
pub const LIFE: i64 = 270;
pub const SHORT_LIFE: i64 = 220;
pub const YEAR: i64 = 365 * 86_400;
pub const DUE_FROM: i64 = 20;
pub const OVERDUE_AT: i64 = 30;
pub const CANARY: usize = 5;
pub const DEAD_BROKER: &str = "nats://dead.invalid:4222";

const HELPER: &str = r#"IFS= read -r request
identity=${request#*\"identity\":\"}
identity=${identity%%\"*}
ssl=${request#*\"ssldir\":\"}
ssl=${ssl%%\"*}
case $identity in old*) identity=ams-$identity ;; esac
broker=nats://broker.example.net:4222
. "${0%/*}/mood"
CHANGE
IFS= read -r certificates < "${0%/*}/certificates"
printf '{%s "configuration": {"identity": "%s", "plugin.choria.middleware_hosts": "%s", ' \
  "$certificates" "$identity" "$broker"
[ -n "$certificates" ] || printf '"plugin.security.%s": "%s", ' provider file \
  file.certificate "$ssl/certificate.pem" file.key "$ssl/private.pem" file.ca "$ssl/ca.pem"
echo '"plugin.choria.server.provision": "false"}}'
"#;

pub struct Files {
    pub site: Site,
    pub rules: SiteRules,
    /// When the CA of the helper or the table was last replaced, in Unix milliseconds.
    pub ca_replaced: i64,
    layout: Layout,
}

fn ending_after(life: i64, names: &[&str]) -> CertificateParams {
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.not_after = OffsetDateTime::now_utc() + time::Duration::seconds(life);
    params
}

/// The line of the helper that selects this broker.
fn assignment(broker: Option<&str>) -> String {
    broker.map(|url| format!("broker={url}")).unwrap_or_default()
}

impl Files {
    pub fn new(layout: Layout) -> Self {
        // The month's own brokers need the certificates of the site, so they start later.
        let mut site = Site::new();
        site.broker.stop();

        let mut files = Self { site, rules: SiteRules::default(), ca_replaced: 0, layout };
        files.set_broker_in_data(None);
        files.set_broker_in_code(None);
        files.write("shared.key", "only the instances know this");
        if layout.has_rules {
            let yaml = files.read("plain/provisioner.yaml").replace("\nhelper:", "\n# helper:");
            files.write("plain/provisioner.yaml", &yaml);
        }

        files.copy("plain/signer.public", "verify.public");
        if layout.has_certificates {
            files.use_certificates();
        } else {
            files.write_ca(YEAR);
        }
        files.write_signer(YEAR);
        files.copy("signer", "good-signer");
        files
    }

    fn use_certificates(&self) {
        self.write("certificates", "\n");
        self.write("signer.key", &KeyPair::generate().unwrap().serialize_pem());
        self.write_login(YEAR);
        self.write("broker.pem", &self.certify(&ending_after(YEAR, &["127.0.0.1"]), "x509/broker.key"));

        let dir = self.dir();
        let login = format!(
            "plugin.security.file.certificate = {dir}login.pem\nplugin.security.file.ca = {dir}x509/ca.pem\n\
             plugin.security.file.key = {dir}x509/provisioner.key\n"
        );
        self.write("plain/choria.cfg", &(self.read("plain/choria.cfg") + login.as_str()));
        let yaml = self.read("plain/provisioner.yaml").replace("ed25519: true", "pki: true");
        self.write("plain/provisioner.yaml", &yaml);
    }

    fn dir(&self) -> String {
        self.site.path("").display().to_string()
    }

    /// The settings of an instance.
    pub fn yaml(&self) -> String {
        let dir = self.dir();
        let credentials = if self.layout.has_certificates {
            format!(
                "choria_insecure: false\ncertificates: {{names: ['*.example.net'], validity: {LIFE}s, \
                 ca: {{certificate: {dir}signer, key: {dir}signer.key}}}}"
            )
        } else {
            format!(
                "jwt_signing_key: {dir}issuer/signer.seed\njwt_signing_token: {dir}signer\n\
                 server_jwt_validity: {LIFE}s"
            )
        };
        let decider = if self.layout.has_rules {
            format!("rules: {dir}rules.yaml")
        } else {
            format!("helper: /bin/sh {dir}helper")
        };
        let admission = if self.layout.has_admission {
            format!("admission: {{new: anyone, machine_keys: required, key_file: {dir}shared.key}}")
        } else if self.layout.is_cluster() {
            format!("facts_key_file: {dir}shared.key")
        } else {
            String::new()
        };

        format!(
            "{decider}\n{admission}\nstate_dir: OWN.state\nfleet: {{collectives: [mcollective]}}\n\
             duplicates: wait\njwt_verify_cert: {dir}verify.public\n{credentials}\n\
             renewal: {{enabled: true, between: [{DUE_FROM}%, {OVERDUE_AT}%], rate: 1200}}\n\
             staging: {{confirm_within: 6s}}\nretry: {{first: 3s, cap: 12s}}\ncluster: {{mode: '{}', ttl: 6s}}",
            self.layout.mode
        )
    }

    /// The brokers verify the certificate of the instances. Machines and operators connect without TLS.
    pub fn broker_tls(&self) -> String {
        if !self.layout.has_certificates {
            return String::new();
        }
        let dir = self.dir();
        format!(
            "allow_non_tls: true\ntls {{ cert_file: \"{dir}broker.pem\", key_file: \"{dir}x509/broker.key\", \
             ca_file: \"{dir}x509/ca.pem\", verify: true, timeout: 10 }}"
        )
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.site.path(name)).unwrap()
    }

    pub fn write(&self, name: &str, text: &str) {
        let new = tempfile::NamedTempFile::new_in(self.dir()).unwrap();
        fs::write(&new, text).unwrap();
        new.persist(self.site.path(name)).unwrap();
    }

    pub fn copy(&self, from: &str, to: &str) {
        self.write(to, &self.read(from));
    }

    /// Writes the rules or the table, whichever changes.
    pub fn change_rules(&mut self, change: impl FnOnce(&mut SiteRules)) {
        change(&mut self.rules);
        for (name, text) in [("hosts.csv", self.rules.table()), ("rules.yaml", self.rules.rules())] {
            if !self.site.path(name).exists() || self.read(name) != text {
                self.write(name, &text);
            }
        }
    }

    /// Gives servers another broker through the helper's file or the rules, which begins a revision.
    pub fn set_broker_in_code(&mut self, broker: Option<&'static str>) {
        self.write("helper", &HELPER.replace("CHANGE", &assignment(broker)));
        self.change_rules(|rules| rules.broker_in_rules = broker);
    }

    /// The same through the helper's data or the table, which doesn't.
    pub fn set_broker_in_data(&mut self, broker: Option<&'static str>) {
        self.write("mood", &assignment(broker));
        self.change_rules(|rules| rules.broker_in_table = broker);
    }

    /// A certificate of the site's root CA for the key in this file.
    fn certify(&self, params: &CertificateParams, key_file: &str) -> String {
        let key = |name| KeyPair::from_pem(&self.read(name)).unwrap();
        let root = Issuer::from_ca_cert_pem(&self.read("x509/ca.pem"), key("x509/ca.key")).unwrap();
        params.signed_by(&key(key_file), &root).unwrap().pem()
    }

    /// Gives the instances a certificate that ends after this many seconds.
    pub fn write_login(&self, life: i64) {
        let params = ending_after(life, &["p1.example.net", "p2.example.net", "p3.example.net"]);
        self.write("login.pem", &self.certify(&params, "x509/provisioner.key"));
    }

    /// Replaces the signing CA or token with one that ends after this many seconds.
    pub fn write_signer(&self, life: i64) {
        if self.layout.has_certificates {
            let mut params = ending_after(life, &[]);
            params.distinguished_name.push(DnType::CommonName, "Signing CA");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            return self.write("signer", &self.certify(&params, "signer.key"));
        }

        let token = self.read("issuer/signer.jwt");
        let parts: Vec<_> = token.split('.').collect();
        let mut claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
        claims["exp"] = json!(now_ms() / 1000 + life);

        let text = format!("{}.{}", parts[0], URL_SAFE_NO_PAD.encode(claims.to_string()));
        let seed = hex::decode(self.read("issuer/issuer.seed")).unwrap();
        let signature = SigningKey::from_bytes(&seed.try_into().unwrap()).sign(text.as_bytes());
        self.write("signer", &format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature.to_bytes())));
    }

    /// Gives the helper or the table a CA that ends after this many seconds.
    pub fn write_ca(&mut self, life: i64) {
        let [certificate, ca] = [YEAR, life]
            .map(|life| ending_after(life, &[]).self_signed(&KeyPair::generate().unwrap()).unwrap().pem());
        self.change_rules(|rules| {
            rules.ca.clone_from(&ca);
            if rules.certificate.is_empty() {
                rules.certificate.clone_from(&certificate);
            }
        });

        let [certificate, ca] = [certificate, ca].map(Value::from);
        let members = format!(r#""ssldir": "/etc/choria/ssl", "certificate": {certificate}, "ca": {ca},"#);
        self.write("certificates", &(members + "\n"));
        self.ca_replaced = now_ms();
    }
}
