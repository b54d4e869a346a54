//! The configuration files of the mesh's own brokers. They are written once, and operators may edit them.

use std::path::{Path, PathBuf};

use nkeys::KeyPairType;
use serde_json::{Value, json};

use super::OwnBroker;
use super::broker::{ACCOUNTS, LONG_AGO, jwt};
use crate::bus::{is_local, wants_tls};
use crate::error::MeshError;
use crate::wire::plan::Digest;

/// The brokers of a cluster reach each other at their ports plus this.
const ROUTE_OFFSET: u16 = 2_000;
const SINGLE: &str = "nats.conf";

/// The host and the port of each address.
fn addresses(servers: &str) -> Vec<(&str, u16)> {
    let address = |server| {
        let server: &str = str::trim(server);
        let server = server.split_once("://").map_or(server, |(_, rest)| rest);
        server
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, port.parse().ok()?)))
            .unwrap_or((server, 4222))
    };
    servers.split(',').map(address).collect()
}

impl OwnBroker {
    /// The number of brokers that machines know.
    pub(crate) fn broker_count(servers: &str) -> usize {
        addresses(servers).len()
    }

    /// The file of each broker.
    pub(crate) fn configurations(&self) -> Vec<PathBuf> {
        match Self::broker_count(&self.servers) {
            1 => vec![self.site.dir.join(SINGLE)],
            count => (1..=count).map(|number| self.site.dir.join(format!("nats-{number}.conf"))).collect(),
        }
    }

    /// The files of a cluster whose routes don't match the addresses.
    pub(crate) fn outdated_configurations(&self) -> Vec<PathBuf> {
        let routes = addresses(&self.servers)
            .into_iter()
            .map(|(host, port)| format!("@{host}:{}", port.saturating_add(ROUTE_OFFSET)));
        let needed: Vec<_> = routes.chain(wants_tls(&self.servers).then(|| "ca_file".to_owned())).collect();
        let lacks = |path: &PathBuf| {
            !path.ends_with(SINGLE)
                && std::fs::read_to_string(path)
                    .is_ok_and(|text| !needed.iter().all(|part| text.contains(part)))
        };
        self.configurations().into_iter().filter(lacks).collect()
    }

    /// Writes the files that don't exist, and adds TLS to those that lack it. Returns the path of `nats.conf`, which has what all
    /// brokers of a cluster share.
    pub(super) fn write_configurations(&self) -> Result<PathBuf, MeshError> {
        let dir = std::path::absolute(&self.site.dir).map_err(MeshError::read(&self.site.dir))?;
        let single = self.site.dir.join(SINGLE);
        let members = self.configurations().into_iter().zip(1..).filter(|(path, _)| *path != single);
        for (path, number) in
            members.map(|(path, number)| (path, Some(number))).chain([(single.clone(), None)])
        {
            // The files of a cluster contain the password of its routes.
            let mode = if number.is_some() { 0o600 } else { 0o644 };
            let Ok(text) = std::fs::read_to_string(&path) else {
                self.site.replace(&path, self.configuration(&dir, number).as_bytes(), mode)?;
                continue;
            };
            if wants_tls(&self.servers)
                && !text.lines().any(|line| line.starts_with("tls") || line.starts_with("include"))
            {
                let note = "# For machines that still have an address without tls://. Delete the next line when there are none.";
                let text = format!("{text}tls {{ {} }}\n{note}\nallow_non_tls: true\n", certificate(&dir));
                self.site.replace(&path, text.as_bytes(), mode)?;
            }
        }
        Ok(single)
    }

    /// The lines that say whom the broker trusts, and the first JWTs of its accounts.
    fn trust(&self, issued: i64) -> Vec<(String, String)> {
        let (operator, system) = (self.key("operator"), self.account_id("system"));
        let mut nats = json!({"type": "operator", "version": 2, "system_account": system});
        if let (Some(_), Value::Object(nats)) = (&self.settings.accounts, &mut nats) {
            nats.insert("strict_signing_key_usage".to_owned(), true.into());
            nats.insert(
                "signing_keys".to_owned(),
                json!([self.key("accounts").public_as(KeyPairType::Operator)]),
            );
        }
        let claims = json!({"name": "mesh", "sub": operator.public_as(KeyPairType::Operator), "iat": LONG_AGO, "nats": nats});
        let accounts = ACCOUNTS.map(|name| (self.account_id(name), self.account(name, issued)));
        [("operator".to_owned(), jwt(&operator, KeyPairType::Operator, claims))]
            .into_iter()
            .chain(accounts)
            .collect()
    }

    /// Makes the existing files trust the controller's new key.
    pub(super) fn rewrite_trust(&self) -> Result<(), MeshError> {
        let trust = self.trust(self.settings.access.updated);
        let password = format!("  authorization {{ user: route, password: {} }}", self.route_password());
        let rewrite = |line: &str| {
            let name = line.split(':').next().unwrap_or_default();
            match trust.iter().find(|(its, _)| its == name.trim()) {
                Some((_, value)) => format!("{name}: {value}\n"),
                None if line.starts_with("  authorization { user: route") => format!("{password}\n"),
                None => match line.split_once("://route:").zip(line.split_once('@')) {
                    Some(((start, _), (_, end))) => {
                        format!("{start}://route:{}@{end}\n", self.route_password())
                    }
                    None => format!("{line}\n"),
                },
            }
        };
        for path in self.configurations().into_iter().chain([self.site.dir.join(SINGLE)]) {
            let text = std::fs::read_to_string(&path).map_err(MeshError::read(&path))?;
            let mode = if path.ends_with(SINGLE) { 0o644 } else { 0o600 };
            self.site.replace(&path, text.lines().map(rewrite).collect::<String>().as_bytes(), mode)?;
        }
        Ok(())
    }

    fn route_password(&self) -> String {
        format!("r{}", Digest::of(self.key("routes").expose()).hex())
    }

    /// `number` is that of a cluster's broker, from 1.
    fn configuration(&self, dir: &Path, number: Option<usize>) -> String {
        let all = addresses(&self.servers);
        let host = if is_local(&self.servers.replace("tls://", "")) { "127.0.0.1" } else { "0.0.0.0" };
        let port = all.get(number.unwrap_or(1) - 1).map_or(4222, |(_, port)| *port);
        let store = dir.join(number.map_or_else(|| "broker".to_owned(), |number| format!("broker-{number}")));
        let [store, accounts] =
            [store.clone(), store.join("accounts")].map(|path| json!(path.to_string_lossy()));
        let has_tls = wants_tls(&self.servers);
        let mut lines = vec![
            "# Written by `quartermaster-mesh init`, and you can edit it. It needs nats-server 2.11."
                .to_owned(),
            format!("listen: \"{host}:{port}\""),
            "# The JWT of an account lists the keys of machines that were removed.\nmax_payload: 4MB"
                .to_owned(),
            "max_control_line: 16KB".to_owned(),
            format!("jetstream {{ store_dir: {store}, sync_interval: \"2s\" }}"),
            format!("resolver {{ type: full, dir: {accounts}, interval: \"2s\" }}"),
        ];
        lines.extend(has_tls.then(|| format!("tls {{ {} }}", certificate(dir))));
        if let Some(number) = number {
            let (password, route) = (self.route_password(), |port: u16| port.saturating_add(ROUTE_OFFSET));
            lines.push(format!(
                "server_name: mesh-{number}\ncluster {{\n  name: mesh\n  listen: \"{host}:{}\"",
                route(port)
            ));
            lines.push(format!("  # Keep this file private: the password opens everything on the brokers.\n  authorization {{ user: route, password: {password} }}"));
            let authority = json!(dir.join("broker-ca.crt").to_string_lossy());
            lines.extend(has_tls.then(|| format!("  tls {{ {}, ca_file: {authority} }}", certificate(dir))));
            lines.push("  routes: [".to_owned());
            lines.extend(
                all.iter()
                    .map(|(host, port)| format!("    \"nats://route:{password}@{host}:{}\"", route(*port))),
            );
            lines.push("  ]\n}".to_owned());
        }
        let mut trust = self.trust(LONG_AGO).into_iter().map(|(name, value)| format!("{name}: {value}"));
        lines.extend(trust.next());
        lines.push(format!("system_account: {}\nresolver_preload {{", self.account_id("system")));
        lines.extend(trust.map(|line| format!("  {line}")));
        lines.join("\n") + "\n}\n"
    }
}

fn certificate(dir: &Path) -> String {
    let [cert, key] = ["broker.crt", "broker.key"].map(|name| json!(dir.join(name).to_string_lossy()));
    format!("cert_file: {cert}, key_file: {key}")
}
