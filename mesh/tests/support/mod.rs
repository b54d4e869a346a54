//! A real broker with a user for each account of the mesh. Its configuration is the output of `accounts`, so
//! the permissions are exactly the same.
#![allow(dead_code, reason = "several test programs share this and each uses a part of it")]

pub mod child;
pub mod engine;
pub mod kv;
pub mod vault_site;
pub mod web;

use std::{fs, path::Path};

use nkeys::KeyPair;
use quartermaster_mesh::broker::{BrokerConnection, ConnectionSettings};
use quartermaster_mesh::operator::{User, configuration};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_test_support::broker::{Broker, BrokerOptions};
pub use quartermaster_test_support::kv_lab;
use tempfile::TempDir;

/// A running broker. It is stopped on drop.
pub struct MeshBroker {
    broker: Broker,
    /// Has the credentials of the accounts.
    dir: TempDir,
}

impl MeshBroker {
    /// Starts a broker with these accounts.
    pub fn start(accounts: &[Account]) -> Self {
        let dir = TempDir::new().unwrap();
        let mut users = Vec::new();
        for account in accounts {
            let pair = KeyPair::new_user();
            fs::write(dir.path().join(account.name()), pair.seed().unwrap()).unwrap();
            users.push(User { account: account.clone(), key: pair.public_key().parse().unwrap() });
        }
        Self { broker: BrokerOptions::new().jetstream().extra(&configuration(&users)).start(), dir }
    }

    /// Starts a broker on an existing store. `users` is the part of its configuration that defines them.
    pub fn with_store(store: &Path, users: &str) -> Self {
        Self { broker: BrokerOptions::new().store(store).extra(users).start(), dir: TempDir::new().unwrap() }
    }

    pub fn address(&self) -> String {
        self.broker.address()
    }

    /// Connection settings of this account.
    pub fn settings(&self, account: &Account) -> ConnectionSettings {
        ConnectionSettings {
            servers: self.address(),
            account: account.clone(),
            credentials: Some(self.dir.path().join(account.name())),
        }
    }

    /// Connects with this account.
    pub async fn connect(&self, account: &Account) -> BrokerConnection {
        BrokerConnection::connect(self.settings(account)).await.unwrap()
    }
}
