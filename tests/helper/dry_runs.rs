//! Tests real and dry runs of `helper test`, and what `check` says about dry runs.

use std::fs;

use serde_json::{Value, json};

use super::folder::HelperFolder;
use super::support::{IDENTITY, repository};

const NOTE_INPUT: &str =
    r#"cat >"$0.got"; echo '{"configuration":{"plugin.choria.server.provision":"false"}}'"#;
const ALLOWED: &str = "helper_dry_run: true\n";

fn input(site: &HelperFolder) -> Value {
    serde_json::from_slice(&fs::read(site.path("my helper.got")).unwrap()).unwrap()
}

#[test]
fn report_says_which_run_it_was() {
    let site = HelperFolder::script(NOTE_INPUT, ALLOWED);
    let recorded = repository().join("crates/proto/tests/vectors/v2.helper-input.json");

    for whom in [["--identity", IDENTITY], ["--server", recorded.to_str().unwrap()]] {
        let real = String::from_utf8(site.test(&[&whom[..], &["--real"]].concat()).stdout).unwrap();
        assert!(real.contains("this was a real run"), "{real}");
        let mut expected = input(&site);
        assert_eq!(expected.as_object_mut().unwrap().insert("dry_run".to_owned(), json!(true)), None);

        for option in [&[][..], &["--dry-run"]] {
            let (report, code) = site.json(&[&whom[..], option].concat());
            assert_eq!((&report["dry_run"], code), (&json!(true), Some(0)), "{report:#}");
            assert_eq!(input(&site), expected);
        }
    }
}

#[test]
fn fields_keep_their_order() {
    let site = HelperFolder::script(NOTE_INPUT, "");
    let file = site.path("input.json");
    fs::write(&file, r#"{"identity":"web1","csr":null}"#).unwrap();

    site.test(&["--server", file.to_str().unwrap()]);

    let received = fs::read_to_string(site.path("my helper.got")).unwrap();
    assert_eq!(received, r#"{"identity":"web1","csr":null,"dry_run":true}"#);
}

#[test]
fn undeclared_helper_is_told_too() {
    let site = HelperFolder::script(NOTE_INPUT, "");
    let report = String::from_utf8(site.test(&["--identity", IDENTITY]).stdout).unwrap();

    assert_eq!(input(&site)["dry_run"], true);
    assert!(report.contains("a helper that ignores `dry_run` has had its side effects"), "{report}");
}

#[test]
fn dry_run_needs_permission() {
    let site = HelperFolder::script(NOTE_INPUT, "");
    let output = site.test(&["--identity", IDENTITY, "--dry-run"]);

    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("`helper_dry_run: true`"), "{output:?}");
    assert!(!site.path("my helper.got").exists());
}

#[test]
fn dry_run_may_leave_out_the_certificate() {
    let site = HelperFolder::script(NOTE_INPUT, &format!("{ALLOWED}features: {{pki: true}}"));
    let (report, _) = site.json(&["--identity", IDENTITY, "--dry-run"]);
    assert!(report["warnings"].to_string().contains("signing was not tested"), "{report:#}");
}

#[test]
fn provider_without_the_sign_is_not_run() {
    const SCHEMA: &str = r#"{"name":"site","version":"1","protocol":"1","actions":{"provision":{"attrs":{},"outputs":{"type":"any"}}}}"#;
    const WHY: &str = "does not declare the attribute `dry_run`";
    let site = HelperFolder::provider("FOLDER/provider", ALLOWED);
    site.program(
        "provider",
        &format!(
            r#"schema='{SCHEMA}'
               [ "$1" != schema ] || exec echo "$schema"
               read -r line; echo '{{"id":1,"result":{{"schema":'"$schema"'}}}}'
               read -r line; echo '{{"id":2,"result":{{}}}}'
               read -r line; echo "$line" >"$0.got""#
        ),
    );

    let warnings = site.faults("warning");
    assert!(
        warnings.iter().any(|line| line.starts_with("helper_dry_run ") && line.contains(WHY)),
        "{warnings:?}"
    );
    assert_eq!(site.check(), [""; 0]);

    let recorded = site.path("recorded.json");
    fs::write(&recorded, json!({"identity": IDENTITY, "dry_run": true}).to_string()).unwrap();
    for arguments in [&["--identity", IDENTITY][..], &["--server", recorded.to_str().unwrap()]] {
        let (report, code) = site.json(arguments);
        assert!(code == Some(1) && report["errors"].to_string().contains(WHY), "{report:#}");
        assert!(fs::read_to_string(site.path("provider.got")).unwrap().contains("shutdown"));
    }
}
