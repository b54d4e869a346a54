//! Runs HashiCorp Vault's server (`mesh/tests/node/kv-lab`) if `QM_KV_LAB=1` is set: its Go modules are large, and the first build
//! takes minutes.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    sync::OnceLock,
    time::{Duration, Instant},
};

use crate::require;
use serde_json::{Value, json};

/// The mount of the key-value engine.
pub const MOUNT: &str = "secret";
/// The policy from docs/vault.md.
const POLICY: &str = r#"path "secret/*" { capabilities = ["create", "read", "update", "delete", "list"] }"#;

/// A running server with a key-value engine (version 2), `AppRole` login and a policy for the vault. It is killed on drop.
pub struct KvLab {
    process: Child,
    /// The server ends when this is closed, even if the test is killed.
    _alive: Option<ChildStdin>,
    /// Its address without TLS.
    pub address: String,
    /// Its address with TLS, if certificates were given.
    pub tls: Option<String>,
    root: String,
    unseal: String,
}

impl KvLab {
    /// Starts a server.
    pub fn start(certificate: &[PathBuf]) -> Self {
        let program = program();
        let mut process = Command::new(program)
            .args(certificate)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap();
        let text = |name: &str| ready[name].as_str().map(str::to_owned);
        let lab = Self {
            _alive: process.stdin.take(),
            process,
            address: text("address").unwrap(),
            tls: text("tls"),
            root: text("token").unwrap(),
            unseal: text("unseal").unwrap(),
        };
        lab.must("POST", &format!("sys/mounts/{MOUNT}"), &json!({"type": "kv", "options": {"version": "2"}}));
        lab.prepared()
    }

    /// Starts the released program as `vault server -dev`, which has the engine already. It can't be unsealed.
    pub fn released() -> Self {
        let host = format!("127.0.0.1:{}", crate::broker::free_port());
        let mut vault = Command::new(require::fetched("vault"));
        vault.args([
            "server",
            "-dev",
            "-dev-no-store-token",
            "-dev-root-token-id=root",
            "-dev-listen-address",
            &host,
        ]);
        let mut process = vault.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.starts_with("Root Token:")), "vault does not start");
        std::thread::spawn(move || lines.count());
        let (address, root) = (format!("http://{host}"), "root".to_owned());
        Self { process, _alive: None, address, tls: None, root, unseal: String::new() }.prepared()
    }

    fn prepared(self) -> Self {
        let lab = self;
        lab.must("POST", "sys/auth/approle", &json!({"type": "approle"}));
        lab.must("PUT", "sys/policies/acl/mesh-vault", &json!({ "policy": POLICY }));
        let end = Instant::now() + Duration::from_secs(20);
        // A new engine needs a moment to become ready.
        while lab.ask("GET", &format!("{MOUNT}/data/none"), &Value::Null).0 != 404 {
            assert!(Instant::now() < end, "the key-value engine does not come up");
            std::thread::sleep(Duration::from_millis(20));
        }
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
            self.root,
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
        let (status, said) = self.ask(method, path, body);
        assert!((200..300).contains(&status), "{method} {path}: {status} {said}");
        said
    }

    /// Writes a value, like another user of the server.
    #[track_caller]
    pub fn write(&self, name: &str, value: &str) {
        self.must("POST", &format!("{MOUNT}/data/{name}"), &json!({"data": {"value": value}}));
    }

    /// Creates a token with the vault's policy and this lifetime.
    pub fn token(&self, life: &str) -> String {
        let made = self.must(
            "POST",
            "auth/token/create",
            &json!({"policies": ["mesh-vault"], "ttl": life, "explicit_max_ttl": life}),
        );
        made["auth"]["client_token"].as_str().unwrap().to_owned()
    }

    /// Revokes a token.
    pub fn revoke(&self, token: &str) {
        self.must("POST", "auth/token/revoke", &json!({ "token": token }));
    }

    /// Revokes all tokens issued by `AppRole`.
    pub fn revoke_logins(&self) {
        self.must("PUT", "sys/leases/revoke-force/auth/approle", &json!({}));
    }

    /// Creates an `AppRole` with the vault's policy and this token lifetime. Returns its ID.
    pub fn role(&self, life: &str) -> String {
        let more = json!({"token_policies": ["mesh-vault"], "token_ttl": life, "token_max_ttl": life});
        self.must("POST", "auth/approle/role/mesh", &more);
        let id = self.must("GET", "auth/approle/role/mesh/role-id", &Value::Null);
        id["data"]["role_id"].as_str().unwrap().to_owned()
    }

    /// Creates a role with this token lifetime. Returns a secret ID of it.
    pub fn secret_id_of(&self, life: &str) -> String {
        self.role(life);
        self.secret_id()
    }

    /// Creates another secret ID of the role.
    pub fn secret_id(&self) -> String {
        let made = self.must("POST", "auth/approle/role/mesh/secret-id", &json!({}));
        made["data"]["secret_id"].as_str().unwrap().to_owned()
    }

    /// Revokes a secret ID.
    pub fn destroy(&self, secret_id: &str) {
        self.must("POST", "auth/approle/role/mesh/secret-id/destroy", &json!({ "secret_id": secret_id }));
    }

    pub fn seal(&self) {
        self.must("PUT", "sys/seal", &json!({}));
    }

    pub fn unseal(&self) {
        let said = self.must("PUT", "sys/unseal", &json!({ "key": self.unseal }));
        assert_eq!(said["sealed"], false);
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

fn program() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        if std::env::var("QM_KV_LAB").as_deref() != Ok("1") {
            require::skip("needs QM_KV_LAB=1, which builds HashiCorp Vault with Go");
        }
        let source = crate::repository().join("mesh/tests/node/kv-lab");
        let folder = crate::repository().join("target/tmp/kv-lab");
        fs::create_dir_all(&folder).unwrap();
        let fresh = folder.join(format!("kv-lab.{}", std::process::id()));
        let built = Command::new("go")
            .args(["build", "-buildvcs=false", "-o"])
            .args([fresh.as_os_str(), ".".as_ref()])
            .current_dir(source)
            .status();
        assert!(built.is_ok_and(|status| status.success()), "mesh/tests/node/kv-lab does not build");
        let program = folder.join("kv-lab");
        fs::rename(&fresh, &program).unwrap();
        program
    })
}
