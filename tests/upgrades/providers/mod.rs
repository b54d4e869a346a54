//! Providers that were written for earlier releases: their forms of the protocol, their examples and their lock files.

mod examples;
mod forms;
mod locks;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/upgrades/providers").join(name)
}

/// A folder in which commands run.
struct Site(TempDir);

impl Site {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Writes `steps.yaml`, with these settings for the provider `p`.
    fn steps(&self, settings: &str, steps: &str) {
        let timeouts = "timeouts: {schema: 1m, describe: 1m}";
        let text = format!("{{providers: {{p: {{{timeouts}, {settings}}}}}, steps: {{before: [{steps}]}}}}");
        fs::write(self.path("steps.yaml"), text).unwrap();
    }

    #[track_caller]
    fn run(&self, arguments: &[&str], code: i32) -> String {
        run(self.0.path(), arguments, code)
    }

    #[track_caller]
    fn apply(&self, code: i32) -> String {
        self.run(&["steps", "apply", "steps.yaml"], code)
    }

    #[track_caller]
    fn undo(&self) -> String {
        let mut files = fs::read_dir(self.0.path()).unwrap().map(|entry| entry.unwrap().path());
        let record = files.find(|file| file.extension().is_some_and(|end| end == "jsonl")).unwrap();
        self.run(&["steps", "undo", record.to_str().unwrap()], 0)
    }
}

/// Runs `quartermaster`, checks its exit code and returns all that it printed.
#[track_caller]
fn run(folder: &Path, arguments: &[&str], code: i32) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(arguments)
        .current_dir(folder)
        .env("XDG_STATE_HOME", folder.join("state"))
        .env("XDG_CACHE_HOME", folder.join("cache"))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {said}");
    said
}
