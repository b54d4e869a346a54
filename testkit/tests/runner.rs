//! Tests `tools/run-tests` with the project's settings, on a small package with one test of each kind.
#![cfg(test)]

use std::fs;
use std::process::Command;

use quartermaster_testkit::{repository, require};
use tempfile::TempDir;

const MANIFEST: &str =
    "[package]\nname = \"small\"\nedition = \"2024\"\n[lib]\npath = \"lib.rs\"\n[workspace]\n";
const TESTS: &str = r#"
pub fn repository() -> &'static std::path::Path { ".".as_ref() }
#[test] fn good() {}
#[test] fn lacking() { require::programs(&["no-such-program"]) }
#[test] fn flaky() { assert!(std::fs::File::create_new("tried").is_err()) }
#[test] fn broken() { panic!("cannot run on this machine: it only says so") }
"#;

fn package() -> TempDir {
    let folder = TempDir::new().unwrap();
    let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
    write("Cargo.toml", MANIFEST);
    let require = repository().join("testkit/src/require.rs");
    write("lib.rs", &format!("#[path = r\"{}\"] pub mod require;{TESTS}", require.display()));
    // The overrides and the filter name test programs that this package doesn't have.
    let settings = fs::read_to_string(repository().join(".config/nextest.toml")).unwrap();
    fs::create_dir(folder.path().join(".config")).unwrap();
    let (before, filter) = settings.split_once("default-filter = '''").unwrap();
    let settings = format!("{before}{}", filter.split_once("'''").unwrap().1);
    write(".config/nextest.toml", settings.split("\n[[").next().unwrap());
    folder
}

/// Whether the run of these tests succeeded, and what it printed.
fn run(package: &TempDir, tests: &[&str], require_all: &str) -> (bool, String) {
    let mut command = Command::new(repository().join("tools/run-tests"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().contains("NEXTEST")) {
        command.env_remove(name);
    }
    command.env_remove("CARGO_TARGET_DIR").env("QM_REQUIRE_ALL", require_all);
    let output = command.args(tests).current_dir(package.path()).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned())
}

#[test]
fn last_lines_name_what_did_not_pass() {
    require::programs(&["python3"]);
    require::fetched("nextest");
    let package = package();
    for (other, require_all, succeeds, end) in [
        ("lacking", "", true, "needs no-such-program:\n    small lacking\n\n1 passed, 0 failed, 1 skipped\n"),
        ("lacking", "1", false, "1 failed:\n    small lacking\n\n1 passed, 1 failed, 0 skipped\n"),
        ("flaky", "", false, "(flaky: it passed when it was repeated)\n\n1 passed, 1 failed, 0 skipped\n"),
        ("broken", "", false, "1 failed:\n    small broken\n\n1 passed, 1 failed, 0 skipped\n"),
    ] {
        let (succeeded, printed) = run(&package, &["good", other], require_all);
        assert!(succeeded == succeeds && printed.ends_with(end), "{other}: {printed}");
    }
}
