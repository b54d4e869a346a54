//! A real broker with a user for each account of the mesh. Its configuration is the output of `accounts`, so the permissions are
//! exactly the same.
#![allow(dead_code, reason = "several test programs share this and each uses a part of it")]

pub mod child;
pub mod engine;
pub mod kv;
pub mod kv_lab;
mod nats_server;
pub mod vault_site;
pub mod web;

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use nats_server::port_of;
use nkeys::KeyPair;
use quartermaster_mesh::bus::{Bus, BusSettings};
use quartermaster_mesh::operator::{User, configuration};
use quartermaster_mesh::wire::accounts::Account;
use quartermaster_testkit::require;
use tempfile::TempDir;

/// A running broker. It is stopped on drop.
pub struct Broker {
    process: Child,
    dir: TempDir,
    port: u16,
}

impl Broker {
    /// Starts a broker with these accounts.
    pub fn start(accounts: &[Account]) -> Self {
        let server = require::nats_server();
        let dir = TempDir::new().unwrap();
        let mut users = Vec::new();
        for account in accounts {
            let pair = KeyPair::new_user();
            fs::write(dir.path().join(account.name()), pair.seed().unwrap()).unwrap();
            users.push(User { account: account.clone(), key: pair.public_key().parse().unwrap() });
        }
        let users = configuration(&users);
        let store = dir.path().join("store");
        let config = format!("listen: \"127.0.0.1:-1\"\njetstream {{ store_dir: {store:?} }}\n{users}");
        fs::write(dir.path().join("nats.conf"), config).unwrap();
        let (process, port) = run(server, dir.path());
        Self { process, dir, port }
    }

    /// Starts a broker on an existing store. `users` is the part of its configuration that defines them.
    pub fn with_store(store: &Path, users: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let store = store.display();
        let config = format!("listen: \"127.0.0.1:-1\"\njetstream {{ store_dir: \"{store}\" }}\n{users}");
        fs::write(dir.path().join("nats.conf"), config).unwrap();
        let (process, port) = run(require::nats_server(), dir.path());
        Self { process, dir, port }
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Connection settings of this account.
    pub fn settings(&self, account: &Account) -> BusSettings {
        BusSettings {
            servers: self.address(),
            account: account.clone(),
            credentials: Some(self.dir.path().join(account.name())),
        }
    }

    /// Connects with this account.
    pub async fn connect(&self, account: &Account) -> Bus {
        Bus::connect(self.settings(account)).await.unwrap()
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts the process and waits until it listens.
fn run(server: &Path, dir: &Path) -> (Child, u16) {
    let mut process = Command::new(server)
        .arg("-c")
        .arg(dir.join("nats.conf"))
        .arg("--ports_file_dir")
        .arg(dir)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let end = Instant::now() + Duration::from_secs(20);
    while Instant::now() < end {
        if let Some(port) = port_of(server, dir, process.id()) {
            return (process, port);
        }
        // Polling is the only way to find out when the broker listens.
        std::thread::sleep(Duration::from_millis(20));
    }
    let _ = process.kill();
    let _ = process.wait();
    panic!("the broker says no port");
}
