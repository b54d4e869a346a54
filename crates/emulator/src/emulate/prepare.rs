//! `emulate --prepare`: writes all files of a test network (broker, fleet, helper and provisioner) to one
//! directory.
//!
//! There is a directory for each way in which servers authenticate: without a check (`plain`), with tokens
//! (`issuer`), and with certificates (`x509`). Each has a `provisioning.jwt` and a helper.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use ed25519_dalek::SigningKey;
use quartermaster_proto::choria::chain::IssueError;
use quartermaster_proto::choria::network::{BrokerFile, ClientRole, broker_token};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use serde::Serialize;
use serde_json::{Value, json};

use super::network::{
    CertificateError, create_authority, issuing_key, provisioning_jwt, seeded_rng, token_terms,
};

#[derive(Debug, Clone)]
pub struct PrepareSettings {
    /// `host:port`.
    pub broker: String,
    /// The shared secret with which the provisioner proves itself to new servers.
    pub token: String,
    /// The provisioner's workers; `None` keeps its default.
    pub workers: Option<usize>,
    /// Port of the provisioner's metrics; `None` disables them.
    pub monitor_port: Option<u16>,
    pub upgradable: bool,
    /// Seed for the keys; `None` creates random ones.
    pub seed: Option<u64>,
}

impl Default for PrepareSettings {
    fn default() -> Self {
        Self {
            broker: "127.0.0.1:4222".to_owned(),
            token: "s3cret".to_owned(),
            workers: None,
            monitor_port: None,
            upgradable: false,
            seed: None,
        }
    }
}

impl PrepareSettings {
    fn host_and_port(&self) -> (&str, &str) {
        self.broker.rsplit_once(':').unwrap_or((&self.broker, "4222"))
    }
}

#[derive(Debug, Clone, Serialize)]
pub struct NetworkFiles {
    /// The directory, for [`super::Network::load`].
    pub dir: PathBuf,
    pub config: PathBuf,
    pub choria_config: PathBuf,
    pub helper: PathBuf,
}

#[derive(Debug, Clone, Serialize)]
pub struct PreparedNetworks {
    /// Protocol 1, unsigned.
    pub plain: NetworkFiles,
    /// Protocol 2 with an organisation issuer.
    pub issuer: NetworkFiles,
    /// Protocol 1 signed with certificates.
    pub x509: NetworkFiles,
    /// A configuration for nats-server that accepts TLS and plain connections.
    pub broker_config: PathBuf,
    /// A configuration for a Choria broker that serves the issuer network.
    pub choria_broker_config: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error("could not write {}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Token(#[from] IssueError),
}

/// Writes all files below `dir`, which is created if necessary.
pub fn prepare(dir: &Path, settings: &PrepareSettings) -> Result<PreparedNetworks, PrepareError> {
    let dir =
        std::path::absolute(dir).map_err(|source| PrepareError::Write { path: dir.to_owned(), source })?;
    let mut random = seeded_rng(settings.seed.unwrap_or_else(rand::random), "prepare");
    let mut folder = |name: &str| NetworkDirectory {
        dir: dir.join(name),
        settings,
        random: seeded_rng(random.random(), name),
    };
    let plain = folder("plain").write_plain()?;
    let (issuer, x509) = (folder("issuer"), folder("x509"));
    // This comes first, because the issuer network and the broker use the broker's certificate that it writes.
    let x509 = x509.write_x509()?;
    let (issuer, choria_broker_config) = issuer.write_issuer()?;
    let broker_config = folder("").write_broker_config()?;
    Ok(PreparedNetworks { plain, issuer, x509, broker_config, choria_broker_config })
}

struct NetworkDirectory<'a> {
    dir: PathBuf,
    settings: &'a PrepareSettings,
    random: Xoshiro256PlusPlus,
}

impl NetworkDirectory<'_> {
    fn write(&self, name: &str, text: &str, mode: u32) -> Result<PathBuf, PrepareError> {
        use std::os::unix::fs::PermissionsExt as _;
        let path = self.dir.join(name);
        std::fs::create_dir_all(&self.dir)
            .and_then(|()| std::fs::write(&path, text))
            .and_then(|()| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)))
            .map_err(|source| PrepareError::Write { path: path.clone(), source })?;
        Ok(path)
    }

    fn write_key(&mut self, name: &str) -> Result<SigningKey, PrepareError> {
        let key = SigningKey::from_bytes(&self.random.random());
        self.write(&format!("{name}.seed"), &hex::encode(key.to_bytes()), 0o600)?;
        self.write(&format!("{name}.public"), &hex::encode(key.verifying_key().to_bytes()), 0o644)?;
        Ok(key)
    }

    /// Writes a key and its client token.
    fn write_client(
        &mut self,
        file: &str,
        role: ClientRole,
        name: &str,
        issuer: &SigningKey,
    ) -> Result<PathBuf, PrepareError> {
        let token =
            role.token(name, &issuing_key(&self.write_key(file)?), &issuing_key(issuer), token_terms())?;
        self.write(&format!("{file}.jwt"), &token, 0o600)
    }

    fn write_provisioning_token(&self, v2: bool, key: &SigningKey) -> Result<PathBuf, PrepareError> {
        let urls = format!("nats://{}", self.settings.broker);
        self.write(
            "provisioning.jwt",
            &provisioning_jwt(&self.settings.token, &urls, v2, self.settings.upgradable, key)?,
            0o600,
        )
    }

    /// Writes the provisioner's configuration: `choria` and `yaml` are the lines that differ between the
    /// networks.
    fn write_provisioner_config(
        self,
        helper: PathBuf,
        choria: &str,
        yaml: &str,
    ) -> Result<NetworkFiles, PrepareError> {
        let choria_config =
            self.write("choria.cfg", &format!("plugin.choria.use_srv = false\n{choria}"), 0o644)?;
        let mut text = format!(
            "interval: 1m\nlogfile: stderr\nloglevel: info\nhelper: {}\ntoken: {}\nsite: emulated\n",
            helper.display(),
            json!(self.settings.token)
        );
        if let Some(workers) = self.settings.workers {
            let _ = writeln!(text, "workers: {workers}");
        }
        if let Some(port) = self.settings.monitor_port {
            let _ = writeln!(text, "monitor_port: {port}");
        }
        let config = self.write("provisioner.yaml", &(text + yaml), 0o600)?;
        Ok(NetworkFiles { dir: self.dir, config, choria_config, helper })
    }

    /// Writes the section `fleet` into a file of its own, so that `provisioner.yaml` also works with Choria
    /// Provisioner, which has no such section.
    fn write_fleet_section(&self, section: &Value) -> Result<PathBuf, PrepareError> {
        self.write("fleet.yaml", &format!("fleet: {section}\n"), 0o644)
    }

    fn write_plain(mut self) -> Result<NetworkFiles, PrepareError> {
        let key = self.write_key("signer")?;
        self.write_provisioning_token(false, &key)?;
        self.write_fleet_section(&json!({"collectives": ["mcollective"]}))?;
        let helper = self.write_helpers(&[("plugin.security.provider", "file")])?;
        let choria = format!(
            "identity = provisioner.example.net\nplugin.security.provider = file\n\
             plugin.choria.middleware_hosts = nats://{}\n",
            self.settings.broker
        );
        let dir = self.dir.display();
        let yaml = format!(
            "choria_insecure: true\njwt_verify_cert: {dir}/signer.public\njwt_signing_key: {dir}/signer.seed\n\
             features:\n  jwt: true\n  ed25519: true\n"
        );
        self.write_provisioner_config(helper, &choria, &yaml)
    }

    /// Also writes the configuration of a Choria broker.
    fn write_issuer(mut self) -> Result<(NetworkFiles, PathBuf), PrepareError> {
        let issuer = self.write_key("issuer")?;
        self.write_client("signer", ClientRole::SigningProvisioner, "provisioner_signer", &issuer)?;
        self.write_provisioning_token(true, &issuer)?;
        let public = hex::encode(issuer.verifying_key().to_bytes());
        let helper = self.write_helpers(&[
            ("plugin.security.choria.seed_file", "/etc/choria/server.seed"),
            ("plugin.security.choria.token_file", "/etc/choria/server.jwt"),
            ("plugin.security.issuer.choria.public", &public),
            ("plugin.security.issuer.names", "choria"),
            ("plugin.security.provider", "choria"),
        ])?;
        let broker = self.write_choria_broker_config(&issuer)?;
        let token = self.write_client("fleet", ClientRole::Fleet, "quartermaster", &issuer)?;
        self.write_fleet_section(&json!({"token_file": token, "seed_file": self.dir.join("fleet.seed")}))?;
        let dir = self.dir.display();
        let choria = format!(
            "identity = provisioner_signer\nplugin.choria.middleware_hosts = nats://{}\n\
             plugin.security.provider = choria\nplugin.security.choria.token_file = {dir}/signer.jwt\n\
             plugin.security.choria.seed_file = {dir}/signer.seed\n",
            self.settings.broker
        );
        let yaml = format!(
            "broker_provisioning_password: provSecret\njwt_verify_cert: {dir}/issuer.public\n\
             jwt_signing_key: {dir}/signer.seed\njwt_signing_token: {dir}/signer.jwt\n\
             features:\n  jwt: true\n  ed25519: true\n"
        );
        Ok((self.write_provisioner_config(helper, &choria, &yaml)?, broker))
    }

    /// A network with protocol 1, signed with the provisioner's certificate. The helper signs the servers'
    /// certificate requests with the authority that also issued the broker's certificate.
    fn write_x509(mut self) -> Result<NetworkFiles, PrepareError> {
        let key = self.write_key("signer")?;
        self.write_provisioning_token(false, &key)?;
        self.write_fleet_section(&json!({"collectives": ["mcollective"]}))?;
        // Keep existing certificates: a running broker may already use them.
        if !self.dir.join("ca.key").exists() {
            for (name, certified) in ["ca", "broker", "provisioner"].iter().zip(create_authority()?) {
                self.write(&format!("{name}.pem"), &certified.certificate, 0o644)?;
                self.write(&format!("{name}.key"), &certified.key, 0o600)?;
            }
        }
        let dir = self.dir.display();
        // A missing program is no error here, because the other two networks work without it.
        let program = crate::program("quartermaster-lab").unwrap_or_else(|_| "quartermaster-lab".into());
        let script = format!("#!/bin/sh\nexec '{}' bench --sign-as '{dir}'\n", program.display());
        let helper = self.write("helper.sh", &script, 0o755)?;
        let (_, port) = self.settings.host_and_port();
        self.write("brokers", &format!("nats://localhost:{port}"), 0o644)?;
        let choria = format!(
            "identity = provisioner.mcollective\nplugin.security.provider = file\n\
             plugin.choria.middleware_hosts = nats://localhost:{port}\n\
             plugin.security.file.certificate = {dir}/provisioner.pem\nplugin.security.file.key = {dir}/provisioner.key\n\
             plugin.security.file.ca = {dir}/ca.pem\n"
        );
        let yaml = format!(
            "broker_provisioning_password: provSecret\njwt_verify_cert: {dir}/signer.public\n\
             features:\n  jwt: true\n  pki: true\n"
        );
        self.write_provisioner_config(helper, &choria, &yaml)
    }

    fn write_broker_config(&self) -> Result<PathBuf, PrepareError> {
        let [certificate, key] =
            ["x509/broker.pem", "x509/broker.key"].map(|name| json!(self.dir.join(name)));
        let text = format!(
            "listen: {}\nallow_non_tls: true\nmax_connections: 120000\nmax_pending: 256MB\n\
             tls {{\n  cert_file: {certificate}\n  key_file: {key}\n  timeout: 30\n}}\n",
            json!(self.settings.broker)
        );
        self.write("nats-server.conf", &text, 0o600)
    }

    /// The configuration of a Choria broker that trusts this issuer.
    fn write_choria_broker_config(&mut self, issuer: &SigningKey) -> Result<PathBuf, PrepareError> {
        let token = broker_token(
            "localhost",
            &issuing_key(&self.write_key("broker")?),
            &issuing_key(issuer),
            token_terms(),
        )?;
        self.write("broker.jwt", &token, 0o600)?;
        for name in ["broker.pem", "broker.key"] {
            let path = self.dir.join(name);
            let copied = std::fs::copy(self.dir.with_file_name("x509").join(name), &path);
            copied.map_err(|source| PrepareError::Write { path, source })?;
        }
        let (host, port) = self.settings.host_and_port();
        let file = BrokerFile {
            name: "localhost",
            port: port.parse().unwrap_or(4222),
            listen: Some(host),
            peers: &[],
            folder: &self.dir.to_string_lossy(),
            issuer: Some(issuer.verifying_key().to_bytes()),
            provisioning_password: Some("provSecret"),
            system_password: "system",
        };
        self.write("broker.conf", &file.text(), 0o600)
    }

    /// Writes the sample helper and the simplest ones, for measurements, which give every server the same
    /// decision: `static.sh` prints it without parsing the request, and long-running helpers read it from
    /// `decision.json`. `security` are the servers' settings that differ between the networks.
    fn write_helpers(&self, security: &[(&str, &str)]) -> Result<PathBuf, PrepareError> {
        let common = [
            ("loglevel", "info"),
            ("plugin.choria.middleware_hosts", self.settings.broker.as_str()),
            ("plugin.choria.server.provision", "false"),
            ("plugin.choria.use_srv", "false"),
        ];
        let all = || common.iter().chain(security);
        let members: serde_json::Map<String, Value> =
            all().map(|(key, value)| ((*key).to_owned(), json!(value))).collect();
        let decision = json!({"defer": false, "configuration": members}).to_string();
        self.write("decision.json", &decision, 0o644)?;
        self.write("static.sh", &format!("#!/bin/sh\ncat >/dev/null; echo '{decision}'\n"), 0o755)?;
        let lines: Vec<String> =
            all().map(|(key, value)| format!(",\n    \\\"{key}\\\": \\\"{value}\\\"")).collect();
        self.write("helper.sh", &SAMPLE_HELPER.replace("SETTINGS", &lines.concat()), 0o755)
    }
}

/// A helper in plain shell. It only uses builtins, so each run needs a single process.
const SAMPLE_HELPER: &str = r#"#!/bin/sh
# Produces a server's configuration. The request is one JSON object on stdin, and the response goes to stdout.
request=""
while IFS= read -r line || [ -n "$line" ]; do request="$request$line"; done

# The identity is the first field of the request.
identity=${request#*\"identity\":\"}
identity=${identity%%\"*}

printf '%s\n' "{
  \"defer\": false,
  \"msg\": \"configured by the sample helper\",
  \"configuration\": {
    \"identity\": \"$identity\"SETTINGS
  }
}"
"#;
