//! A real broker with a user for each account of the mesh, with exactly the permissions that `accounts` prints, and one user with
//! full access for the test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use async_nats::{Client, ConnectOptions};
use nkeys::KeyPair;
use quartermaster_mesh::wire::accounts::Account;
use quartermaster_testkit::require;
use rustix::process::Signal;

use super::Program;
use crate::nats_server::port_of;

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
pub struct Broker {
    server: &'static Path,
    dir: PathBuf,
    tester: String,
    port: u16,
    program: Option<Program>,
}

impl Broker {
    /// Starts a broker with these accounts in this directory, and writes a credentials file for each.
    pub fn start(dir: &Path, accounts: &[Account]) -> Self {
        let server = require::nats_server();
        fs::create_dir_all(dir).unwrap();
        let mut broker = Self {
            server,
            dir: dir.to_owned(),
            tester: KeyPair::new_user().seed().unwrap(),
            port: 0,
            program: None,
        };
        for account in accounts {
            broker.renew(account);
        }
        broker.configure(accounts);
        broker.run(None);
        broker
    }

    /// Creates a new key for an account. The broker accepts it after [`Broker::configure`].
    pub fn renew(&self, account: &Account) {
        let seed = KeyPair::new_user().seed().unwrap();
        let file = self.credentials(account);
        let beside = file.with_extension("new");
        fs::write(&beside, seed).unwrap();
        fs::rename(beside, file).unwrap();
    }

    /// Writes the configuration: the output of `quartermaster-mesh accounts` and the test's own user.
    pub fn configure(&self, accounts: &[Account]) {
        let listed: Vec<String> = accounts
            .iter()
            .map(|account| {
                let seed = fs::read_to_string(self.credentials(account)).unwrap();
                format!("{}={}", account.name(), KeyPair::from_seed(&seed).unwrap().public_key())
            })
            .collect();
        let run = Command::new(quartermaster_lab::program("quartermaster-mesh").unwrap())
            .arg("accounts")
            .args(listed)
            .output()
            .unwrap();
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        let printed = String::from_utf8(run.stdout).unwrap();
        let users = printed.strip_suffix(END).expect("the list of users ends as it always did");
        let tester = KeyPair::from_seed(&self.tester).unwrap().public_key();
        let store = self.dir.join("store");
        let config = format!(
            "listen: \"127.0.0.1:$PORT\"\nmax_payload: 8MB\njetstream {{ store_dir: {store:?} }}\n{users}    {{ nkey: {tester} }}\n{END}"
        );
        fs::write(self.dir.join("template.conf"), config).unwrap();
    }

    pub fn credentials(&self, account: &Account) -> PathBuf {
        self.dir.join(account.name())
    }

    /// The address it listens on.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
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
        self.program = None;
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
        self.kill();
        self.run(Some(self.port));
    }

    /// Makes it reload its configuration.
    pub fn reload(&self) {
        let config = fs::read_to_string(self.dir.join("template.conf")).unwrap();
        fs::write(self.dir.join("nats.conf"), config.replace("$PORT", &self.port.to_string())).unwrap();
        self.program.as_ref().unwrap().signal(Signal::HUP);
    }

    /// Stops its process with SIGSTOP, which looks like an unplugged cable, until [`Broker::thaw`].
    pub fn freeze(&self) {
        self.program.as_ref().unwrap().signal(Signal::STOP);
    }

    /// Continues it after [`Broker::freeze`].
    pub fn thaw(&self) {
        self.program.as_ref().unwrap().signal(Signal::CONT);
    }

    /// Starts the process and waits until it listens.
    fn run(&mut self, port: Option<u16>) {
        let config = fs::read_to_string(self.dir.join("template.conf")).unwrap();
        let wanted = port.map_or("-1".to_owned(), |port| port.to_string());
        fs::write(self.dir.join("nats.conf"), config.replace("$PORT", &wanted)).unwrap();
        let mut command = Command::new(self.server);
        command.arg("-c").arg(self.dir.join("nats.conf")).arg("--ports_file_dir").arg(&self.dir);
        let mut program = Program::start(command, &self.dir, "nats");
        let end = Instant::now() + Duration::from_secs(20);
        loop {
            if let Some(port) = port_of(self.server, &self.dir, program.pid()) {
                self.port = port;
                self.program = Some(program);
                return;
            }
            assert!(
                Instant::now() < end && program.is_running(),
                "the broker says no port: {}",
                program.log()
            );
            // Polling is the only way to find out when the broker listens.
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
