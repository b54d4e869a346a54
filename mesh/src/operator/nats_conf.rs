//! The configuration files of the mesh's own brokers. They are written once, and operators may edit them.
//!
//! A single nats-server uses `nats.conf`. A cluster has `nats-1.conf`, `nats-2.conf` and so on, with the
//! routes between its brokers. Existing files only change to add TLS or to trust a new controller's key.
//!
//! The keys and the password here are derived from the controller's key.

use std::path::{Path, PathBuf};

use nkeys::KeyPairType;
use quartermaster_common::file::{DATA_FILE, decode_any, read_any_text};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_render::encoding::{Encoding, lossless};
use serde_json::{Value, json};

use super::OwnBrokerSite;
use super::broker::{FIXED_ISSUE_TIME, NATS_ACCOUNTS, jwt};
use super::certificates::{CA_CERTIFICATE, tls_settings};
use crate::broker::{is_local, wants_tls};
use crate::error::MeshError;

/// The brokers of a cluster reach each other at their ports plus this.
const ROUTE_OFFSET: u16 = 2_000;
const SINGLE_BROKER_FILE: &str = "nats.conf";
const DEFAULT_PORT: u16 = 4222;

/// The host and the port of each address.
pub(super) fn addresses(servers: &str) -> Vec<(&str, u16)> {
    let address = |server| {
        let server: &str = str::trim(server);
        let server = server.split_once("://").map_or(server, |(_, rest)| rest);
        server
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, port.parse().ok()?)))
            .unwrap_or((server, DEFAULT_PORT))
    };
    servers.split(',').map(address).collect()
}

impl OwnBrokerSite {
    /// The number of brokers that machines know.
    pub(crate) fn broker_count(servers: &str) -> usize {
        addresses(servers).len()
    }

    /// The file of each broker.
    pub(crate) fn configurations(&self) -> Vec<PathBuf> {
        match Self::broker_count(&self.servers) {
            1 => vec![self.site.dir.join(SINGLE_BROKER_FILE)],
            count => (1..=count).map(|number| self.site.dir.join(format!("nats-{number}.conf"))).collect(),
        }
    }

    /// The files of a cluster whose routes don't match the addresses.
    pub(crate) fn outdated_configurations(&self) -> Vec<PathBuf> {
        let routes = addresses(&self.servers)
            .into_iter()
            .map(|(host, port)| format!("@{host}:{}", port.saturating_add(ROUTE_OFFSET)));
        let mut needed: Vec<_> = routes.collect();
        if wants_tls(&self.servers) {
            needed.push("ca_file".to_owned());
        }

        let lacks = |path: &PathBuf| {
            !path.ends_with(SINGLE_BROKER_FILE)
                && read_any_text(path, DATA_FILE)
                    .is_ok_and(|text| !needed.iter().all(|part| text.contains(part)))
        };
        self.configurations().into_iter().filter(lacks).collect()
    }

    /// Writes the files that don't exist, and adds TLS to those that lack it. Returns the path of
    /// `nats.conf`, which has what all brokers of a cluster share.
    pub(super) fn write_configurations(&self) -> Result<PathBuf, MeshError> {
        let dir = std::path::absolute(&self.site.dir).map_err(MeshError::read(&self.site.dir))?;
        let single = self.site.dir.join(SINGLE_BROKER_FILE);

        for (path, number) in self.configurations().into_iter().zip(1..) {
            if path != single {
                self.write_configuration(&dir, &path, Some(number))?;
            }
        }
        self.write_configuration(&dir, &single, None)?;
        Ok(single)
    }

    fn write_configuration(&self, dir: &Path, path: &Path, number: Option<usize>) -> Result<(), MeshError> {
        // The files of a cluster contain the password of its routes.
        let mode = if number.is_some() { 0o600 } else { 0o644 };
        let mut content = match std::fs::read(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return self.site.replace(path, self.configuration(dir, number).as_bytes(), mode);
            }
            read => read.map_err(MeshError::read(path))?,
        };

        let text = decode_any(&content);
        let may_have_tls = text.lines().any(|line| line.starts_with("tls") || line.starts_with("include"));
        if wants_tls(&self.servers) && !may_have_tls {
            let note = "# Allows machines whose broker address still lacks tls://. Delete the next line once all of them use TLS.";
            let tls = format!("tls {{ {} }}\n{note}\nallow_non_tls: true\n", tls_settings(dir));
            content.extend_from_slice(tls.as_bytes());
            self.site.replace(path, &content, mode)?;
        }
        Ok(())
    }

    /// The lines that say whom the broker trusts, and the first JWTs of its accounts.
    ///
    /// A broker keeps the latest JWT of an account, so one from `FIXED_ISSUE_TIME` never replaces what it has
    /// received since, while those for a new key need a later time.
    fn trust_lines(&self, issued_at: i64) -> Vec<(String, String)> {
        let operator = self.derived_key("operator");
        let system = self.account_id("system");

        let mut nats = json!({"type": "operator", "version": 2, "system_account": system});
        // The accounts keep their IDs, which are keys derived from the old controller's key. Strict usage
        // makes the broker accept only separate signing keys, so that the old key can issue no credentials.
        let is_controller_replaced = self.settings.accounts.is_some();
        if is_controller_replaced && let Value::Object(nats) = &mut nats {
            nats.insert("strict_signing_key_usage".to_owned(), true.into());
            nats.insert(
                "signing_keys".to_owned(),
                json!([self.derived_key("accounts").public_as(KeyPairType::Operator)]),
            );
        }
        let subject = operator.public_as(KeyPairType::Operator);
        let claims = json!({"name": "mesh", "sub": subject, "iat": FIXED_ISSUE_TIME, "nats": nats});

        let mut lines = vec![("operator".to_owned(), jwt(&operator, KeyPairType::Operator, claims))];
        lines.extend(NATS_ACCOUNTS.map(|name| (self.account_id(name), self.account_jwt(name, issued_at))));
        lines
    }

    /// Makes the existing files trust the controller's new key.
    pub(super) fn rewrite_trust(&self) -> Result<(), MeshError> {
        let trust_lines = self.trust_lines(self.settings.access.updated);
        let password = format!("  authorization {{ user: route, password: {} }}", self.route_password());

        let rewrite = |line: &str| {
            let name = line.split(':').next().unwrap_or_default();
            if let Some((_, value)) = trust_lines.iter().find(|(key, _)| key == name.trim()) {
                format!("{name}: {value}\n")
            } else if line.starts_with("  authorization { user: route") {
                format!("{password}\n")
            } else if let Some((start, _)) = line.split_once("://route:")
                && let Some((_, end)) = line.split_once('@')
            {
                format!("{start}://route:{}@{end}\n", self.route_password())
            } else {
                format!("{line}\n")
            }
        };

        for path in self.configurations().into_iter().chain([self.site.dir.join(SINGLE_BROKER_FILE)]) {
            // The broker accepts any bytes in a comment, and these are kept.
            let text = lossless(&std::fs::read(&path).map_err(MeshError::read(&path))?);
            let mode = if path.ends_with(SINGLE_BROKER_FILE) { 0o644 } else { 0o600 };
            self.site.replace(
                &path,
                &Encoding::Bytes.encode(&text.lines().map(rewrite).collect::<String>()),
                mode,
            )?;
        }
        Ok(())
    }

    fn route_password(&self) -> String {
        format!("r{}", Digest::of(self.derived_key("routes").expose()).hex())
    }

    /// `number` is that of a cluster's broker, from 1.
    fn configuration(&self, dir: &Path, number: Option<usize>) -> String {
        let all = addresses(&self.servers);
        let host = if is_local(&self.servers) { "127.0.0.1" } else { "0.0.0.0" };
        let port = all.get(number.unwrap_or(1) - 1).map_or(DEFAULT_PORT, |(_, port)| *port);
        let store = dir.join(number.map_or_else(|| "broker".to_owned(), |number| format!("broker-{number}")));
        let accounts = json!(store.join("accounts").to_string_lossy());
        let store = json!(store.to_string_lossy());
        let has_tls = wants_tls(&self.servers);

        let mut lines = vec![
            "# Generated by `quartermaster-mesh init`. You can edit this file. It needs nats-server 2.11."
                .to_owned(),
            format!("listen: \"{host}:{port}\""),
            "# An account's JWT lists the revoked keys of removed machines, so it can be large.\nmax_payload: 4MB"
                .to_owned(),
            "max_control_line: 16KB".to_owned(),
            "# After an outage, all machines authenticate at once.\nauthorization { timeout: 20 }".to_owned(),
            format!("jetstream {{ store_dir: {store}, sync_interval: \"2s\" }}"),
            format!("resolver {{ type: full, dir: {accounts}, interval: \"2s\" }}"),
        ];
        if has_tls {
            lines.push(format!("tls {{ {} }}", tls_settings(dir)));
        }

        if let Some(number) = number {
            // A cluster would otherwise announce IP addresses, which the certificate doesn't have.
            if let Some((name, _)) = all.get(number - 1).filter(|_| self.ca.is_some()) {
                lines.push(format!("client_advertise: \"{name}:{port}\""));
            }

            let password = self.route_password();
            let route = |port: u16| port.saturating_add(ROUTE_OFFSET);
            lines.push(format!(
                "server_name: mesh-{number}\ncluster {{\n  name: mesh\n  listen: \"{host}:{}\"",
                route(port)
            ));
            lines.push(format!("  # Keep this file private: the route password gives full access to the brokers.\n  authorization {{ user: route, password: {password} }}"));
            if has_tls {
                let authority = json!(dir.join(CA_CERTIFICATE).to_string_lossy());
                lines.push(format!("  tls {{ {}, ca_file: {authority} }}", tls_settings(dir)));
            }

            lines.push("  routes: [".to_owned());
            lines.extend(
                all.iter()
                    .map(|(host, port)| format!("    \"nats://route:{password}@{host}:{}\"", route(*port))),
            );
            lines.push("  ]\n}".to_owned());
        }

        // The operator's JWT comes first, and those of the accounts follow in `resolver_preload`.
        let mut trust_lines =
            self.trust_lines(FIXED_ISSUE_TIME).into_iter().map(|(name, value)| format!("{name}: {value}"));
        lines.extend(trust_lines.next());
        lines.push(format!("system_account: {}\nresolver_preload {{", self.account_id("system")));
        lines.extend(trust_lines.map(|line| format!("  {line}")));
        lines.join("\n") + "\n}\n"
    }
}
