//! The configuration, helper, keys and certificates that the instances of a month share. All keys are fixed,
//! because certificates are a part of revisions.

use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_common::clock::{self, unix_ms};
use quartermaster_emulator::emulate::Network;
use quartermaster_proto::choria::attestation::FACTS_FILES;
use quartermaster_proto::choria::network::{ClientRole, ImageToken, TokenTerms};
use quartermaster_proto::choria::sign::SigningKey;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::deck::Layout;
use super::rules::{CLOSED_REGO, SiteRules, TYPOS};
use super::steps;
use super::timing::timing;
use crate::stage::{BrokerNetwork, Dialler, InstanceFiles, Stage, TOKEN, identity};

/// In seconds.
pub const YEAR: i64 = 365 * 86_400;
/// Servers are renewed within this part of their life, in percent.
pub const DUE_FROM: i64 = 20;
pub const OVERDUE_AT: i64 = 30;
/// In seconds.
pub const ROLLBACK_WITHIN: u64 = 90;
pub const CANARY: usize = 5;
/// No server can connect to any of these. The list has the working broker of each layout with a wrong protocol, so
/// renewal can't tell that in advance.
pub const DEAD_BROKER: &str =
    "nats://dead.invalid:4222,ws://broker.example.net:4000,ws://broker.example.net:4222";
/// The name of [`BrokerNetwork::East`] in `fleet.networks`.
pub const SECOND_NETWORK: &str = "east";

/// The seeds of the keys that sign the provisioning.jwt, the signer's token, and the tokens of servers.
const IMAGE_KEY: [u8; 32] = [1; 32];
const ISSUER_KEY: [u8; 32] = [2; 32];
const SIGNER_KEY: [u8; 32] = [3; 32];
const CA_KEY: &str = include_str!("../../../crates/test-support/keys/rsa-1.pem");
/// Instances, brokers and the signing CA share it.
const LEAF_KEY: &str = include_str!("../../../crates/test-support/keys/rsa-2.pem");

const HELPER: &str = r#"IFS= read -r request
identity=${request#*\"identity\":\"}
identity=${identity%%\"*}
ssl=${request#*\"ssldir\":\"}
ssl=${ssl%%\"*}
case $identity in old*) identity=ams-$identity ;; esac
broker=nats://broker.example.net:4222
. "${0%/*}/networks"
. "${0%/*}/mood"
CHANGE
IFS= read -r certificates < "${0%/*}/certificates"
printf '{%s "configuration": {%s"identity": "%s", "plugin.choria.middleware_hosts": "%s", ' \
  "$certificates$policies" "$settings" "$identity" "$broker"
[ -n "$certificates" ] || printf '"plugin.security.%s": "%s", ' provider file \
  file.certificate "$ssl/certificate.pem" file.key "$ssl/private.pem" file.ca "$ssl/ca.pem"
echo '"plugin.choria.server.provision": "false"}}'
"#;
/// The helper is a real process, so it reads the simulated time from a file.
const STAMPS: &str = r#"read -r now < "${0%/*}/clock"
settings="$settings\"plugin.site.generated\": \"$now\", \"plugin.site.owner\": \"team-$identity\", ""#;

pub struct Files {
    pub rules: SiteRules,
    /// The configuration of the instances that start from now on.
    pub settings: Value,
    /// When the CA of the helper or the table was last replaced, in Unix milliseconds.
    pub ca_replaced: i64,
    folder: PathBuf,
    layout: Layout,
}

fn ending_after(life: i64, names: &[&str]) -> CertificateParams {
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.not_after = OffsetDateTime::from_unix_timestamp(clock::now().seconds() + life).unwrap();
    params
}

fn authority(name: &str, life: i64) -> CertificateParams {
    let mut params = ending_after(life, &[]);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn self_signed(params: &CertificateParams) -> String {
    params.self_signed(&KeyPair::from_pem(CA_KEY).unwrap()).unwrap().pem()
}

fn token_terms(life: i64) -> TokenTerms {
    // It was issued earlier, so that a clock that is behind accepts it too.
    TokenTerms { now: clock::now().plus_seconds(-YEAR), seconds: Some(YEAR + life), random: [0; 16] }
}

/// The line of the helper that selects this broker.
fn assignment(broker: Option<&str>) -> String {
    broker.map_or_default(|url| format!("broker={url}"))
}

/// The helper's file, with the edits that the rules would have.
fn helper(rules: &SiteRules) -> String {
    let mut lines = Vec::new();
    for (broker, digits) in TYPOS.iter().filter(|_| rules.has_typos) {
        lines.push(format!("case $identity in *[{digits}].example.net) broker={broker} ;; esac"));
    }
    lines.push(assignment(rules.broker_in_rules));

    for (key, value) in rules.added_settings() {
        lines.push(format!(r#"settings=$settings'"{key}": "{value}", '"#));
    }
    if rules.has_closed_rego {
        lines.push(format!(r#"policies='"opa_policies": {},'"#, json!({"default.rego": CLOSED_REGO})));
    }
    if rules.has_stamps {
        lines.push(STAMPS.to_owned());
    }
    HELPER.replace("CHANGE", &lines.join("\n"))
}

/// Adds members at any depth. Null removes one.
pub fn merge(settings: &mut Value, more: Value) {
    let Value::Object(more) = more else { return *settings = more };
    for (key, value) in more {
        merge(&mut settings[&key], value);
    }
    if let Some(members) = settings.as_object_mut() {
        members.retain(|_, value| !value.is_null());
    }
}

impl Files {
    pub fn new(folder: &Path, layout: Layout) -> Self {
        let mut files = Self {
            rules: SiteRules { has_second_network: layout.has_second_network, ..SiteRules::default() },
            settings: json!({}),
            ca_replaced: 0,
            folder: folder.to_owned(),
            layout,
        };
        files.settings = files.first_settings();
        files.set_moves(0);
        files.set_data("", None);
        files.set_broker_in_code(None);
        files.write("shared.key", "only the instances know this");
        files.write_image(10 * YEAR);
        files.write_verify_key(true);

        if layout.has_certificates {
            files.write("certificates", "\n");
            files.write("leaf.key", LEAF_KEY);
            files.write("root.pem", &self_signed(&authority("Root", 10 * YEAR)));
            files.write("broker.pem", &files.certify(&ending_after(YEAR, &["127.0.0.1"])));
            files.write_login(YEAR);
        } else {
            files.write("tokens.seed", &hex::encode(SIGNER_KEY));
            files.write_ca(YEAR);
        }
        files.write_signer(YEAR);
        files.copy("signer", "good-signer");
        files
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    fn first_settings(&self) -> Value {
        let layout = self.layout;
        let life = format!("{}s", timing().life);
        let mut settings = json!({
            "interval": "1m",
            "logfile": "stderr",
            "loglevel": "info",
            "site": "emulated",
            "workers": 2,
            "token": TOKEN,
            "choria_insecure": !layout.has_certificates,
            "features": {"jwt": true, "pki": layout.has_certificates, "ed25519": !layout.has_certificates},
            "jwt_verify_cert": self.path("verify.public"),
            "fleet": {"collectives": ["mcollective"]},
            "renewal": {"enabled": true, "between": [format!("{DUE_FROM}%"), format!("{OVERDUE_AT}%")]},
            "cluster": {"mode": layout.mode},
        });

        if layout.rolls_back {
            settings["renewal"]["put_back"] = json!(true);
            settings["renewal"]["put_back_within"] = json!(format!("{ROLLBACK_WITHIN}s"));
        } else {
            settings["renewal"]["put_back"] = json!(false);
        }

        if layout.has_dry_runs {
            settings["helper_dry_run"] = json!(true);
        }
        if layout.has_second_network {
            settings["fleet"]["networks"] = json!({SECOND_NETWORK: {"server": BrokerNetwork::East.url()}});
        }
        if layout.has_steps {
            merge(&mut settings, steps::prepare(self));
        }

        if layout.has_certificates {
            let ca = json!({"certificate": self.path("signer"), "key": self.path("leaf.key")});
            settings["certificates"] = json!({"names": ["*.example.net"], "validity": life, "ca": ca});
        } else {
            settings["jwt_signing_key"] = json!(self.path("tokens.seed"));
            settings["jwt_signing_token"] = json!(self.path("signer"));
            settings["server_jwt_validity"] = json!(life);
        }

        if layout.has_rules {
            settings["rules"] = json!(self.path("rules.yaml"));
        } else {
            settings["helper"] = json!(format!("/bin/sh {}", self.path("helper").display()));
        }

        let key_file = self.path("shared.key");
        if layout.has_admission {
            settings["admission"] =
                json!({"new": "anyone", "machine_keys": "required", "key_file": key_file});
        } else if layout.is_cluster() {
            settings["facts_key_file"] = json!(key_file);
        }
        settings
    }

    pub fn state_of(&self, instance: usize) -> PathBuf {
        self.path(&format!("p{}.state", instance + 1))
    }

    /// Writes the configuration of an instance.
    pub fn of_instance(&self, instance: usize, stage: &dyn Stage) -> InstanceFiles {
        let mut settings = json!({"state_dir": self.state_of(instance)});
        if self.layout.has_second_network {
            settings["fleet"] = json!({"server": stage.urls(Dialler::Anybody).join(",")});
        }
        merge(&mut settings, self.settings.clone());
        merge(&mut settings, stage.settings(instance));

        let mut lines = vec![
            format!("identity = {}", identity(instance)),
            format!("plugin.choria.middleware_hosts = {}", stage.urls(Dialler::Instance(instance)).join(",")),
            "plugin.choria.use_srv = false".to_owned(),
            "plugin.security.provider = file".to_owned(),
        ];
        if self.layout.has_certificates {
            for (key, name) in [("certificate", "login.pem"), ("ca", "root.pem"), ("key", "leaf.key")] {
                lines.push(format!("plugin.security.file.{key} = {}", self.path(name).display()));
            }
        }

        let [yaml, choria] = ["yaml", "cfg"].map(|extension| format!("p{}.{extension}", instance + 1));
        self.write(&yaml, &format!("{settings:#}"));
        self.write(&choria, &lines.join("\n"));
        InstanceFiles { yaml: self.path(&yaml), choria: self.path(&choria), state: self.state_of(instance) }
    }

    /// Like that of `init`, the provisioning.jwt of later machines names the file with the evidence.
    pub fn name_attestation_in_image(&self) {
        self.write_image_with(10 * YEAR, FACTS_FILES);
    }

    fn write_image(&self, life: i64) {
        self.write_image_with(life, "");
    }

    fn write_image_with(&self, life: i64, facts: &str) {
        let urls = "nats://broker.example.net:4222";
        let token = ImageToken {
            token: TOKEN,
            urls,
            is_protocol_2: false,
            is_upgradable: false,
            extensions: None,
            facts,
        };
        self.write(
            "provisioning.jwt",
            &token.sign(&SigningKey::from_seed(&IMAGE_KEY), token_terms(life)).unwrap(),
        );
        self.write("signer.seed", &hex::encode(IMAGE_KEY));
    }

    /// Like [`Self::network`], with a provisioning.jwt that lasts so many seconds.
    pub fn network_for(&self, life: i64, urls: &[String]) -> Network {
        self.write_image(life);
        let network = self.network(urls);
        self.write_image(10 * YEAR);
        network
    }

    /// For emulated servers whose provisioning.jwt names these brokers.
    pub fn network(&self, urls: &[String]) -> Network {
        let mut network = Network::load(&self.folder).unwrap().with_token_brokers(urls).unwrap();
        network.server_key = None;
        network
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Leaves a file alone that has this text.
    pub fn write(&self, name: &str, text: &str) {
        if self.path(name).exists() && self.read(name) == text {
            return;
        }

        // Its real times would be too coarse to tell two versions apart.
        let new = tempfile::NamedTempFile::new_in(&self.folder).unwrap();
        fs::write(&new, text).unwrap();
        let now = std::time::Duration::from_nanos(clock::now().nanos().try_into().unwrap());
        new.as_file().set_modified(std::time::UNIX_EPOCH + now).unwrap();
        new.persist(self.path(name)).unwrap();
    }

    pub fn copy(&self, from: &str, to: &str) {
        self.write(to, &self.read(from));
    }

    pub fn change_rules(&mut self, change: impl FnOnce(&mut SiteRules)) {
        change(&mut self.rules);
        if self.layout.has_rules {
            self.write("hosts.csv", &self.rules.table());
            self.write("rules.yaml", &self.rules.rules());
        }
    }

    /// Edits the helper's file or the rules, which begins a revision.
    pub fn change_code(&mut self, change: impl FnOnce(&mut SiteRules)) {
        self.change_rules(change);
        self.advance_clock();
        self.write("helper", &helper(&self.rules));
    }

    /// Updates the time that the helper puts into its responses.
    pub fn advance_clock(&self) {
        if self.rules.has_stamps {
            self.write("clock", &format!("{}\n", clock::now().seconds()));
        }
    }

    /// Gives servers another broker through the helper's file or the rules.
    pub fn set_broker_in_code(&mut self, broker: Option<&'static str>) {
        self.change_code(|rules| rules.broker_in_rules = broker);
    }

    /// The same through the helper's data or the table, without a revision. The helper also runs the line `mood`.
    pub fn set_data(&mut self, mood: &str, broker: Option<&'static str>) {
        self.write("mood", &format!("{}\n{mood}", assignment(broker)));
        self.change_rules(|rules| rules.broker_in_table = broker);
    }

    /// Assigns the machines to their networks in the helper's data or the table, as it is after so many moves.
    pub fn set_moves(&mut self, moves: usize) {
        self.change_rules(|rules| rules.moves = moves);

        let [main, east] = [BrokerNetwork::Main, BrokerNetwork::East].map(BrokerNetwork::url);
        let digits = self.rules.digits_in_second_network();
        let choice =
            format!("case $identity in *[{digits}].example.net) broker={east} ;; *) broker={main} ;; esac");
        self.write("networks", if self.layout.has_second_network { &choice } else { "" });
    }

    pub fn write_verify_key(&self, is_right: bool) {
        let key = SigningKey::from_seed(if is_right { &IMAGE_KEY } else { &ISSUER_KEY });
        self.write("verify.public", &hex::encode(key.ed25519_public().unwrap()));
    }

    fn certify(&self, params: &CertificateParams) -> String {
        let root =
            Issuer::from_ca_cert_pem(&self.read("root.pem"), KeyPair::from_pem(CA_KEY).unwrap()).unwrap();
        params.signed_by(&KeyPair::from_pem(LEAF_KEY).unwrap(), &root).unwrap().pem()
    }

    /// Gives the instances a certificate that ends after this many seconds.
    pub fn write_login(&self, life: i64) {
        let params = ending_after(life, &["p1.example.net", "p2.example.net", "p3.example.net"]);
        self.write("login.pem", &self.certify(&params));
    }

    /// Replaces the signing CA or token with one that ends after this many seconds.
    pub fn write_signer(&self, life: i64) {
        if self.layout.has_certificates {
            return self.write("signer", &self.certify(&authority("Signing CA", life)));
        }

        let [key, issuer] = [SIGNER_KEY, ISSUER_KEY].map(|seed| SigningKey::from_seed(&seed));
        self.write("signer", &ClientRole::Signer.token("signer", &key, &issuer, token_terms(life)).unwrap());
    }

    /// Gives the helper or the table a CA that ends after this many seconds.
    pub fn write_ca(&mut self, life: i64) {
        let [certificate, ca] = [YEAR, life].map(|life| self_signed(&ending_after(life, &[])));
        self.change_rules(|rules| {
            rules.ca.clone_from(&ca);
            if rules.certificate.is_empty() {
                rules.certificate.clone_from(&certificate);
            }
        });

        let [certificate, ca] = [certificate, ca].map(Value::from);
        let members = format!(r#""ssldir": "/etc/choria/ssl", "certificate": {certificate}, "ca": {ca},"#);
        self.write("certificates", &(members + "\n"));
        self.ca_replaced = unix_ms();
    }
}
