//! Runs `manual.py` on a real Kubernetes node, with an image of today's program.
use std::process::{Command, Stdio};

use quartermaster_test_support::manual::assert_shown;
use quartermaster_test_support::{repository, require};

use super::support::choria;

const PROGRAM: &str = env!("CARGO_BIN_EXE_quartermaster");

fn follow_manual(network: &str) {
    require::root();
    require::programs(&["ip", "strip", "findmnt"]);
    require::success(
        "namespaces",
        Command::new("unshare").args(["--net", "--mount", "--pid", "--fork", "true"]),
    );
    require::fetched("kubernetes");
    let choria = choria::program(choria::NEW);

    // It is kept after a failure.
    let folder = tempfile::Builder::new().prefix("kubernetes-").tempdir().unwrap().keep();
    let tool = |name| Command::new(repository().join("tools/kubernetes").join(name));
    let run = |command: &mut Command| {
        let status = command.current_dir(&folder).stdin(Stdio::null()).status().unwrap();
        assert!(status.success(), "{command:?} failed; the logs are in {}", folder.display());
    };

    run(tool("build-images").arg(PROGRAM).arg(&folder));
    let script = repository().join("tests/choria/kubernetes/manual.py");
    run(tool("node").arg(&folder).arg(require::python()).arg(script).args([network, PROGRAM]).arg(choria));

    let status = std::fs::read_to_string(folder.join("status.txt")).unwrap();
    assert_shown("kubernetes", "quartermaster status", &status);
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
#[ignore = "long"]
fn replicas_with_tokens() {
    follow_manual("tokens");
}

#[test]
#[ignore = "long"]
fn replicas_with_certificates() {
    follow_manual("certificates");
}
