//! The programs' metrics, statuses and lists, which are searched for secrets.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use nkeys::{KeyPair, KeyPairType};
use serde_json::Value;

use super::connection::SEED;
use super::{Program, Site};

/// Time limit for programs that may be stopped with SIGSTOP.
const LIMIT: Duration = Duration::from_secs(5);

impl Program {
    /// Its metrics; `None` if it has ended or never served any.
    pub fn numbers(&self) -> Option<String> {
        let log = self.log();
        let told = log.lines().rev().find(|line| line.contains("serving metrics"))?;
        let told: Value = serde_json::from_str(told).ok()?;
        let address = told.get("address").or_else(|| told["fields"].get("address"))?.as_str()?.to_owned();
        let mut page = TcpStream::connect(address).ok()?;
        page.set_read_timeout(Some(LIMIT)).unwrap();
        page.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
        let mut text = String::new();
        page.read_to_string(&mut text).ok()?;
        text.starts_with("HTTP/1.0 200").then_some(text)
    }
}

impl Site {
    /// Runs a `quartermaster-mesh` command in the site's directory.
    pub fn verb(&self, verb: &[&str], more: &[&str]) -> Output {
        let mut command = Command::new(quartermaster_emulator::program("quartermaster-mesh").unwrap());
        command.args(verb).args(more).env_remove("QM_MESH_SERVER").current_dir(self.dir()).output().unwrap()
    }

    /// Runs an operator's command, with the controller's key and access to all accounts.
    pub fn mesh(&self, verb: &[&str]) -> Output {
        let folder = self.at("mesh");
        if !folder.exists() {
            fs::create_dir_all(folder.join("accounts")).unwrap();
            let seed = KeyPair::new_from_raw(KeyPairType::User, SEED).unwrap().seed().unwrap();
            fs::write(folder.join("controller.nk"), seed).unwrap();
            for account in self.accounts() {
                let name = account.name();
                symlink(self.broker.credentials(account), folder.join("accounts").join(name)).unwrap();
            }
        }
        self.verb(verb, &["--site", "mesh", "--server", &self.broker.address()])
    }

    /// Runs `node status --json` for a machine.
    pub fn node_status(&self, state: &Path) -> Output {
        self.verb(&["node", "status", "--json", "--state-dir"], &[state.to_str().unwrap()])
    }

    /// The current outputs of all running programs, with a description of each.
    pub fn told(&self) -> BTreeMap<String, Vec<u8>> {
        let mut told = BTreeMap::new();
        for program in self.programs() {
            if let Some(page) = program.numbers() {
                told.insert(format!("the numbers of process {}", program.pid()), page.into_bytes());
            }
        }
        let mut add = |what: String, output: Output| {
            told.insert(what, [output.stdout, output.stderr].concat());
        };
        for machine in &self.machines {
            if machine.client.is_some() {
                add(format!("the status of {}", machine.name), self.node_status(&machine.state()));
            }
            let state = machine.dir().join("engine");
            let state = state.to_str().unwrap();
            add(
                format!("the status of the engine of {}", machine.name),
                self.verb(&["engine", "status", "--json", "--state-dir"], &[state]),
            );
        }
        add(
            "the list of the vault".to_owned(),
            self.verb(&["vault", "list", "--json"], &["--socket", "vault.sock"]),
        );
        add("what the mesh shows".to_owned(), self.mesh(&["show", "--json"]));
        told
    }
}
