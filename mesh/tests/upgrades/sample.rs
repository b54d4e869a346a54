//! A stored mesh in a temporary folder, and its programs.
//!
//! Signed assignments name the folder in which the sample was made, so the engine runs with `--prefix`. Only
//! the paths and the owners in its ledger are changed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use quartermaster_mesh::broker::BrokerConnection;
use quartermaster_mesh::operator::Site;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_test_support::process::KillOnDrop;
use quartermaster_test_support::samples;
use redb::{Database, ReadableTable as _, TableDefinition, TableHandle as _, WriteTransaction};
use rustix::process::{getegid, geteuid};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::MeshBroker;
use crate::support::engine::eventually_blocking;

pub const FIRST: &str = "929d29f";
pub const SECOND: &str = "313d80b9";
pub const THIRD: &str = "0152f7e9";
pub const FOURTH: &str = "4bc09311";
pub const FIFTH: &str = "626db1af";
pub const SIXTH: &str = "83087a68";
pub const SEVENTH: &str = "b3269a25";
pub const RELEASES: [&str; 7] = [FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH];

pub const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
pub const FILES: TableDefinition<'_, &str, &str> = TableDefinition::new("files");
pub const OWED: TableDefinition<'_, (&str, &str), u64> = TableDefinition::new("owed");
const HISTORIES: TableDefinition<'_, &str, &str> = TableDefinition::new("histories");
const CHANGES: TableDefinition<'_, &str, &str> = TableDefinition::new("changes");
const FOLDERS: TableDefinition<'_, &str, ()> = TableDefinition::new("folders");
const TAKEN: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("taken");

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_quartermaster-mesh");
/// Where the samples were made.
const ORIGIN: &str = "/tmp/qm-sample/mesh";

/// Changes the paths in an engine's ledger, and makes this user the owner of the files.
pub fn move_ledger(transaction: &WriteTransaction, moved: impl Fn(&str) -> String) {
    let owner = format!(r#""user":{},"group":{}"#, geteuid().as_raw(), getegid().as_raw());
    // Opening a table would add it to ledgers of earlier formats.
    let tables: Vec<_> = transaction.list_tables().unwrap().map(|table| table.name().to_owned()).collect();
    let exists = |name: &str| tables.iter().any(|table| table == name);

    for table in [FILES, HISTORIES, CHANGES].into_iter().filter(|table| exists(table.name())) {
        let mut table = transaction.open_table(table).unwrap();
        let rows = table.extract_if(.., |_, _| true).unwrap().map(Result::unwrap);
        let rows: Vec<_> = rows.map(|(path, row)| (moved(path.value()), moved(row.value()))).collect();
        for (path, row) in rows {
            table.insert(path.as_str(), row.replace(r#""user":0,"group":0"#, &owner).as_str()).unwrap();
        }
    }

    let mut folders = transaction.open_table(FOLDERS).unwrap();
    let rows = folders.extract_if(.., |_, ()| true).unwrap().map(|row| moved(row.unwrap().0.value()));
    for path in rows.collect::<Vec<_>>() {
        folders.insert(path.as_str(), ()).unwrap();
    }

    let mut owed = transaction.open_table(OWED).unwrap();
    let rows = owed.extract_if(.., |_, _| true).unwrap().map(Result::unwrap);
    let rows = rows.map(|(key, count)| (key.value().0.to_owned(), moved(key.value().1), count.value()));
    for (module, action, count) in rows.collect::<Vec<_>>() {
        owed.insert((module.as_str(), action.as_str()), count).unwrap();
    }

    if exists(TAKEN.name()) {
        let mut taken = transaction.open_table(TAKEN).unwrap();
        let rows = taken.extract_if(.., |_, _| true).unwrap().map(Result::unwrap);
        let rows: Vec<_> = rows.map(|(path, row)| (moved(path.value()), row.value().to_vec())).collect();
        for (path, row) in rows {
            taken.insert(path.as_str(), row.as_slice()).unwrap();
        }
    }
}

pub struct Sample {
    broker: Option<MeshBroker>,
    /// The engine's `--prefix`.
    pub prefix: String,
    _folder: TempDir,
}

impl Sample {
    pub fn unpack(release: &'static str) -> Self {
        let folder = samples::unpack(release, "mesh");
        let prefix = fs::canonicalize(&folder).unwrap().to_str().unwrap().to_owned();
        let moved = PathBuf::from(format!("{prefix}{ORIGIN}"));
        fs::create_dir_all(moved.parent().unwrap()).unwrap();
        fs::rename(folder.path().join("mesh"), moved).unwrap();
        let sample = Self { broker: None, prefix, _folder: folder };
        fs::write(sample.at("commands/fail"), sample.moved(&sample.read("commands/fail"))).unwrap();
        sample.edit("web1/engine/ledger", |transaction| move_ledger(transaction, |text| sample.moved(text)));
        sample
    }

    /// Like [`Self::unpack`], after `init` and a reload of the broker.
    pub fn upgraded(release: &'static str) -> Self {
        let mut sample = Self::unpack(release);
        sample.start_broker();
        sample.operate("init");
        sample.start_broker();
        sample
    }

    /// Puts the prefix in front of the sample's paths in a text.
    pub fn moved(&self, text: &str) -> String {
        text.replace(ORIGIN, &format!("{}{ORIGIN}", self.prefix))
    }

    /// Gives the files in the ledger the commands of the signed plans again. Otherwise the engine takes the
    /// unmoved path in a plan for a correction of the pending action, and can't run that.
    pub fn keep_planned_commands(&self) {
        // In an unfinished change, the actions that are still to run keep their new paths.
        for (table, field) in [(HISTORIES, ""), (CHANGES, r#""planned":{"command":[""#)] {
            let planned = format!("{field}{ORIGIN}/commands/");
            self.edit("web1/engine/ledger", |transaction| {
                if transaction.list_tables().unwrap().all(|listed| listed.name() != table.name()) {
                    return;
                }

                let mut table = transaction.open_table(table).unwrap();
                let rows = table.iter().unwrap().map(Result::unwrap);
                let rows: Vec<_> =
                    rows.map(|(key, row)| (key.value().to_owned(), row.value().to_owned())).collect();
                for (key, row) in rows {
                    table
                        .insert(key.as_str(), row.replace(&self.moved(&planned), &planned).as_str())
                        .unwrap();
                }
            });
        }
    }

    /// Changes one of the sample's databases.
    pub fn edit(&self, database: &str, change: impl FnOnce(&WriteTransaction)) {
        let database = Database::open(self.at(database)).unwrap();
        let transaction = database.begin_write().unwrap();
        change(&transaction);
        transaction.commit().unwrap();
    }

    pub fn format_of(&self, database: &str) -> Option<u64> {
        let mut found = None;
        self.edit(database, |transaction| {
            found = transaction.open_table(META).unwrap().get("format").unwrap().map(|row| row.value());
        });
        found
    }

    pub fn at(&self, path: &str) -> PathBuf {
        Path::new(&self.moved(ORIGIN)).join(path)
    }

    /// The content of a file; empty if it doesn't exist.
    pub fn read(&self, path: &str) -> String {
        fs::read_to_string(self.at(path)).unwrap_or_default()
    }

    pub fn json(&self, path: &str) -> Value {
        serde_json::from_str(&self.read(path)).unwrap()
    }

    /// Starts the broker, or restarts it, with the permissions that are in the operator's folder now.
    pub fn start_broker(&mut self) {
        self.broker = None;
        self.broker = Some(MeshBroker::with_store(&self.at("broker"), &self.read("site/broker.conf")));
    }

    fn server(&self) -> String {
        self.broker.as_ref().unwrap().address()
    }

    pub async fn connect(&self, account: &Account) -> BrokerConnection {
        let login =
            Site::open(&self.at("site")).unwrap().connection_settings(account, &self.server()).unwrap();
        BrokerConnection::connect_once(login).await.unwrap()
    }

    /// A command line that runs in the sample's folder.
    ///
    /// Signals about the size of files are ignored, so that a test can make writes fail.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "trap '' XFSZ; exec \"$@\"", "sh", PROGRAM]);
        command.args(line.split_whitespace());
        command.current_dir(self.at("")).stdin(Stdio::null());
        command
    }

    pub fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub fn output(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// The line of an operator's command.
    pub fn operator(&self, line: &str) -> String {
        format!("{line} --site site --server {}", self.server())
    }

    #[track_caller]
    pub fn operate(&self, line: &str) -> String {
        self.output(&self.operator(line))
    }

    #[track_caller]
    pub fn operate_json(&self, line: &str) -> Value {
        serde_json::from_str(&self.operate(&format!("{line} --json"))).unwrap()
    }

    /// The last report about a module of web1.
    pub fn report(&self, module: &str) -> Value {
        self.operate_json(&format!("report web1 {module}"))[0].clone()
    }

    pub fn start(&self, line: &str) -> KillOnDrop {
        KillOnDrop(self.command(line).stdout(Stdio::null()).spawn().unwrap())
    }

    fn login(&self, account: &str) -> String {
        let pin = self.read("pin");
        format!("--server {} --creds site/accounts/{account} --pin {}", self.server(), pin.trim())
    }

    /// The engine's line without the source of its declarations.
    pub fn local_engine(&self) -> String {
        let (root, commands) = (self.at("web1/root"), self.at("commands"));
        format!(
            "engine --node web1 --root {} --commands {} --client {} --state-dir web1/engine --socket fill.sock",
            root.display(),
            commands.display(),
            geteuid().as_raw()
        )
    }

    pub fn engine(&self) -> String {
        format!("{} --prefix {} {}", self.local_engine(), self.prefix, self.login("engine.web1"))
    }

    pub fn client(&self) -> String {
        let login = self.login("provisioner.web1");
        format!("node --node web1 --allow-root --state-dir web1/client --socket fill.sock {login}")
    }

    pub fn vault(&self) -> String {
        let login = self.login("mesh-vault");
        format!(
            "vault --store vault/store --key-file vault/key --audit vault/audit.jsonl --socket vault.sock {login}"
        )
    }

    /// Starts an engine, and waits until it has replaced the stored status.
    pub fn start_engine(&self, line: &str) -> KillOnDrop {
        let _ = fs::remove_file(self.at("web1/engine/status.json"));
        let engine = self.start(line);
        eventually_blocking("the engine writes its status", || self.at("web1/engine/status.json").exists());
        engine
    }

    pub fn engine_status(&self) -> Value {
        serde_json::from_str(&self.output("engine status --json --state-dir web1/engine")).unwrap()
    }

    /// All files below a folder, by relative path, with their content.
    pub fn files(&self, folder: &str) -> Vec<(String, String)> {
        let (mut found, mut folders) = (Vec::new(), vec![self.at(folder)]);
        while let Some(next) = folders.pop() {
            for path in fs::read_dir(next).into_iter().flatten().flatten().map(|entry| entry.path()) {
                if path.is_dir() {
                    folders.push(path);
                } else if let Ok(content) = fs::read_to_string(&path) {
                    found.push((path.strip_prefix(self.at(folder)).unwrap().display().to_string(), content));
                }
            }
        }
        found.sort();
        found
    }
}
