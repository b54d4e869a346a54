//! Choria's own command line, and the machines on which its servers run.
use std::path::PathBuf;
use std::process::Command;

use quartermaster_test_support::{repository, require};

pub const NEW: &str = "0.30.0";
/// Only for slow tests, so that `make test` builds one version.
pub const OLD: &str = "0.29.4";

/// Builds this version if necessary.
pub fn program(version: &str) -> PathBuf {
    built(&[version])
}

/// For a plain network. `--disable-tls` is not enough: a server looks for its certificate before it reads that.
pub fn without_tls(version: &str) -> PathBuf {
    built(&[version, "without-tls"])
}

fn built(arguments: &[&str]) -> PathBuf {
    require::programs(&["go", "flock"]);
    require::success("Choria", Command::new(repository().join("tools/get-choria")).args(arguments)).into()
}

/// The script that gives a server its own host name and `/etc/choria`.
pub fn on_machine() -> PathBuf {
    let script = repository().join("tests/choria/support/on-machine");
    let folder = tempfile::Builder::new().prefix("trial").tempdir().unwrap();
    require::success("user namespaces", Command::new(&script).arg(folder.path()).arg("true"));
    script
}
