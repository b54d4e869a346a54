//! Tests that `quartermaster-lab demo-node` shows all its steps and stops all processes it started, however it ends.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use quartermaster_test_support::files::set_mode;
use quartermaster_test_support::require;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::mentions;

fn started(dir: &Path) -> Child {
    let nats = require::nats_server();
    let mut command = Command::new(quartermaster_emulator::program("quartermaster-lab").unwrap());
    command.args(["demo-node", "--json", "--keep"]).arg(dir.join("kept"));
    command.env("QM_NATS_SERVER", nats).env("TMPDIR", dir);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// A directory that all users may enter, as the demo needs when it runs as root.
fn folder() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    set_mode(dir.path(), 0o755);
    dir
}

#[test]
fn every_file_is_filled_rotated_and_rollback() {
    let dir = folder();
    let child = started(dir.path());
    let output = child.wait_with_output().unwrap();
    let told = String::from_utf8(output.stderr).unwrap();
    let seen: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {told}"));
    assert_eq!((output.status.code(), &seen["ok"]), (Some(0), &Value::Bool(true)), "{told}\n{seen:#}");
    let files: Vec<(&str, &str)> = seen["files"]
        .as_array()
        .unwrap()
        .iter()
        .map(|file| (file["path"].as_str().unwrap(), file["action"].as_str().unwrap()))
        // A client sends only its latest report. That of the database's first write may be replaced by the one about its new
        // consumer. For every other file, the demo waits for the report of its last change.
        .map(|file| if file == ("etc/db/db.conf", "unchanged") { (file.0, "written") } else { file })
        .collect();
    assert_eq!(
        files,
        [
            ("etc/db/consumers.json", "written"),
            ("etc/db/db.conf", "written"),
            ("etc/web/session.key", "written"),
            ("etc/web/site.toml", "written"),
            ("etc/web/web.conf", "written"),
            ("var/web/index.html", "seeded"),
            ("etc/profile.d/mesh.sh", "restored"),
        ]
    );
    assert_eq!(mentions(dir.path()), Vec::<String>::new());
}

#[test]
fn an_interrupt_ends_the_whole_mesh() {
    let dir = folder();
    let mut child = started(dir.path());
    let begin = Instant::now();
    while !dir.path().join("kept/web1/fill.sock").exists() {
        assert!(begin.elapsed() < Duration::from_mins(2), "the machines did not start");
        assert!(child.try_wait().unwrap().is_none(), "it ended by itself");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(!mentions(dir.path()).is_empty(), "the broker runs");
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_eq!(mentions(dir.path()), Vec::<String>::new());
}

#[test]
fn what_an_earlier_run_left_is_not_taken_for_this_one() {
    let dir = folder();
    std::fs::create_dir(dir.path().join("kept")).unwrap();
    std::fs::write(dir.path().join("kept/nats-server_1.ports"), "{}").unwrap();
    let child = started(dir.path());
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("the directory is not empty"));
}
