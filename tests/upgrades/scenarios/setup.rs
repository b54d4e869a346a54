//! Sets up a `StepsFolder` with an HCL scenario and the simulated provider.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use quartermaster_testkit::files::write_program;
use quartermaster_testkit::process::Ran;
use quartermaster_testkit::require;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::steps_folder::StepsFolder;

/// Only limits failing tests.
const LIMIT: Duration = Duration::from_secs(50);

/// The first four lines of a scenario. On a loaded machine, Python can need longer to start than the default timeouts allow.
const HEAD: &str = r#"scenario "demo" {
  required_providers {
    things = { source = "exec:./bin/things", timeouts = { schema = "45s", describe = "45s", configure = "45s" } }
  }
"#;

impl StepsFolder {
    /// A folder whose `steps.hcl` has these blocks, from line 5.
    pub fn with_scenario(body: &str) -> Self {
        require::programs(&["python3"]);
        let folder = Self::empty();
        fs::create_dir(folder.path("bin")).unwrap();
        write_program(
            folder.path("bin/things"),
            concat!("#!/usr/bin/env python3\n", include_str!("../../provider/steps/fake.py")),
        );
        folder.scenario(body);
        folder
    }

    pub fn scenario(&self, body: &str) {
        self.write("steps.hcl", &format!("{HEAD}{body}\n}}\n"));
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

    pub fn undo(&self, more: &[&str]) -> Ran {
        Ran::of(self.command(&["undo"]).arg(self.record()).args(more))
    }
}

/// The JSON lines of standard output, without the durations.
pub fn events(ran: &Ran) -> Vec<Value> {
    let mut events: Vec<Value> = ran.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for event in events.iter_mut().filter(|event| event["event"] == "ok" || event["event"] == "undone") {
        assert!(event.as_object_mut().unwrap().remove("ms").unwrap().is_u64());
    }
    events
}
