//! Tests `check --rules`, and the check before `site install`.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::helper::rules::{initialised, quartermaster};

const HOSTS: &str = "name,site,state\nweb1.example.net,london,active\nweb2.example.net,,active\n\
                     db1.example.net,paris,retired\nmail.example.org,rome,active\npatch panel,rome,active\n";

/// Runs the command in a directory that has nothing but the rules and `HOSTS`.
fn check(rules: &str, options: &str) -> (i32, String) {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("rules.yaml"), rules).unwrap();
    fs::write(dir.path().join("hosts.csv"), HOSTS).unwrap();
    quartermaster(dir.path(), format!("check --rules rules.yaml {options}").trim())
}

fn with_table(rules: &str) -> String {
    format!("lookup: {{file: hosts.csv}}\nrules:\n{rules}\n")
}

#[test]
fn every_row_is_counted() {
    let rules = with_table(
        r#"- {when: '${row.state == "retired"}', shutdown: true}
- {names: [web2.example.net], when: '${server.facts.role == "web"}'}
- {names: ['*.example.net'], action_policies: {rpcutil.policy: "allow\t${fleet.admins}\t*\t*\t*\n"}}"#,
    );

    let (code, text) = check(&rules, "--json");
    let report: Value = serde_json::from_str(&text).unwrap();
    let rows =
        json!({"configured": 1, "deferred": 1, "shut_down": 1, "failed": 0, "undecided": 1, "skipped": 1});
    assert_eq!((code, &report["ok"], &report["rows"]), (0, &json!(true), &rows), "{text}");
}

#[test]
fn rules_must_not_shut_down_everything() {
    let unlisted = "- {when: '${row == null}', defer: unknown}\n";
    let inverted = r#"- {names: ['*'], shutdown: '${row.state != "gone"}'}"#;

    for (rules, expected) in [
        (format!("{unlisted}{inverted}"), 1),
        (inverted.to_owned(), 1),
        ("- {when: '${row != null}', shutdown: true}".to_owned(), 1),
        ("- {when: '${row != null}', shutdown: true}\n- {names: ['*.example.net']}".to_owned(), 0),
        (format!("{unlisted}{}", inverted.replace("gone", "active")), 0),
    ] {
        let (code, text) = check(&with_table(&rules), "");
        assert_eq!(
            (code, text.contains("shut down every server")),
            (expected, expected == 1),
            "{rules}\n{text}"
        );
    }
}

#[test]
fn failing_row_is_an_error_unless_facts_may_prevent_it() {
    let collectives = "configuration: {collectives: '${fleet.collective},${row.site}'}";

    for (rules, expected, words) in [
        (
            format!("- {{names: ['*'], {collectives}}}"),
            1,
            "fails for web2.example.net: the server cannot subscribe",
        ),
        (format!("- {{names: ['web1*'], {collectives}}}"), 0, "1 configured, 3 deferred"),
        (format!("- {{when: '${{server.facts.a}}', {collectives}}}"), 0, "may fail for web2.example.net"),
        (
            format!("- {{when: '${{server.facts.a}}', defer: later}}\n- {{{collectives}}}"),
            0,
            "may fail for web2",
        ),
        ("- {when: '${row.state}'}".to_owned(), 1, "fails for db1.example.net and 3 more"),
        (
            "- {configuration: {a: '${server.facts.role}', b: '${split(\".\", row.site)[1]}'}}".to_owned(),
            1,
            "4 failed",
        ),
    ] {
        let (code, text) = check(&with_table(&rules), "");
        assert!(code == expected && text.contains(words), "{rules}: {code} {text}");
    }
}

#[test]
fn mistakes_are_found_without_an_inventory() {
    for (keys, expected, words) in [
        ("configuration: {colectives: a}", 0, "did you mean `collectives`?"),
        ("configuration: {LogLevel: warn}", 0, "did you mean `loglevel`?"),
        ("configuration: {plugin.choria.middleware_host: 'b:4222'}", 0, "`plugin.choria.middleware_hosts`?"),
        ("configuration: {collectives: 'choria,{{row.site}}'}", 0, "`{{ … }}` is not replaced"),
        (
            "configuration: {a: [b, '${server.identity}-{{ server.facts.c }}']}",
            0,
            "`{{ … }}` is not replaced",
        ),
        ("configuration: {a: {{ row.site }} }", 1, "write `${…}` in quotes"),
        ("configuration: {plugin.choria.middleware_hosts: broker}", 1, "needs a port"),
        (
            "configuration: {plugin.ours.level: 1, a: '{{ .Name }}', collectives: ['${server.jwt.ou}']}",
            0,
            "No problems",
        ),
        ("name: a", 1, "unknown key"),
    ] {
        let (code, text) = check(&format!("rules: [{{names: ['*.example.net'], {keys}}}]"), "");
        assert!(code == expected && text.contains(words), "{keys}: {code} {text}");
    }
}

#[test]
fn http_inventory_needs_no_credentials() {
    let lookup = "lookup: {url: 'https://127.0.0.1:1/{key}', token_file: missing.token, ca: missing.pem}";
    let (code, text) = check(&format!("{lookup}\nrules: [{{when: '${{row != null}}'}}]"), "");
    assert!(code == 0 && text.contains("no rows were evaluated"), "{text}");
}

#[test]
fn exit_code_tells_a_missing_file_from_wrong_usage() {
    assert_eq!(check("lookup: {file: missing.csv}\nrules: [{when: '${row != null}'}]", "").0, 1);
    assert_eq!(check("rules: [{names: [a]}]", "--connect").0, 2);
}

#[test]
fn check_of_a_deployment_fails_for_a_row() {
    let dir = initialised("");
    let rules =
        with_table("- {names: ['*'], configuration: {collectives: ['${fleet.collective}', '${row.site}']}}");
    fs::write(dir.path().join("provisioner/rules.yaml"), rules).unwrap();

    for (site, fails) in [("london", false), ("\"london,paris\"", true)] {
        fs::write(dir.path().join("provisioner/hosts.csv"), format!("name,site\nweb1.example.net,{site}\n"))
            .unwrap();
        let (_, text) = quartermaster(dir.path(), "check --json");
        let report: Value = serde_json::from_str(&text).unwrap();

        let mut faults = report["faults"].as_array().unwrap().iter();
        let error = faults.find(|fault| fault["what"].to_string().contains("fails for web1.example.net"));
        assert_eq!(error.map(|fault| &fault["severity"]), fails.then_some(&json!("error")), "{text}");
        assert!(!fails || report["exit"] == 1, "{text}");
    }
}

#[test]
fn install_refuses_files_that_prevent_a_start() {
    let dir = initialised("");
    let (source, target) = (dir.path().join("provisioner"), dir.path().join("etc/quartermaster"));
    let run = |line: &str| quartermaster(dir.path(), line);
    assert_eq!(run(&format!("site set provisioner_folder={}", target.display())).0, 0);
    assert_eq!(run("site install").0, 0);

    // These tables exist only where the rules are installed, or only after the installation.
    fs::write(dir.path().join("etc/outside.csv"), HOSTS).unwrap();
    fs::write(source.join("inside.csv"), HOSTS).unwrap();
    let rules = |table: &str| format!("lookup: {{file: {table}}}\nrules: [{{when: '${{row != null}}'}}]\n");
    for table in [&format!("{}/inside.csv", target.display()), "../outside.csv", "inside.csv"] {
        fs::write(source.join("rules.yaml"), rules(table)).unwrap();
        let (code, text) = run("site install");
        assert!(code == 0 && text.contains("rules.yaml"), "{table}: {text}");
    }

    let configuration = fs::read_to_string(source.join("provisioner.yaml")).unwrap();
    let login = fs::read_to_string(source.join("choria.cfg")).unwrap();
    for (file, broken) in [
        ("rules.yaml", "rules: [{name: a}]\n".to_owned()),
        ("inside.csv", "\0\0".to_owned()),
        ("signer.seed", String::new()),
        ("fleet.jwt", "damaged".to_owned()),
        ("read.token", "short".to_owned()),
        ("provisioner.yaml", format!("{configuration}workers: many\n")),
        ("choria.cfg", format!("{login}plugin.security.provider = other\n")),
    ] {
        let good = fs::read(source.join(file)).unwrap();
        fs::write(source.join(file), &broken).unwrap();

        let (code, text) = run("site install");
        assert!(code == 1 && text.contains(&format!("{}/{file}", target.display())), "{file}: {text}");
        assert_eq!(fs::read(target.join(file)).unwrap(), good, "{file}");
        assert_eq!(fs::read_dir(dir.path().join("etc")).unwrap().count(), 2, "a temporary directory is left");

        assert_eq!(run("site install --force").0, 0);
        assert_eq!(fs::read_to_string(target.join(file)).unwrap(), broken);
        fs::write(source.join(file), good).unwrap();
        assert_eq!(run("site install").0, 0);
    }
}

#[test]
fn narrow_terminal_breaks_no_word() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("rules.yaml"), "rules:\n- configuration: {colectives: a}\n").unwrap();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    command.args(["check", "--rules", "rules.yaml"]).current_dir(dir.path()).env("NO_COLOR", "1");

    let screen = quartermaster_test_support::terminal::on_terminal(&command, 60);

    assert!(screen.contains("`collectives`") && screen.contains("`lookup.file`"), "{screen}");
    assert!(screen.lines().all(|line| line.chars().count() <= 60), "{screen}");
}
