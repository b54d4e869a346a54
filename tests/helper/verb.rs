//! Tests `quartermaster helper test` from a helper author's view.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use quartermaster_testkit::require;
use serde_json::Value;
use tempfile::TempDir;

use super::support::{IDENTITY, recorded, repository};

const GOOD: &str = r#"cat >/dev/null; echo '{"configuration":{"plugin.choria.server.provision":"false","x.password":"hunter2"}}'"#;

/// A directory with a helper script and its configuration.
struct Site {
    folder: TempDir,
}

impl Site {
    fn new(script: &str, more: &str) -> Self {
        let folder = TempDir::new().unwrap();
        let helper = folder.path().join("my helper");
        fs::write(&helper, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
        let config =
            format!("helper: \"'{}' --site 'a b'\"\ntoken: t0ken-of-the-site\n{more}", helper.display());
        fs::write(folder.path().join("c.yaml"), config).unwrap();
        Self { folder }
    }

    /// Makes the files readable for other users.
    fn open_to_all(&self) {
        fs::set_permissions(self.folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// A copy of the program that every user can run, wherever it was built.
    fn program_for_all(&self) -> PathBuf {
        let copy = self.folder.path().join("quartermaster");
        fs::copy(env!("CARGO_BIN_EXE_quartermaster"), &copy).unwrap();
        fs::set_permissions(&copy, fs::Permissions::from_mode(0o755)).unwrap();
        copy
    }

    fn test(&self, arguments: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_quartermaster"))
            .args(["helper", "test", "--config"])
            .arg(self.folder.path().join("c.yaml"))
            .args(arguments)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    fn json(&self, arguments: &[&str]) -> (Value, Option<i32>) {
        let output = self.test(&[arguments, &["--json"]].concat());
        (serde_json::from_slice(&output.stdout).unwrap(), output.status.code())
    }
}

fn text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn a_good_helper_is_shown_whole_without_its_secrets() {
    let site = Site::new(
        &format!("echo \"site: $2\" >&2; {GOOD}"),
        "features:\n  jwt: true\njwt_verify_cert: /absent\n",
    );
    let output = site.test(&["--identity", IDENTITY]);
    assert_eq!(output.status.code(), Some(0));
    let shown = text(&output);
    for part in [
        "/my helper' --site 'a b'\n",
        "server    web1.example.net (sample)",
        "exit status 0",
        "standard error\n  site: a b\n",
        "choria_provision#configure",
        "choria_provision#restart",
        "good: the server would be configured",
    ] {
        assert!(shown.contains(part), "{part}\n{shown}");
    }
    assert!(!shown.contains("hunter2") && !shown.contains("t0ken-of-the-site"), "{shown}");
    let shown = text(&site.test(&["--identity", IDENTITY, "--show-secrets"]));
    assert!(shown.contains("hunter2") && shown.contains("\"cht\": \"t0ken-of-the-site\""), "{shown}");
}

#[test]
fn certificate_signed_during_the_test_is_valid() {
    require::programs(&["python3", "openssl"]);
    let ca = TempDir::new().unwrap();
    let helpers = repository().join("examples/helpers");
    assert!(Command::new(helpers.join("make-ca.sh")).arg(ca.path()).status().unwrap().success());
    // The pause puts the start of the certificate's validity into a later second than the start of the command.
    let script = format!(
        "sleep 1.1; exec '{}' --ca '{}' --domain example.net --brokers nats://broker.example.net:4222",
        helpers.join("python/x509.py").display(),
        ca.path().display()
    );
    let site = Site::new(&script, "features: {pki: true}\nhelper_timeout: 1m\n");
    let (report, code) = site.json(&["--identity", IDENTITY]);
    assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");
}

#[test]
fn a_recorded_input_reaches_the_helper_byte_for_byte() {
    let site = Site::new(&format!("tee \"$0.got\" >/dev/null; {GOOD}"), "");
    let file = repository().join("proto/tests/vectors/v1-x509.helper-input.json");
    let (report, code) = site.json(&["--server", file.to_str().unwrap()]);
    assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");
    assert_eq!(fs::read(site.folder.path().join("my helper.got")).unwrap(), recorded("v1-x509"));
    assert_eq!(report["requests"][0]["arguments"]["ssldir"], "/etc/choria/ssl");
}

#[test]
fn the_helper_gets_our_environment_without_our_credentials_unless_the_site_restricts_it() {
    for (config, has_password) in [("", true), ("helper_env: [PATH, HELPER_*]\n", false)] {
        let site = Site::new(&format!("env >&2; {GOOD}"), config);
        let output = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
            .args(["helper", "test", "--identity", IDENTITY, "--config"])
            .arg(site.folder.path().join("c.yaml"))
            .env("HELPER_DB", "db1")
            .env("CA_PASSWORD", "of-the-authority")
            .env("MCOLLECTIVE_NATS_PASSWORD", "of-the-broker")
            .env("NOTIFY_SOCKET", "/run/systemd/notify")
            .output()
            .unwrap();
        let shown = text(&output);
        assert!(shown.contains("HELPER_DB=db1"), "{shown}");
        assert_eq!(shown.contains("of-the-authority"), has_password, "{shown}");
        assert!(!shown.contains("of-the-broker") && !shown.contains("NOTIFY_SOCKET"), "{shown}");
    }
}

/// Arguments of `setpriv` that run a program as `nobody`.
fn as_nobody() -> [&'static str; 4] {
    let switch = ["--reuid=65534", "--regid=65534", "--clear-groups", "--"];
    let mut tried = Command::new("setpriv");
    require::success(
        "another user",
        tried.args(switch).args([env!("CARGO_BIN_EXE_quartermaster"), "--version"]),
    );
    switch
}

#[test]
fn a_helper_of_the_same_user_cannot_read_our_memory() {
    let switch = as_nobody();
    let site = Site::new(
        &format!("cat /proc/$PPID/environ /proc/$PPID/mem >&2; grep core /proc/$PPID/limits >&2; {GOOD}"),
        "",
    );
    site.open_to_all();
    let output = Command::new("setpriv")
        .args(switch)
        .arg(site.program_for_all())
        .args(["helper", "test", "--identity", IDENTITY, "--config"])
        .arg(site.folder.path().join("c.yaml"))
        .env("MCOLLECTIVE_NATS_PASSWORD", "hunter3")
        .output()
        .unwrap();
    let shown = text(&output);
    assert_eq!(output.status.code(), Some(0), "{shown}");
    assert!(
        shown.contains("environ: Permission denied") && shown.contains("mem: Permission denied"),
        "{shown}"
    );
    let limit = shown.lines().find(|line| line.contains("Max core file size")).unwrap();
    assert_eq!(limit.split_whitespace().skip(4).take(2).collect::<Vec<_>>(), ["1", "1"], "{limit}");
    assert!(!shown.contains("hunter3"), "{shown}");
}

#[test]
fn a_helper_may_run_as_another_user() {
    as_nobody();
    let site = Site::new(
        &format!("id >&2; cat \"$(dirname \"$0\")/c.yaml\" >&2; {GOOD}"),
        "helper_user: nobody:nogroup\n",
    );
    site.open_to_all();
    let config = site.folder.path().join("c.yaml");
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600)).unwrap();
    let (report, code) = site.json(&["--identity", IDENTITY]);
    let said = report["stderr"].to_string();
    assert_eq!(code, Some(0), "{report:#}");
    assert!(said.contains("uid=65534(nobody)") && said.contains("groups=65534(nogroup)"), "{said}");
    assert!(said.contains("c.yaml: Permission denied"), "{said}");

    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("nobody:nogroup", "no-such-user")).unwrap();
    let (report, code) = site.json(&["--identity", IDENTITY]);
    let error = report["errors"][0].as_str().unwrap();
    assert!(error.contains("failed to start helper") && error.contains("no-such-user"), "{error}");
    assert_eq!(code, Some(1));
}

#[test]
fn capabilities_of_the_service_switch_users_and_reach_no_helper() {
    let [user, group, groups, end] = as_nobody();
    for (config, name) in [("", "nobody"), ("helper_user: daemon\n", "daemon")] {
        let site =
            Site::new(&format!("id -un >&2; grep -E 'Cap(Eff|Amb)' /proc/self/status >&2; {GOOD}"), config);
        site.open_to_all();
        let output = Command::new("setpriv")
            .args([user, group, groups, "--inh-caps=-all,+setuid,+setgid,+kill"])
            .args(["--ambient-caps=-all,+setuid,+setgid,+kill", end])
            .arg(site.program_for_all())
            .args(["helper", "test", "--json", "--identity", IDENTITY, "--config"])
            .arg(site.folder.path().join("c.yaml"))
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let none = "0000000000000000";
        let expected = [name.to_owned(), format!("CapEff:\t{none}"), format!("CapAmb:\t{none}")];
        assert_eq!(report["stderr"], serde_json::json!(expected), "{report:#}");
    }
}

#[track_caller]
fn check_failure(script: &str, more: &str, expected: &str) {
    let (report, exit) = Site::new(script, more).json(&["--identity", IDENTITY]);
    assert_eq!(exit, Some(1), "{report:#}");
    assert_eq!(report["decision"], "fail");
    assert!(report["errors"][0].as_str().unwrap().contains(expected), "{report:#}");
}

#[test]
fn every_way_of_failing_has_its_sentence() {
    check_failure("exit 0", "", "zero bytes received");
    check_failure(
        "echo no database >&2; exit 7",
        "",
        "exited with status 7; last line on standard error: no database",
    );
    check_failure("kill -9 $$", "", "was killed by signal 9");
    check_failure("sleep 60", "helper_timeout: 200ms\n", "did not finish within 200 ms");
    check_failure("echo hello; echo '{}'", "", "text before the JSON object, at byte 0");
    check_failure(
        "echo '{\"configuration\":{\"a\":4222}}'",
        "",
        "`configuration[\"a\"]` should be a string but is",
    );
    check_failure("echo '{}'", "", "`configuration` is empty");
}

#[test]
fn output_that_is_no_json_is_shown_only_with_the_secrets() {
    let site = Site::new("echo hunter2", "");
    let output = site.test(&["--identity", IDENTITY]);
    assert!(!text(&output).contains("hunter2"), "{}", text(&output));
    assert!(text(&site.test(&["--identity", IDENTITY, "--show-secrets"])).contains("hunter2"));
}

#[test]
fn a_failure_and_wrong_usage_are_told_apart() {
    let site = Site::new("", "");
    let config = site.folder.path().join("c.yaml");
    fs::write(&config, "helper: /absent/helper\n").unwrap();
    let output = site.test(&["--identity", IDENTITY]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    fs::write(&config, "helper: \"'/unbalanced\"\n").unwrap();
    let output = site.test(&["--identity", IDENTITY]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let site = Site::new(GOOD, "");
    assert_eq!(site.test(&["--identity", "a b"]).status.code(), Some(2));
    assert_eq!(site.test(&[]).status.code(), Some(2));
    assert_eq!(site.test(&["--identity", "a", "--server", "b"]).status.code(), Some(2));
    assert_eq!(site.test(&["--server", "/absent"]).status.code(), Some(1));
    assert_eq!(site.test(&["--server", "-"]).status.code(), Some(1), "an empty standard input");
}

#[test]
fn what_the_helper_leaves_behind_is_gone_with_it() {
    let site = Site::new(&format!("(setsid sleep 600 >/dev/null 2>&1 &); {GOOD}"), "");
    let marker = site.folder.path().to_str().unwrap().to_owned();
    let output = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["helper", "test", "--identity", IDENTITY, "--config"])
        .arg(site.folder.path().join("c.yaml"))
        .env("HELPER_MARKER", &marker)
        .output()
        .unwrap();
    assert!(output.status.success());
    let left = || {
        fs::read_dir("/proc").unwrap().flatten().filter(|entry| {
            fs::read(entry.path().join("environ")).is_ok_and(|env| {
                env.split(|byte| *byte == 0)
                    .any(|entry| entry == format!("HELPER_MARKER={marker}").as_bytes())
            })
        })
    };
    quartermaster_testkit::wait::eventually_blocking("the killed process is gone", || left().count() == 0);
}

#[test]
fn characters_that_a_terminal_would_obey_are_escaped() {
    let site = Site::new(r#"cat >/dev/null; printf '%s' '{"defer":true,"msg":"a\u009b2J\u202eb"}'"#, "");
    for arguments in [&["--identity", IDENTITY][..], &["--identity", IDENTITY, "--json"]] {
        let shown = text(&site.test(arguments));
        assert!(shown.contains(r"a\u009b2J\u202eb") && !shown.contains(['\u{9b}', '\u{202e}']), "{shown}");
    }
}
