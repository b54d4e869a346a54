//! Tests `quartermaster helper test` from a helper author's view.

use std::fs;
use std::process::{Command, Output};

use quartermaster_test_support::files::set_mode;
use quartermaster_test_support::require;
use serde_json::Value;
use tempfile::TempDir;

use super::folder::HelperFolder;
use super::support::{IDENTITY, recorded, repository};

const GOOD: &str = r#"cat >/dev/null; echo '{"configuration":{"plugin.choria.server.provision":"false","x.password":"hunter2"}}'"#;

fn text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn report_hides_secrets() {
    let site = HelperFolder::script(
        &format!("echo \"site: $2\" >&2; {GOOD}"),
        "features:\n  jwt: true\njwt_verify_cert: /absent\n",
    );
    let output = site.test(&["--identity", IDENTITY]);
    assert_eq!(output.status.code(), Some(0));
    let shown = text(&output);
    for part in [
        "/my helper' (2 arguments)\n",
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
    let command = site.json(&["--identity", IDENTITY]).0["command"].to_string();
    assert!(command.contains("my helper") && !command.contains("a b"), "{command}");

    let shown = text(&site.test(&["--identity", IDENTITY, "--show-secrets"]));
    assert!(shown.contains("/my helper' --site 'a b'\n"), "{shown}");
    assert!(shown.contains("hunter2") && shown.contains("\"cht\": \"t0ken-of-the-site\""), "{shown}");
}

#[test]
fn freshly_signed_certificate_is_valid() {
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
    let site = HelperFolder::script(&script, "features: {pki: true}\nhelper_timeout: 1m\n");
    let (report, code) = site.json(&["--identity", IDENTITY]);
    assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");
}

#[test]
fn recorded_input_arrives_unchanged() {
    let site = HelperFolder::script(&format!("tee \"$0.got\" >/dev/null; {GOOD}"), "");
    let file = repository().join("crates/proto/tests/vectors/v1-x509.helper-input.json");
    let (report, code) = site.json(&["--real", "--server", file.to_str().unwrap()]);
    assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");
    assert_eq!(fs::read(site.path("my helper.got")).unwrap(), recorded("v1-x509"));
    assert_eq!(report["requests"][0]["arguments"]["ssldir"], "/etc/choria/ssl");
}

#[test]
fn environment_is_inherited_without_credentials() {
    for (config, has_password) in [("", true), ("helper_env: [PATH, HELPER_*]\n", false)] {
        let site = HelperFolder::script(&format!("env >&2; {GOOD}"), config);
        let output = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
            .args(["helper", "test", "--identity", IDENTITY, "--config"])
            .arg(site.path("c.yaml"))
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
fn helper_cannot_read_provisioner_memory() {
    let switch = as_nobody();
    let site = HelperFolder::script(
        &format!("cat /proc/$PPID/environ /proc/$PPID/mem >&2; grep core /proc/$PPID/limits >&2; {GOOD}"),
        "",
    );
    site.open_to_all();
    let output = Command::new("setpriv")
        .args(switch)
        .arg(site.program_for_all())
        .args(["helper", "test", "--identity", IDENTITY, "--config"])
        .arg(site.path("c.yaml"))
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
fn helper_runs_as_configured_user() {
    as_nobody();
    let site = HelperFolder::script(
        &format!("id >&2; cat \"$(dirname \"$0\")/c.yaml\" >&2; {GOOD}"),
        "helper_user: nobody:nogroup\n",
    );
    site.open_to_all();
    let config = site.path("c.yaml");
    set_mode(&config, 0o600);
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
fn capabilities_reach_no_helper() {
    let [user, group, groups, end] = as_nobody();
    for (config, name) in [("", "nobody"), ("helper_user: daemon\n", "daemon")] {
        let site = HelperFolder::script(
            &format!("id -un >&2; grep -E 'Cap(Eff|Amb)' /proc/self/status >&2; {GOOD}"),
            config,
        );
        site.open_to_all();
        let output = Command::new("setpriv")
            .args([user, group, groups, "--inh-caps=-all,+setuid,+setgid,+kill"])
            .args(["--ambient-caps=-all,+setuid,+setgid,+kill", end])
            .arg(site.program_for_all())
            .args(["helper", "test", "--json", "--identity", IDENTITY, "--config"])
            .arg(site.path("c.yaml"))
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
    let (report, exit) = HelperFolder::script(script, more).json(&["--identity", IDENTITY]);
    assert_eq!(exit, Some(1), "{report:#}");
    assert_eq!(report["decision"], "fail");
    assert!(report["errors"][0].as_str().unwrap().contains(expected), "{report:#}");
}

#[test]
fn each_failure_is_explained() {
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
fn invalid_output_needs_show_secrets() {
    let site = HelperFolder::script("echo hunter2", "");
    let output = site.test(&["--identity", IDENTITY]);
    assert!(!text(&output).contains("hunter2"), "{}", text(&output));
    assert!(text(&site.test(&["--identity", IDENTITY, "--show-secrets"])).contains("hunter2"));
}

#[test]
fn exit_codes_distinguish_wrong_usage() {
    let site = HelperFolder::script("", "");
    let config = site.path("c.yaml");
    fs::write(&config, "helper: /absent/helper\n").unwrap();
    let output = site.test(&["--identity", IDENTITY]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    fs::write(&config, "helper: \"'/unbalanced\"\n").unwrap();
    let output = site.test(&["--identity", IDENTITY]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let site = HelperFolder::script(GOOD, "");
    assert_eq!(site.test(&["--identity", "a b"]).status.code(), Some(2));
    assert_eq!(site.test(&[]).status.code(), Some(2));
    assert_eq!(site.test(&["--identity", "a", "--server", "b"]).status.code(), Some(2));
    assert_eq!(site.test(&["--server", "/absent"]).status.code(), Some(1));
    assert_eq!(site.test(&["--server", "-"]).status.code(), Some(1), "an empty standard input");
}

#[test]
fn leftover_processes_are_killed() {
    let site = HelperFolder::script(&format!("(setsid sleep 600 >/dev/null 2>&1 &); {GOOD}"), "");
    let marker = site.dir.path().to_str().unwrap().to_owned();
    let output = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["helper", "test", "--identity", IDENTITY, "--config"])
        .arg(site.path("c.yaml"))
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
    quartermaster_test_support::wait::eventually_blocking("the killed process is gone", || {
        left().count() == 0
    });
}

#[test]
fn control_characters_are_escaped() {
    let site =
        HelperFolder::script(r#"cat >/dev/null; printf '%s' '{"defer":true,"msg":"a\u009b2J\u202eb"}'"#, "");
    for arguments in [&["--identity", IDENTITY][..], &["--identity", IDENTITY, "--json"]] {
        let shown = text(&site.test(arguments));
        assert!(shown.contains(r"a\u009b2J\u202eb") && !shown.contains(['\u{9b}', '\u{202e}']), "{shown}");
    }
}
