//! A temporary folder in which `quartermaster` applies and undoes steps. `tests/upgrades` uses it too.
//!
//! Each suite adds a constructor that writes its kind of steps. The simulated provider, `fake.py`, lies in
//! `bin` and keeps its files there.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quartermaster_testkit::process::Ran;
use serde_json::Value;
use tempfile::TempDir;

pub struct StepsFolder {
    pub dir: TempDir,
}

impl StepsFolder {
    pub fn empty() -> Self {
        Self { dir: TempDir::new().unwrap() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write(&self, name: &str, content: &str) {
        fs::write(self.path(name), content).unwrap();
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Sets the provider's behaviour.
    pub fn says(&self, name: &str, json: &str) {
        self.write(&format!("bin/{name}.json"), json);
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
        command.args(arguments).current_dir(self.dir.path()).env("HOME", self.dir.path());
        command.env_remove("XDG_CACHE_HOME").env_remove("XDG_STATE_HOME").stdin(Stdio::null());
        command
    }

    pub fn run(&self, arguments: &[&str]) -> Ran {
        Ran::of(&mut self.command(arguments))
    }

    /// All requests that the provider received, in order.
    pub fn calls(&self) -> Vec<Value> {
        lines(&self.path("bin/calls"))
    }

    /// The requests of one kind, such as `execute`.
    pub fn calls_of(&self, what: &str) -> Vec<Value> {
        self.calls().into_iter().filter(|call| call["what"] == what).collect()
    }

    /// The names of the existing things.
    pub fn things(&self) -> Vec<String> {
        let things: Value = serde_json::from_str(&self.read("bin/things.json")).unwrap_or_default();
        let mut names: Vec<String> =
            things.as_object().map(|things| things.keys().cloned().collect()).unwrap_or_default();
        names.sort();
        names
    }

    /// All records, oldest first.
    pub fn records(&self) -> Vec<PathBuf> {
        let mut records: Vec<PathBuf> = fs::read_dir(self.dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "jsonl"))
            .collect();
        records.sort();
        records
    }

    /// The only record.
    pub fn record(&self) -> PathBuf {
        let records = self.records();
        assert_eq!(records.len(), 1, "{records:?}");
        records[0].clone()
    }
}

/// The complete lines of a file with JSON lines.
pub fn lines(file: &Path) -> Vec<Value> {
    let content = fs::read_to_string(file).unwrap_or_default();
    let whole = content.rfind('\n').map_or("", |end| &content[..end]);
    whole.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"))).collect()
}
