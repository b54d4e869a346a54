//! Takes the tutorial's network through the changes of many years, with the commands of the manual.
//!
//! `story.sh` has the sequence, `machines.sh` the machines, and `bin/` stands for their ssh and systemd.

use std::process::{Command, Stdio};

use quartermaster_test_support::require;

use crate::support::choria;

fn live(network: &str) {
    require::root();
    require::programs(&["unshare", "nsenter", "setpriv", "ip", "jq", "ssh-keygen", "useradd"]);
    let mut logs = tempfile::tempdir().unwrap();

    let status = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/choria/decade/story.sh"))
        .args([network, env!("CARGO_BIN_EXE_quartermaster")])
        .args([&choria::program(choria::NEW), logs.path()])
        .stdin(Stdio::null())
        .status()
        .unwrap();

    logs.disable_cleanup(!status.success());
    assert!(status.success(), "the logs are in {}", logs.path().display());
}

#[test]
#[ignore = "long"]
fn with_tokens() {
    live("tokens");
}

#[test]
#[ignore = "long"]
fn with_certificates() {
    live("certificates");
}
