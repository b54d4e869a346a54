//! A folder with a scenario and a simulated provider, and the program to test.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use quartermaster_testkit::require;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// Only limits failing tests.
const LIMIT: Duration = Duration::from_secs(50);

/// The first four lines of a scenario. On a loaded machine, Python can need longer to start than the default timeouts allow.
const HEAD: &str = r#"scenario "demo" {
  required_providers {
    things = { source = "exec:./bin/things", timeouts = { schema = "45s", describe = "45s", configure = "45s" } }
  }
"#;

pub struct Site {
    pub dir: TempDir,
}

impl Site {
    /// A site whose `steps.hcl` has these blocks, from line 5.
    pub fn new(body: &str) -> Self {
        require::programs(&["python3"]);
        let site = Self { dir: TempDir::new().unwrap() };
        fs::create_dir(site.path("bin")).unwrap();
        site.write(
            "bin/things",
            concat!("#!/usr/bin/env python3\n", include_str!("../../provider/steps/fake.py")),
        );
        fs::set_permissions(site.path("bin/things"), fs::Permissions::from_mode(0o755)).unwrap();
        site.scenario(body);
        site
    }

    pub fn scenario(&self, body: &str) {
        self.write("steps.hcl", &format!("{HEAD}{body}\n}}\n"));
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

    /// Runs a command, and sends it a signal as soon as the condition holds.
    pub fn interrupt(&self, arguments: &[&str], signal: Signal, holds: impl Fn() -> bool) -> Ran {
        let child = self.command(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let since = Instant::now();
        while !holds() && since.elapsed() < LIMIT {
            std::thread::sleep(Duration::from_millis(5));
        }
        let held = holds();
        kill_process(Pid::from_child(&child), signal).unwrap();
        let ran = Ran::from(child.wait_with_output().unwrap());
        assert!(held, "{ran:#?}");
        ran
    }

    /// The requests of this kind that the provider received, in order.
    pub fn calls(&self, what: &str) -> Vec<Value> {
        lines(&self.path("bin/calls")).into_iter().filter(|call| call["what"] == what).collect()
    }

    /// The names of the existing things.
    pub fn things(&self) -> Vec<String> {
        let things: serde_json::Map<_, _> =
            serde_json::from_str(&self.read("bin/things.json")).unwrap_or_default();
        let mut names: Vec<String> = things.keys().cloned().collect();
        names.sort();
        names
    }

    pub fn records(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.dir.path()).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|extension| extension == "jsonl")).collect()
    }

    /// The only record.
    pub fn record(&self) -> PathBuf {
        let [record] = self.records().try_into().unwrap();
        record
    }

    pub fn undo(&self, more: &[&str]) -> Ran {
        Ran::of(self.command(&["undo"]).arg(self.record()).args(more))
    }
}

/// The complete lines of a file with JSON lines.
pub fn lines(file: &Path) -> Vec<Value> {
    let content = fs::read_to_string(file).unwrap_or_default();
    let whole = content.rfind('\n').map_or("", |end| &content[..end]);
    whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[derive(Debug)]
pub struct Ran {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl From<Output> for Ran {
    fn from(output: Output) -> Self {
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        Self { code: output.status.code(), out, err }
    }
}

impl Ran {
    pub fn of(command: &mut Command) -> Self {
        command.output().unwrap().into()
    }

    #[track_caller]
    pub fn ended(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:#?}");
        self
    }

    #[track_caller]
    pub fn says(&self, texts: &[&str]) {
        for text in texts {
            assert!(self.out.contains(text) || self.err.contains(text), "{text}: {self:#?}");
        }
    }

    #[track_caller]
    pub fn omits(&self, text: &str) {
        assert!(!self.out.contains(text) && !self.err.contains(text), "{text}: {self:#?}");
    }

    /// The JSON lines of standard output, without the durations.
    pub fn events(&self) -> Vec<Value> {
        let mut events: Vec<Value> =
            self.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        for event in events.iter_mut().filter(|event| event["event"] == "ok" || event["event"] == "undone") {
            assert!(event.as_object_mut().unwrap().remove("ms").unwrap().is_u64());
        }
        events
    }
}
