//! Runs a simulation in a process of its own, whose random numbers follow from a seed. That process is the
//! current test, started again.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use quartermaster_test_support::repository;
use tempfile::NamedTempFile;

use super::process;

/// The temporary folder of a simulation. Paths are a part of revisions, so its name must never differ.
pub const FOLDER: &str = "/proc/self/cwd";
pub(super) const TRACE_FILE: &str = "trace.log";
const INPUT: &str = "QM_SIMULATED_INPUT";

static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let built = NamedTempFile::new_in(kept_files()).unwrap();
    let source = repository().join("tests/simulation/model/seeded.c");
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-O", "-Wall", "-Wextra", "-o"]).arg(built.path()).arg(source);
    assert!(compile.status().unwrap().success());

    let library = kept_files().join("seeded.so");
    built.persist(&library).unwrap();
    library
});

fn kept_files() -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("simulation");
    fs::create_dir_all(&folder).unwrap();
    folder
}

/// A simulation that has ended.
pub struct Run {
    pub has_passed: bool,
    /// Its standard error, with the events and the failure.
    pub report: String,
    /// The events, the logs of all instances, and a digest of all messages with their times.
    pub trace: String,
}

impl Run {
    /// Starts this test, in which [`input`] then returns `input`.
    pub fn of(test: &str, seed: u64, input: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        // The loader can't take a path with spaces.
        std::os::unix::fs::symlink(&*LIBRARY, folder.path().join("seeded.so")).unwrap();

        let mut command = Command::new("/proc/self/exe");
        command.args([test, "--exact", "--include-ignored", "--nocapture"]).current_dir(&folder);
        command.env("LD_PRELOAD", "./seeded.so").env("QM_SIMULATED_SEED", seed.to_string()).env(INPUT, input);
        let output = command.output().unwrap();

        let report = String::from_utf8_lossy(&output.stderr).into_owned();
        let trace = fs::read_to_string(folder.path().join(TRACE_FILE));
        let trace =
            trace.unwrap_or_else(|_| panic!("{test} has left no trace ({}): {report}", output.status));
        Self { has_passed: output.status.success(), report, trace }
    }

    pub fn keep_trace(&self, name: &str) -> PathBuf {
        let file = kept_files().join(format!("{name}.log"));
        fs::write(&file, &self.trace).unwrap();
        file
    }
}

pub fn current_test() -> String {
    std::thread::current().name().unwrap().to_owned()
}

/// `None` unless this is the process of a simulation.
pub fn input() -> Option<String> {
    env::var(INPUT).ok()
}

/// Makes `scenario` the body of the current test.
pub fn simulate(scenario: impl Future<Output = ()>) {
    if input().is_some() {
        return process::run(scenario);
    }

    let run = Run::of(&current_test(), 0, "");
    assert!(run.has_passed, "{}\nThe trace is in {}", run.report, run.keep_trace(&current_test()).display());
}
