//! A real broker with a user for each account of the mesh, with exactly the permissions that `accounts`
//! prints, and one user with full access for the test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use nkeys::KeyPair;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_test_support::broker::{Broker, BrokerOptions};

/// The end of the list of users in the broker's configuration.
const END: &str = "  ]\n}\n";

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// A running broker. It is stopped on drop.
pub struct MeshBroker {
    broker: Broker,
    /// Has the credentials of the accounts, and the broker's files.
    dir: PathBuf,
    tester: String,
    options: Mutex<BrokerOptions>,
}

/// The output of `quartermaster-mesh accounts` and the test's own user.
fn options(dir: &Path, tester: &str, accounts: &[Account]) -> BrokerOptions {
    let listed = accounts.iter().map(|account| {
        let seed = fs::read_to_string(dir.join(account.name())).unwrap();
        format!("{}={}", account.name(), KeyPair::from_seed(&seed).unwrap().public_key())
    });
    let program = quartermaster_emulator::program("quartermaster-mesh").unwrap();
    let run = Command::new(program).arg("accounts").args(listed).output().unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    let printed = String::from_utf8(run.stdout).unwrap();
    let users = printed.strip_suffix(END).expect("the list of users ends as it always did");
    let tester = KeyPair::from_seed(tester).unwrap().public_key();
    BrokerOptions::new()
        .store(&dir.join("store"))
        .max_payload(8 << 20)
        .extra(&format!("{users}    {{ nkey: {tester} }}\n{END}"))
}

impl MeshBroker {
    /// Starts a broker with these accounts in this directory, and writes a credentials file for each.
    pub fn start(dir: &Path, accounts: &[Account]) -> Self {
        Self::start_binary(quartermaster_test_support::require::nats_server(), dir, accounts)
    }

    pub fn start_binary(program: &Path, dir: &Path, accounts: &[Account]) -> Self {
        fs::create_dir_all(dir).unwrap();
        let seed = || KeyPair::new_user().seed().unwrap();
        for account in accounts {
            fs::write(dir.join(account.name()), seed()).unwrap();
        }
        let tester = seed();
        let options = options(dir, &tester, accounts);
        Self {
            broker: options.clone().start_binary(program),
            dir: dir.to_owned(),
            tester,
            options: Mutex::new(options),
        }
    }

    /// Creates a new key for an account. The broker accepts it after [`Self::configure`].
    pub fn renew(&self, account: &Account) {
        let seed = KeyPair::new_user().seed().unwrap();
        let file = self.credentials(account);
        let beside = file.with_extension("new");
        fs::write(&beside, seed).unwrap();
        fs::rename(beside, file).unwrap();
    }

    /// Sets the accounts for the next start or reload.
    pub fn configure(&self, accounts: &[Account]) {
        *self.options.lock().unwrap() = options(&self.dir, &self.tester, accounts);
    }

    /// Changes a permission for the next start or reload.
    pub fn replace(&self, old: &str, new: &str) {
        self.options.lock().unwrap().replace(old, new);
    }

    pub fn credentials(&self, account: &Account) -> PathBuf {
        self.dir.join(account.name())
    }

    /// The address it listens on.
    pub fn address(&self) -> String {
        self.broker.address()
    }

    /// Connects directly with this account, without the mesh's programs.
    pub async fn connect(&self, account: &Account) -> Client {
        let seed = fs::read_to_string(self.credentials(account)).unwrap();
        ConnectOptions::with_nkey(seed)
            .custom_inbox_prefix(account.inbox_prefix())
            .connect(self.address())
            .await
            .unwrap()
    }

    /// Connects with full access. The connection reconnects automatically.
    pub async fn connect_tester(&self) -> Client {
        ConnectOptions::with_nkey(self.tester.clone())
            .subscription_capacity(1 << 16)
            .reconnect_delay_callback(|_| Duration::from_millis(20))
            .connect(self.address())
            .await
            .unwrap()
    }

    /// Kills it. Its data is kept.
    pub fn kill(&mut self) {
        self.broker.stop();
    }

    /// Backs up its data. It must be stopped.
    pub fn back_up(&self) {
        copy(&self.dir.join("store"), &self.dir.join("backup"));
    }

    /// Restores the backup. It must be stopped.
    pub fn restore(&self) {
        fs::remove_dir_all(self.dir.join("store")).unwrap();
        copy(&self.dir.join("backup"), &self.dir.join("store"));
    }

    /// Starts it again on the same port.
    pub fn start_again(&mut self) {
        self.broker.restart_with(self.options.lock().unwrap().clone());
    }

    /// Makes it reload its configuration.
    pub fn reload(&self) {
        self.broker.reload_with(&self.options.lock().unwrap());
    }

    /// Stops its process with SIGSTOP, which looks like an unplugged cable, until [`Self::thaw`].
    pub fn freeze(&self) {
        self.broker.freeze();
    }

    /// Continues it after [`Self::freeze`].
    pub fn thaw(&self) {
        self.broker.thaw();
    }
}
