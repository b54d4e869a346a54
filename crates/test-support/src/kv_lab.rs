//! Runs a real HashiCorp Vault server for one test, with its storage in memory. The server is killed on drop.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use crate::{broker::free_port, require, wait::eventually_blocking};
use serde_json::{Value, json};

/// The mount of the key-value engine.
pub const MOUNT: &str = "secret";
/// The policy from docs/mesh/vault.md.
const POLICY: &str = r#"path "secret/*" { capabilities = ["create", "read", "update", "delete", "list"] }"#;

/// A running server with a key-value engine (version 2), `AppRole` login and a policy for the vault. It is
/// killed on drop.
pub struct KvLab {
    process: Child,
    /// Its address without TLS.
    pub address: String,
    /// Its address with TLS, if certificates were given.
    pub tls: Option<String>,
    root_token: String,
    unseal_key: String,
}

impl KvLab {
    /// Starts a server, and unseals it. With a certificate and its key, it also listens for TLS.
    pub fn start(certificate: &[PathBuf]) -> Self {
        let (host, mut tls) = (format!("127.0.0.1:{}", free_port()), None);
        let mut listeners = vec![json!({"tcp": {"address": host, "tls_disable": true}})];
        if let [certificate, key] = certificate {
            let port = free_port();
            let address = format!("127.0.0.1:{port}");
            listeners.push(
                json!({"tcp": {"address": address, "tls_cert_file": certificate, "tls_key_file": key}}),
            );
            tls = Some(format!("https://localhost:{port}"));
        }
        let (address, folder) = (format!("http://{host}"), tempfile::tempdir().unwrap());
        let settings = json!({"storage": {"inmem": {}}, "listener": listeners, "api_addr": address, "disable_mlock": true});
        let mut vault = Command::new(require::fetched("vault"));
        vault.args(["server", "-log-level=error", "-config"]);
        vault.arg(private(folder.path(), "vault.json", &settings.to_string()));
        let process = vault.stdout(Stdio::null()).spawn().unwrap();
        let mut lab = Self { process, address, tls, root_token: String::new(), unseal_key: String::new() };
        eventually_blocking("vault listens", || TcpStream::connect(&host).ok());
        let reply = lab.must("PUT", "sys/init", &json!({"secret_shares": 1, "secret_threshold": 1}));
        [lab.root_token, lab.unseal_key] =
            [&reply["root_token"], &reply["keys"][0]].map(|text| text.as_str().unwrap().to_owned());
        lab.unseal();
        lab.must("POST", &format!("sys/mounts/{MOUNT}"), &json!({"type": "kv", "options": {"version": "2"}}));
        lab.must("POST", "sys/auth/approle", &json!({"type": "approle"}));
        lab.must("PUT", "sys/policies/acl/mesh-vault", &json!({ "policy": POLICY }));
        eventually_blocking("the key-value engine is ready", || {
            (lab.ask("GET", &format!("{MOUNT}/data/none"), &Value::Null).0 == 404).then_some(())
        });
        lab
    }

    /// Sends a request as administrator. Returns status and body.
    pub fn ask(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let host = self.address.strip_prefix("http://").unwrap();
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let mut connection = TcpStream::connect(host).unwrap();
        // HTTP/1.0, so that the reply isn't chunked.
        let request = format!(
            "{method} /v1/{path} HTTP/1.0\r\nHost: {host}\r\nX-Vault-Token: {}\r\nContent-Length: {}\r\n\r\n{body}",
            self.root_token,
            body.len()
        );
        connection.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        connection.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, serde_json::from_str(body).unwrap_or_default())
    }

    /// Like [`Self::ask`], but panics on errors. Returns the body.
    #[track_caller]
    pub fn must(&self, method: &str, path: &str, body: &Value) -> Value {
        let (status, reply) = self.ask(method, path, body);
        assert!((200..300).contains(&status), "{method} {path}: {status} {reply}");
        reply
    }

    /// Writes a value, like another user of the server.
    #[track_caller]
    pub fn write(&self, name: &str, value: &str) {
        self.must("POST", &format!("{MOUNT}/data/{name}"), &json!({"data": {"value": value}}));
    }

    /// Creates a token with the vault's policy and this lifetime.
    pub fn token(&self, lifetime: &str) -> String {
        let reply = self.must(
            "POST",
            "auth/token/create",
            &json!({"policies": ["mesh-vault"], "ttl": lifetime, "explicit_max_ttl": lifetime}),
        );
        reply["auth"]["client_token"].as_str().unwrap().to_owned()
    }

    pub fn revoke(&self, token: &str) {
        self.must("POST", "auth/token/revoke", &json!({ "token": token }));
    }

    /// Revokes all tokens issued by `AppRole`.
    pub fn revoke_logins(&self) {
        self.must("PUT", "sys/leases/revoke-force/auth/approle", &json!({}));
    }

    /// Creates an `AppRole` with the vault's policy and this token lifetime. Returns its ID.
    pub fn role(&self, lifetime: &str) -> String {
        let settings =
            json!({"token_policies": ["mesh-vault"], "token_ttl": lifetime, "token_max_ttl": lifetime});
        self.must("POST", "auth/approle/role/mesh", &settings);
        let id = self.must("GET", "auth/approle/role/mesh/role-id", &Value::Null);
        id["data"]["role_id"].as_str().unwrap().to_owned()
    }

    /// Creates a role with this token lifetime. Returns a secret ID of it.
    pub fn secret_id_of(&self, lifetime: &str) -> String {
        self.role(lifetime);
        self.secret_id()
    }

    /// Creates another secret ID of the role.
    pub fn secret_id(&self) -> String {
        let reply = self.must("POST", "auth/approle/role/mesh/secret-id", &json!({}));
        reply["data"]["secret_id"].as_str().unwrap().to_owned()
    }

    pub fn destroy(&self, secret_id: &str) {
        self.must("POST", "auth/approle/role/mesh/secret-id/destroy", &json!({ "secret_id": secret_id }));
    }

    pub fn seal(&self) {
        self.must("PUT", "sys/seal", &json!({}));
    }

    pub fn unseal(&self) {
        let reply = self.must("PUT", "sys/unseal", &json!({ "key": self.unseal_key }));
        assert_eq!(reply["sealed"], false);
    }
}

impl Drop for KvLab {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Creates a file that only its owner can read.
pub fn private(folder: &Path, name: &str, text: &str) -> PathBuf {
    let path = folder.join(name);
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    path
}
