//! Runs helpers and other programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quartermaster_actors::control::RunState;
use quartermaster_actors::helper::{
    HelperError, HelperHandle, HelperParts, HelperRun, HelperSettings, Orphans, RunHelper,
};
use quartermaster_actors::metrics::Recorder;
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;

pub const IDENTITY: &str = "web1.example.net";

pub fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Input of a helper, recorded from a real Choria Provisioner.
pub fn recorded(network: &str) -> Vec<u8> {
    fs::read(repository().join("crates/proto/tests/vectors").join(format!("{network}.helper-input.json")))
        .unwrap()
}

/// Runs a sample with the provisioner's helper runner. Returns the result and its messages.
pub async fn run_sample(
    program: &Path,
    arguments: &[&str],
    input: Vec<u8>,
) -> Result<HelperRun, HelperError> {
    let arguments = arguments.iter().map(ToString::to_string).collect();
    let mut settings = HelperSettings::new(program.to_str().unwrap(), arguments);
    // Interpreters start slowly on a busy machine.
    settings.timeout = std::time::Duration::from_mins(1);
    let (_state, run_state) = watch::channel(RunState::working());
    let parts = HelperParts::new(settings, run_state, Recorder::new("test").unwrap(), Orphans::unadopted());
    HelperHandle::start_alone(parts)
        .run(RunHelper { identity: Identity::parse(IDENTITY).unwrap(), input })
        .await
        .map_err(|failed| failed.error)
}

/// Runs a command that must succeed. Returns its stdout.
#[track_caller]
pub fn must(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
