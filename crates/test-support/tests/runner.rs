//! Tests the scripts behind `make test`. `tools/run-tests` gets a small package with one test of each kind.
#![cfg(test)]

use std::fs;
use std::process::Command;

use quartermaster_test_support::{repository, require};
use tempfile::TempDir;

const MANIFEST: &str =
    "[package]\nname = \"small\"\nedition = \"2024\"\n[lib]\npath = \"lib.rs\"\n[workspace]\n";
const TESTS: &str = r#"
pub fn repository() -> &'static std::path::Path { ".".as_ref() }
#[test] fn good() {}
#[test] fn marked_slow() {}
#[test] fn slow_peer_is_not_marked() {}
mod slow { #[test] fn marked() {} }
#[test] fn threads() { std::fs::write("threads", std::env::var("NEXTEST_TEST_THREADS").unwrap()).unwrap() }
#[test] fn lacking() { require::programs(&["no-such-program"]) }
#[test] fn flaky() { assert!(std::fs::File::create_new("tried").is_err()) }
#[test] fn broken() { panic!("cannot run on this machine: it only says so") }
"#;
const ON_ONE_CORE: &str = "import os, sys; os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); os.execv(sys.argv[1], sys.argv[1:])";

fn package() -> TempDir {
    let folder = TempDir::new().unwrap();
    let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
    write("Cargo.toml", MANIFEST);
    let require = repository().join("crates/test-support/src/require.rs");
    write("lib.rs", &format!("#[path = r\"{}\"] pub mod require;{TESTS}", require.display()));
    // The overrides name test programs that this package doesn't have.
    let settings = fs::read_to_string(repository().join(".config/nextest.toml")).unwrap();
    fs::create_dir(folder.path().join(".config")).unwrap();
    let defaults = settings.split("\n[[").next().unwrap();
    write(".config/nextest.toml", &format!("{defaults}\n[profile.long]\n"));
    folder
}

/// Whether the run of these tests succeeded, and what it printed.
fn run(package: &TempDir, tests: &[&str], require_all: &str) -> (bool, String) {
    let mut command = Command::new("python3");
    command.args(["-c", ON_ONE_CORE]).arg(repository().join("tools/run-tests"));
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

#[test]
fn last_lines_repeat_the_panic() {
    require::programs(&["python3"]);
    require::fetched("nextest");
    let package = package();

    for (test, cause) in [("broken", "it only says so"), ("flaky", "is_err()")] {
        let (_, printed) = run(&package, &[test], "");
        assert!(printed.contains(&format!("small {test} panicked at lib.rs:")), "{printed}");
        assert!(printed.contains(&format!("{cause}\n\n1 failed:")), "{printed}");
    }
}

#[test]
fn report_lists_the_thirty_slowest_tests() {
    require::programs(&["python3"]);
    require::fetched("nextest");
    let package = package();
    let quick: Vec<_> = (0..30).map(|number| format!("#[test] fn quick_{number}() {{}}")).collect();
    let waiting = "#[test] fn waiting() { std::thread::sleep(std::time::Duration::from_secs(3)) }";
    fs::write(package.path().join("lib.rs"), format!("{}{waiting}", quick.concat())).unwrap();

    let (_, printed) = run(&package, &[], "");

    let (_, end) = printed.split_once("\nslowest tests:\n").expect(&printed);
    let (list, last_line) = end.split_once("\n\n").unwrap();
    assert_eq!(last_line, "31 passed, 0 failed, 0 skipped\n");

    let rows = list.lines().map(|line| line.trim().split_once(" s  ").unwrap());
    let rows: Vec<(f64, _)> = rows.map(|(seconds, name)| (seconds.parse().unwrap(), name)).collect();
    assert_eq!(rows.len(), 30, "{list}");
    assert!(rows.is_sorted_by(|first, second| first.0 >= second.0), "{list}");
    assert!(rows.iter().any(|(seconds, name)| *name == "small waiting" && *seconds >= 3.0), "{list}");
}

#[test]
fn long_run_shows_failures_before_its_report() {
    require::programs(&["python3"]);
    require::fetched("nextest");
    let package = package();

    for (profile, is_shown) in [("long", true), ("default", false)] {
        let (_, printed) = run(&package, &["broken", "--profile", profile], "");

        let (progress, _) = printed.split_once("--- small broken ---").unwrap();
        assert_eq!(progress.contains("it only says so"), is_shown, "{printed}");
    }
}

#[test]
fn tests_at_once_follow_the_cores() {
    require::programs(&["python3"]);
    require::fetched("nextest");
    let package = package();

    for (arguments, expected) in [(&["threads"][..], "5"), (&["threads", "--ignore-default-filter"], "7")] {
        let (succeeded, printed) = run(&package, arguments, "");

        assert!(succeeded, "{printed}");
        assert_eq!(fs::read_to_string(package.path().join("threads")).unwrap(), expected);
    }
}

#[test]
fn slow_tests_run_only_on_request() {
    require::programs(&["python3"]);
    require::fetched("nextest");
    let package = package();

    for (arguments, count) in [(&["marked"][..], 1), (&["marked", "--ignore-default-filter"], 3)] {
        let (_, printed) = run(&package, arguments, "");
        assert!(printed.contains(&format!("\n{count} passed, 0 failed")), "{printed}");
    }
}

#[test]
fn missing_programs_are_named_before_the_build() {
    let make = require::success("make", Command::new("sh").args(["-c", "command -v make"]));
    let empty = TempDir::new().unwrap();

    for goal in ["demo", "demo-node", "test"] {
        let mut command = Command::new(&make);
        command.arg(goal).current_dir(repository());
        command.env_clear().env("PATH", empty.path()).env("QM_CACHE_DIR", empty.path());
        let output = command.output().unwrap();

        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        for fix in ["rustup.rs", "install gcc", "Python 3.15"] {
            assert!(errors.contains(fix), "{goal}: {errors}");
        }
    }
}
