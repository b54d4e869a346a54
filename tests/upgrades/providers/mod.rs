//! Providers that were written for earlier releases: their forms of the protocol are refused, and their lock files pass.

mod forms;
mod locks;

use std::path::{Path, PathBuf};
use std::process::Command;

use quartermaster_test_support::process::Ran;

use crate::steps_folder::StepsFolder;

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/upgrades/providers").join(name)
}

impl StepsFolder {
    /// Writes `steps.yaml`, with these settings for the provider `p`.
    fn steps(&self, settings: &str, steps: &str) {
        let timeouts = "timeouts: {schema: 1m, describe: 1m}";
        let text = format!("{{providers: {{p: {{{timeouts}, {settings}}}}}, steps: {{before: [{steps}]}}}}");
        self.write("steps.yaml", &text);
    }

    #[track_caller]
    fn exits(&self, arguments: &[&str], code: i32) -> String {
        run(self.dir.path(), arguments, code)
    }

    #[track_caller]
    fn apply(&self, code: i32) -> String {
        self.exits(&["steps", "apply", "steps.yaml"], code)
    }

    #[track_caller]
    fn undo_steps(&self) -> String {
        let record = self.records().remove(0);
        self.exits(&["steps", "undo", record.to_str().unwrap()], 0)
    }
}

/// Runs `quartermaster`, checks its exit code and returns all that it printed.
#[track_caller]
fn run(folder: &Path, arguments: &[&str], code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    command.args(arguments).current_dir(folder);
    command.env("XDG_STATE_HOME", folder.join("state")).env("XDG_CACHE_HOME", folder.join("cache"));

    let ran = Ran::of(&mut command);
    assert_eq!(ran.code, Some(code), "{arguments:?}: {ran:#?}");
    ran.out + &ran.err
}
