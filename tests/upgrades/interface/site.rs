//! A temporary folder in which the built programs run.

use std::cell::RefCell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use quartermaster_test_support::files::write_with_mode;
use quartermaster_test_support::require;
use serde_json::Value;
use tempfile::TempDir;

use super::facts::{Facts, read};
use super::network::Port;

/// The longest wait for a condition.
pub const PATIENCE: Duration = Duration::from_mins(1);

/// A provider with the action `a`. It saves its environment in the folder of its file, and fails `provider check`.
const PROVIDER: &str = r#"#!/usr/bin/env python3
import json, os, sys
SCHEMA = {"name": "p", "version": "1", "protocol": "1", "config": {}, "actions": {"a": {"attrs": {}, "outputs": {"type": "any"}}}}
if sys.argv[1:]:
    sys.exit(print(json.dumps(SCHEMA)))
with open(os.path.join(os.path.dirname(os.path.abspath(__file__)), "p.env"), "w") as file:
    file.write("\n".join(os.environ))
for request in map(json.loads, sys.stdin):
    result = {"schema": SCHEMA} if request.get("method") == "describe" else {"outputs": {}}
    print(json.dumps({"id": request.get("id"), "result": result}), flush=True)
"#;

/// The arguments that name the files of [`CommandFolder::prepare`].
pub const FILES: &str = "--config p.yaml --choria-config net/plain/choria.cfg";

fn program(name: &str) -> PathBuf {
    if name == "nats-server" {
        return require::nats_server().to_owned();
    }
    let built = || Path::new(env!("CARGO_BIN_EXE_quartermaster")).parent().unwrap().to_owned();
    let path = std::env::var_os("QM_INTERFACE_PROGRAMS").map_or_else(built, PathBuf::from).join(name);
    assert!(path.is_file(), "{} is missing; run `cargo build --workspace --bins`", path.display());
    path
}

/// Repeats `condition` until it is true. Returns false if the time is up.
pub fn poll(mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + PATIENCE;
    while !condition() {
        if Instant::now() > end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    true
}

/// Command lines are written as in a shell. They may start with `NAME=value`, and `$T` stands for the folder.
pub struct CommandFolder {
    folder: TempDir,
    started: RefCell<Vec<Child>>,
    /// The port of the broker. Until one is started, it refuses connections.
    pub broker: Port,
}

impl CommandFolder {
    pub fn new() -> Self {
        Self::in_folder(tempfile::tempdir().unwrap())
    }

    pub fn in_folder(folder: TempDir) -> Self {
        Self { folder, started: RefCell::default(), broker: Port::reserve() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        read(&self.path(name))
    }

    /// Writes a private file, which is executable if it is a script.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();

        let mode = if text.starts_with("#!") { 0o700 } else { 0o600 };
        write_with_mode(path, self.expand(text), mode);
    }

    fn expand(&self, text: &str) -> String {
        text.replace("$T", self.folder.path().to_str().unwrap())
    }

    pub fn command(&self, line: &str) -> Command {
        let words: Vec<String> =
            shell_words::split(line).unwrap().iter().map(|word| self.expand(word)).collect();
        let variables: Vec<_> = words.iter().map_while(|word| word.split_once('=')).collect();
        let mut command = Command::new(program(&words[variables.len()]));
        command.args(&words[variables.len() + 1..]).current_dir(self.folder.path()).stdin(Stdio::null());
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", self.folder.path());
        command.env("QM_MESH_SITE", self.path("site")).envs([
            ("USER", "tester"),
            ("NO_COLOR", "1"),
            ("COLUMNS", "1000"),
        ]);
        command.envs(variables);
        command
    }

    pub fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    pub fn succeeds(&self, line: &str) -> bool {
        self.run(line).status.success()
    }

    /// The output of a command that must succeed.
    pub fn stdout(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The output of a command with `--json`, whatever its exit code.
    pub fn json(&self, line: &str) -> Value {
        let output = self.run(&format!("{line} --json"));
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{line}: {error}: {output:?}"))
    }

    /// Records the exit code of a command in a situation.
    pub fn exit_code(&self, facts: &mut Facts, situation: &str, line: &str) {
        let status = self.run(line).status;
        facts.note(
            "exit-codes",
            format!("{situation}: {}", status.code().unwrap_or_else(|| panic!("{line}: {status}"))),
        );
    }

    /// Starts a program that runs as long as the site exists.
    pub fn start(&self, line: &str) {
        self.spawn(&mut self.command(line));
    }

    /// Like [`Self::start`], for a command that was changed.
    pub fn spawn(&self, command: &mut Command) {
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        self.started.borrow_mut().push(child);
    }

    /// Kills the program that was started last.
    pub fn kill_last(&self) {
        let mut child = self.started.borrow_mut().pop().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Waits for a condition, and fails with the log of the started programs.
    pub fn wait(&self, what: &str, condition: impl FnMut() -> bool) {
        assert!(poll(condition), "timed out waiting until {what}:\n{}", self.read("log"));
    }

    pub fn start_broker(&self, arguments: &str) {
        self.start(&format!("nats-server {arguments}"));
        self.wait("the broker listens", || self.broker.connect().is_some());
    }

    /// Creates a test network in `net`, the provider `p.py`, and `p.yaml` with a step of that provider and the keys in `more`.
    /// Returns the configuration of the network without these additions.
    pub fn prepare(&self, more: &str) -> String {
        require::programs(&["python3"]);
        self.stdout(&format!("quartermaster-lab emulate --prepare $T/net --server {}", self.broker));
        let plain = self.read("net/plain/provisioner.yaml");
        self.write("p.py", PROVIDER);
        let step = "providers:\n  p: {source: 'exec:p.py'}\nsteps:\n  before:\n    - {name: s, provider: p, action: a}\n";
        self.write("p.yaml", &format!("{plain}{step}{more}"));
        plain
    }
}

impl Drop for CommandFolder {
    fn drop(&mut self) {
        for child in self.started.get_mut().iter_mut().rev() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
