//! A machine: a directory with a root for its files, an engine and a client.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_mesh_proto::accounts::Account;
use quartermaster_test_support::files::write_program;
use serde_json::Value;

use super::{ANY_PORT, Module, Program, eventually};

pub struct Machine {
    pub name: String,
    dir: PathBuf,
    root: PathBuf,
    servers: String,
    pin: String,
    credentials: PathBuf,
    /// Speed of the client's timers, relative to real time.
    pub pace: u32,
    /// The umask of its programs.
    pub mask: Option<&'static str>,
    /// Shell commands that make mounts only for the engine.
    pub engine_in: Option<String>,
    /// Additional environment variables of the client.
    pub environment: Vec<(String, String)>,
    /// `None` while it isn't running.
    pub engine: Option<Program>,
    /// `None` while it isn't running.
    pub client: Option<Program>,
}

impl Machine {
    /// Creates a machine without starting its programs.
    pub fn new(name: &str, dir: &Path, servers: &str, pin: &str, credentials: &Path, pace: u32) -> Self {
        let root = dir.join("root");
        fs::create_dir_all(&root).unwrap();
        fs::create_dir_all(dir.join("commands")).unwrap();
        Self {
            name: name.to_owned(),
            root: fs::canonicalize(&root).unwrap(),
            dir: fs::canonicalize(dir).unwrap(),
            servers: servers.to_owned(),
            pin: pin.to_owned(),
            credentials: credentials.to_owned(),
            mask: None,
            engine_in: None,
            environment: vec![],
            pace,
            engine: None,
            client: None,
        }
    }

    /// A module for this machine.
    pub fn module(&self, name: &str) -> Module {
        Module::new(&self.name, name, &self.root)
    }

    /// The path of a module's file.
    pub fn path(&self, rest: &str) -> PathBuf {
        self.root.join(rest)
    }

    /// The machine's own directory, with the state of its programs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The root directory of its files.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The client's account.
    pub fn account(&self) -> Account {
        Account::Client { node: self.name.clone() }
    }

    /// The credentials file of an account.
    pub fn credentials(&self, account: &Account) -> PathBuf {
        self.credentials.join(account.name())
    }

    /// The socket between client and engine.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("fill.sock")
    }

    /// The client's state directory.
    pub fn state(&self) -> PathBuf {
        self.dir.join("client")
    }

    fn masked(&self) -> String {
        self.mask.map_or_default(|mask| format!("umask {mask}; "))
    }

    pub async fn start_engine(&mut self) {
        let account = Account::Engine { node: self.name.clone() };
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        let arguments = [
            ("--node", self.name.clone()),
            ("--state-dir", text(&self.dir.join("engine"))),
            ("--socket", text(&self.socket())),
            ("--root", text(&self.root)),
            ("--commands", text(&self.dir.join("commands"))),
            ("--client", rustix::process::geteuid().as_raw().to_string()),
            ("--server", self.servers.clone()),
            ("--creds", text(&self.credentials(&account))),
            ("--pin", self.pin.clone()),
            ("--metrics", ANY_PORT.to_owned()),
        ];
        // The shell replaces itself with the engine, in its own mount namespace if there are mounts for it.
        let before = match &self.engine_in {
            None => self.masked(),
            Some(script) => format!(
                "{}exec unshare -m sh -c '{script} && exec \"$0\" \"$@\"' \"$0\" \"$@\"; ",
                self.masked()
            ),
        };
        let _ = fs::remove_file(self.socket());
        let mut engine = Program::quartermaster_after(&before, "engine", &flat(&arguments), &[], &self.dir);
        let socket = self.socket();
        eventually("the engine is listening", || {
            engine.assert_running();
            socket.exists().then_some(())
        })
        .await;
        self.engine = Some(engine);
    }

    /// The client's command line.
    pub fn client_arguments(&self) -> Vec<String> {
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        let arguments = [
            ("--node", self.name.clone()),
            ("--state-dir", text(&self.state())),
            ("--socket", text(&self.socket())),
            ("--server", self.servers.clone()),
            ("--creds", text(&self.credentials(&self.account()))),
            ("--pin", self.pin.clone()),
            ("--metrics", ANY_PORT.to_owned()),
        ];
        let mut arguments = flat(&arguments);
        arguments.push("--allow-root".to_owned());
        arguments.extend(["--pace".to_owned(), self.pace.to_string()]);
        arguments
    }

    pub fn start_client(&mut self) {
        let arguments = self.client_arguments();
        let client =
            Program::quartermaster_after(&self.masked(), "node", &arguments, &self.environment, &self.dir);
        self.client = Some(client);
    }

    /// Starts the engine and the client.
    pub async fn start(&mut self) {
        self.start_engine().await;
        self.start_client();
    }

    /// Kills the client and starts it again.
    pub fn restart_client(&mut self) {
        self.client = None;
        self.start_client();
    }

    pub fn log(&self) -> String {
        self.client.as_ref().map_or_default(Program::log)
    }

    /// The contents of a file; `None` if it doesn't exist.
    pub fn read(&self, rest: &str) -> Option<String> {
        let content = fs::read(self.path(rest)).ok()?;
        Some(String::from_utf8_lossy(&content).into_owned())
    }

    /// Waits until the file has exactly these contents.
    #[track_caller]
    pub fn holds<'a>(&'a self, rest: &'a str, text: &'a str) -> impl Future<Output = ()> + use<'a> {
        let caller = std::panic::Location::caller();
        async move {
            let what = format!("{caller}: {rest} holds {text:?}");
            eventually(&what, || (self.read(rest).as_deref() == Some(text)).then_some(())).await;
        }
    }

    /// All files below the root, with their contents. Ignores files that disappear meanwhile.
    pub fn files(&self) -> BTreeMap<String, String> {
        let mut found = BTreeMap::new();
        let mut folders = vec![self.root.clone()];
        while let Some(folder) = folders.pop() {
            let Some(entries) = still_there(&folder, fs::read_dir(&folder)) else { continue };
            for entry in entries.flatten() {
                let path = entry.path();
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    folders.push(path);
                } else {
                    let name = path.strip_prefix(&self.root).unwrap().to_str().unwrap().to_owned();
                    let Some(content) = still_there(&path, fs::read(&path)) else { continue };
                    found.insert(name, String::from_utf8_lossy(&content).into_owned());
                }
            }
        }
        found
    }

    /// Creates a command that writes a line each time it runs. Returns its path.
    pub fn teller(&self, name: &str) -> String {
        let path = self.dir.join("commands").join(name);
        let told = self.dir.join("commands").join(format!("{name}.told"));
        let text =
            format!("#!/bin/sh\n[ ! -e {0}.fails ] || exit 3\necho told \"$@\" >> {0}\n", told.display());
        write_program(&path, text);
        path.to_str().unwrap().to_owned()
    }

    /// How often the command has run.
    pub fn told(&self, name: &str) -> usize {
        let told = self.dir.join("commands").join(format!("{name}.told"));
        fs::read_to_string(told).map_or(0, |text| text.lines().count())
    }

    /// Makes the command fail, or succeed again.
    pub fn have_fail(&self, name: &str, fails: bool) {
        let flag = self.dir.join("commands").join(format!("{name}.told.fails"));
        if fails { fs::write(flag, "").unwrap() } else { fs::remove_file(flag).unwrap() }
    }

    /// A short form of a report, with paths relative to the root: `applied a=written`,
    /// `waiting config a no-entry`, `failed …`, `removed`.
    pub fn short(&self, report: &Value) -> String {
        let root = format!("{}/", self.root.display());
        let text = |value: &Value| value.as_str().unwrap_or_default().replace(&root, "");
        let state = text(&report["state"]);
        let list = |name: &str| report[name].as_array().cloned().unwrap_or_default();
        let each: Vec<String> = match state.as_str() {
            "applied" => list("files")
                .iter()
                .map(|file| format!("{}={}", text(&file["path"]), text(&file["action"])))
                .collect(),
            "waiting" => list("waiting")
                .iter()
                .map(|one| format!("{} {} {}", text(&one["kind"]), text(&one["name"]), text(&one["why"])))
                .collect(),
            _ => vec![text(&report["reason"])],
        };
        format!("{state} {}", each.join(", ")).trim_end().to_owned()
    }
}

fn flat(arguments: &[(&str, String)]) -> Vec<String> {
    arguments.iter().flat_map(|(name, value)| [(*name).to_owned(), value.clone()]).collect()
}

/// The result of reading a file, or `None` if the file has disappeared.
pub fn still_there<T>(path: &Path, read: std::io::Result<T>) -> Option<T> {
    match read {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        read => Some(read.unwrap_or_else(|error| panic!("{}: {error}", path.display()))),
    }
}
