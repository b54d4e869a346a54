//! The network of the tutorial, and an operator who follows docs/rotation.md.
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_test_support::require;
use serde_json::Value;

use crate::first_server::five_commands;
use crate::support::folder::{Folder, block};
use crate::support::process::Process;
use crate::support::{PATIENCE, eventually_blocking_within};

pub const TOKENS: &str = "";
pub const CERTIFICATES: &str = "--certificates";

/// Connects to the broker with Python's TLS. Arguments: address, CA, and optionally certificate and key.
const HANDSHAKE: &str = r#"
import socket, ssl, sys
host, port = sys.argv[1].split(":")
context = ssl.create_default_context(cafile=sys.argv[2])
plain = socket.create_connection((host, port), 60)
plain.makefile().readline()
if sys.argv[3:]:
    context.load_cert_chain(*sys.argv[3:])
    context.maximum_version = ssl.TLSVersion.TLSv1_2
try:
    context.wrap_socket(plain, server_hostname=host)
    print("accepted")
except ssl.SSLError as error:
    print(error.reason)
"#;

pub struct Network {
    /// By the name of their machine.
    running: BTreeMap<String, Process>,
    pub folder: Folder,
}

impl Network {
    pub const fn in_folder(folder: Folder) -> Self {
        Self { running: BTreeMap::new(), folder }
    }

    /// The files from before any rotation are kept in `old/`.
    pub fn start(kind: &str, servers: &[&str]) -> Self {
        let mut network = Self::in_folder(Folder::new());
        network.folder.run(&format!("{} {kind}", five_commands()[0]));
        network.folder.run("mkdir old; cp -rp offline provisioner client image old");

        network.restart_broker();
        network.restart_instance();
        network.serve(servers);
        network
    }

    pub fn restart(&mut self, name: &str, line: &str) {
        self.switch_off(name);
        self.folder.start(line);
        self.running.insert(name.to_owned(), self.folder.processes.pop().unwrap());
    }

    pub fn restart_broker(&mut self) {
        self.restart("broker", &five_commands()[1]);
    }

    pub fn restart_instance(&mut self) {
        self.restart("instance", &five_commands()[2]);
        self.folder.answer("status", |status| status["outlook"]["has_census"] == true);
    }

    pub fn switch_off(&mut self, name: &str) {
        self.running.remove(name);
    }

    pub fn wait_for_end(&mut self, name: &str) {
        self.running.get_mut(name).unwrap().wait(name, PATIENCE);
    }

    pub fn logs(&self, name: &str, words: &str) {
        eventually_blocking_within(PATIENCE, words, || {
            self.running[name].output().contains(words).then_some(())
        });
    }

    pub fn boot(&mut self, server: &str) {
        self.restart(server, &format!("ssh {server} systemctl restart choria-server"));
    }

    pub fn deliver(&self, server: &str) {
        self.folder.run(&block("rotation", "scp image").replace("web1", server));
    }

    pub fn serve(&mut self, servers: &[&str]) {
        for server in servers {
            self.deliver(server);
            self.boot(server);
        }
        for server in servers {
            self.folder
                .answer(&format!("host {server}.example.net"), |host| host["now"]["state"] == "serving");
        }
    }

    /// Runs the manual's block with this command.
    pub fn rotate(&self, words: &str) -> String {
        self.folder.run(&block("rotation", &format!("rotate {words}")))
    }

    pub fn json(&self, words: &str) -> Value {
        let output = self.folder.attempt(&format!("quartermaster rotate {words} --json"));
        let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(json["ok"], output.status.success());
        json
    }

    /// Continues to this phase, or to the `end`.
    #[track_caller]
    pub fn reaches(&self, phase: &str) {
        let said = self.json("continue --wait=3m");
        assert!(said["ok"] == true && said["phase"].as_str().unwrap_or("end") == phase, "{said:#}");
    }

    /// Continues until exactly these are behind, and fails if the phase ends.
    pub fn is_held_by(&self, expected: &[&str]) {
        eventually_blocking_within(2 * PATIENCE, &format!("only {expected:?} to be behind"), || {
            let said = self.json("continue");
            assert_eq!(said["ok"], false, "{said:#}");

            let behind = said["behind"].as_array().unwrap().iter();
            behind.map(short_name).eq(expected.iter().copied()).then_some(())
        });
    }

    /// Waits until exactly these servers answer Choria's own client.
    pub fn answers(&self, client: &str, servers: &[&str]) {
        self.folder.obey(&format!("{client}/choria req rpcutil ping"), servers);
    }

    fn uses_tokens(&self) -> bool {
        self.folder.file("offline/issuer.seed").exists()
    }

    pub fn claims(&self, file: &str) -> Value {
        let text = self.folder.text(file);
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text.split('.').nth(1).unwrap()).unwrap()).unwrap()
    }

    /// Whether the server's credential comes from the signer in this folder.
    pub fn is_signed_by(&self, server: &str, folder: &str) -> bool {
        let server = format!("servers/{server}.example.net");
        if self.uses_tokens() {
            let issuer = self.claims(&format!("{server}/server.jwt"))["iss"].clone();
            let key = self.claims(&format!("{folder}/signer.jwt"))["public_key"].clone();
            return issuer.as_str().unwrap().ends_with(key.as_str().unwrap());
        }

        require::programs(&["openssl"]);
        let verify = format!("openssl verify -CAfile {folder}/signer.pem {server}/ssl/certificate.pem");
        self.folder.attempt(&verify).status.success()
    }

    /// `accepted`, or OpenSSL's reason.
    pub fn handshake(&self, files: &str) -> String {
        require::programs(&["python3"]);
        self.folder.run(&format!("python3 -c '{HANDSHAKE}' choria.example.net {files}")).trim().to_owned()
    }
}

/// `web1` for that server, and the kind for brokers and instances.
fn short_name(behind: &Value) -> &str {
    let name = behind["name"].as_str().unwrap();
    match behind["kind"].as_str().unwrap() {
        "server" => name.trim_end_matches(".example.net"),
        _ if name == "(unknown)" => name,
        kind => kind,
    }
}
