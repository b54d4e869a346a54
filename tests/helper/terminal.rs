//! Tests helpers that are started from a terminal. Providers and the commands of steps are started in the same way.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::terminal::on_terminal;
use quartermaster_test_support::wait::eventually_blocking;

use super::folder::HelperFolder;
use super::support::IDENTITY;

fn shown(site: &HelperFolder) -> String {
    on_terminal(&site.test_command(&["--identity", IDENTITY]), 500)
}

#[test]
fn question_on_the_terminal_fails_at_once() {
    let site = HelperFolder::script("read -r passphrase </dev/tty || exit 7", "helper_timeout: 1m");

    let shown = shown(&site);
    assert!(shown.contains("No such device or address") && shown.contains("status 7"), "{shown}");
}

#[test]
fn helper_that_cannot_start_in_the_service_fails_here_too() {
    let site = HelperFolder::script("", "");

    for (script, error) in [("#!/absent\n", "`/absent` does not exist"), ("echo '{}'\n", "Exec format error")]
    {
        write_program(site.path("my helper"), script);
        let shown = shown(&site);
        assert!(shown.contains(error), "{shown}");
    }
}

#[test]
fn ctrl_c_ends_the_helper() {
    let site = HelperFolder::script(r#"echo $$ >"${0%/*}/pid"; exec sleep 600"#, "helper_timeout: 10m");
    let program = env!("CARGO_BIN_EXE_quartermaster");
    let mut terminal = Command::new("script")
        .args([
            "-qc",
            &format!("exec '{program}' helper test --config c.yaml --identity {IDENTITY}"),
            "/dev/null",
        ])
        .env("SHELL", "/bin/sh")
        .current_dir(site.dir.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let pid = || fs::read_to_string(site.path("pid")).unwrap_or_default();
    eventually_blocking("the helper runs", || pid().ends_with('\n'));

    terminal.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();

    // A zombie has no command line.
    let is_gone = || fs::read(format!("/proc/{}/cmdline", pid().trim())).unwrap_or_default().is_empty();
    eventually_blocking("the helper has ended", is_gone);
    terminal.wait().unwrap();
}
