//! Tests `quartermaster provider` `check`, `schema` and `lock`.

use std::fs;
use std::path::Path;

use quartermaster_test_support::require;
use serde_json::Value;
use tempfile::TempDir;

use super::support::{go_program, program, quartermaster, rust_sample, sample, text};

/// Runs `check`. Returns each case with its result, the exit code and the messages.
#[track_caller]
fn check(program: &Path, arguments: &[&str]) -> (Vec<(String, String)>, i32, String) {
    let mut all = vec!["check", program.to_str().unwrap(), "--json"];
    all.extend_from_slice(arguments);
    if !arguments.contains(&"--timeout") {
        // Interpreters start slowly on a busy machine.
        all.extend_from_slice(&["--timeout", "60"]);
    }
    let output = quartermaster(&all);
    let shown = text(&output.stdout) + &text(&output.stderr);
    let report: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {shown}"));
    let word = |case: &Value, name: &str| case[name].as_str().unwrap().to_owned();
    let cases = report["cases"].as_array().unwrap();
    let cases = cases.iter().map(|case| (word(case, "case"), word(case, "verdict"))).collect();
    (cases, output.status.code().unwrap(), shown)
}

#[track_caller]
pub fn check_good(program: &Path, arguments: &[&str], untried: usize) {
    let (cases, code, shown) = check(program, arguments);
    assert_eq!(code, 0, "{shown}");
    assert!(cases.len() >= 17, "{shown}");
    let count = |verdict: &str| cases.iter().filter(|(_, found)| found == verdict).count();
    assert_eq!((count("bad"), count("odd"), count("skipped")), (0, 0, untried), "{shown}");
}

#[test]
fn the_python_sample_is_a_good_provider() {
    require::programs(&["python3"]);
    let folder = TempDir::new().unwrap();
    let config = format!(r#"{{"file":"{}"}}"#, folder.path().join("records.json").display());
    let attempt = r#"record_create={"zone":"example.test","name":"www"}"#;
    check_good(&sample("python/dns.py"), &["--config", &config, "--try", attempt], 5);
    assert_eq!(fs::read_to_string(folder.path().join("records.json")).unwrap(), "{}", "taken back");
}

#[test]
fn the_go_sample_is_a_good_provider() {
    require::programs(&["go"]);
    let folder = TempDir::new().unwrap();
    let binary = go_program("examples/providers/go", folder.path());
    check_good(&binary, &["--try", r#"reserve={"role":"web"}"#], 5);
}

#[test]
fn the_rust_sample_is_a_good_provider() {
    let binary = rust_sample();
    check_good(&binary, &["--try", r#"add={"name":"a","by":2}"#], 5);
}

#[test]
fn a_program_that_is_no_provider_and_one_that_is_a_bad_one_are_told_what_is_wrong() {
    let folder = TempDir::new().unwrap();
    let none = program(folder.path(), "none", "#!/bin/sh\necho hello\n");
    let (cases, code, shown) = check(&none, &[]);
    assert_eq!((code, cases.len()), (1, 2), "{shown}");
    assert!(shown.contains("hello"), "the line is shown: {shown}");

    // It always replies with the same ID, accepts every action, and never ends.
    let bad = r#"#!/bin/sh
schema='{"name":"bad","version":"1","protocol":"1","actions":{"a":{}}}'
[ "$1" = schema ] && { echo "$schema"; exit 0; }
trap '' TERM
n=0
while read -r line; do
  n=$((n+1))
  [ $n = 1 ] && echo "{\"id\":1,\"result\":{\"schema\":$schema}}" || echo "{\"id\":$n,\"result\":{}}"
done
sleep 600
"#;
    let bad = program(folder.path(), "bad", bad);
    let (cases, code, shown) = check(&bad, &["--timeout", "2"]);
    assert_eq!(code, 1, "{shown}");
    let bad: Vec<&str> = cases
        .iter()
        .filter(|(_, verdict)| verdict.starts_with("bad"))
        .map(|(case, _)| case.as_str())
        .collect();
    assert_eq!(
        bad,
        [
            "unknown method",
            "unknown action",
            "not configured",
            "pieces",
            "large request",
            "large id",
            "more members",
            "undo request",
            "text",
            "shutdown",
            "end of input"
        ],
        "{shown}"
    );
    let table = text(&quartermaster(&["check", none.to_str().unwrap()]).stdout);
    assert!(table.contains("BAD") && table.contains("2 bad"), "{table}");
}

/// A correct provider, in which the tests introduce single errors.
const FLAWED: &str = r#"#!/usr/bin/env python3
import json, sys
schema = {"name": "flawed", "version": "1", "protocol": "1", "actions": {
    "do": {"attrs": {"x": {}}, "outputs": {"type": "object({y=number})"}}, "undo": {"attrs": {"x": {"type": "number"}}}}}
done = {"outputs": {"y": 1}, "undo": {"action": "undo", "attrs": {"x": 1}}}
before = ""
FLAW
if sys.argv[1:] == ["schema"]:
    print(json.dumps(schema)); sys.exit()
for line in sys.stdin:
    call = json.loads(line)
    member, answer = "result", {}
    if call["method"] == "describe": answer = {"schema": schema}
    elif call["method"] == "execute":
        action = call["params"]["action"]
        if action == "do": answer = done
        elif action != "undo": member, answer = "error", {"code": "unknown_action", "message": action}
    elif call["method"] not in ("configure", "shutdown"): member, answer = "error", {"code": "unknown_method", "message": ""}
    print(before + json.dumps({"id": call["id"], member: answer}), flush=True)
    if call["method"] == "shutdown": break
"#;

#[test]
fn what_would_stop_orchard_is_said() {
    require::programs(&["python3"]);
    let folder = TempDir::new().unwrap();
    for (flaw, case, words) in [
        ("del schema['version']", "schema", "version: expected a non-empty string"),
        ("schema['protocol'] = 1", "schema", "protocol 1 (a number)"),
        ("schema['actions'] = {}", "schema", "at least one action"),
        (
            "schema['actions']['do']['outputs']['type'] = 'list(string)'",
            "schema",
            "must be `object({…})` or `any`",
        ),
        ("before = '\\n'", "describe", "a blank line"),
        ("done['undo'] = [done['undo']]", "try", "return a single action"),
        ("done['undo']['action'] = 'elsewhere'", "try", "which the schema does not declare"),
        ("done['undo']['attrs'] = {'x': 'many'}", "try", "`x`: expected a number"),
        ("done['outputs']['z'] = 1", "try", "`z`: unknown field"),
        ("", "", ""),
    ] {
        let flawed = program(folder.path(), "flawed", &FLAWED.replace("FLAW\n", &format!("{flaw}\n")));
        let (cases, code, shown) = check(&flawed, &["--try", "do={}"]);
        let stops: Vec<_> = cases.iter().filter(|(_, verdict)| verdict == "stops_orchard").collect();
        assert_eq!((code == 1, stops.is_empty()), (!flaw.is_empty(), flaw.is_empty()), "{flaw}: {shown}");
        assert!(flaw.is_empty() || (stops[0].0 == case && shown.contains(words)), "{flaw}: {shown}");
    }
}

#[test]
fn wrong_arguments_have_their_exit_codes() {
    for (arguments, code) in [
        (vec!["check", "missing"], 1),
        (vec!["check", "/bin/sh", "--config", "[1]"], 2),
        (vec!["check", "/bin/sh", "--config", "@missing"], 1),
        (vec!["schema", "missing"], 1),
        (vec!["lock", "missing"], 1),
        (vec!["lock"], 2),
    ] {
        assert_eq!(quartermaster(&arguments).status.code(), Some(code), "{arguments:?}");
    }
}

const PLAIN: &str = "#!/bin/sh\necho '{\"name\":\"p\",\"version\":\"VERSION\",\"protocol\":\"1\",\"config\":{},\"actions\":{\"act\":{\"attrs\":{\"zone\":{\"type\":\"list( string )\",\"required\":true}}}}}'\n";

#[test]
fn a_schema_is_shown_to_people_and_as_json() {
    let folder = TempDir::new().unwrap();
    let plain = program(folder.path(), "p", &PLAIN.replace("VERSION", "1.2"));
    let shown = text(&quartermaster(&["schema", plain.to_str().unwrap()]).stdout);
    assert!(shown.starts_with("p 1.2 (protocol 1)") && shown.contains("list(string) (required)"), "{shown}");
    let json = quartermaster(&["schema", plain.to_str().unwrap(), "--json"]);
    let schema: Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(schema["actions"]["act"]["attrs"]["zone"]["type"], "list(string)");
}

#[test]
fn a_lock_notices_another_program_and_other_declarations() {
    let folder = TempDir::new().unwrap();
    let plain = program(folder.path(), "p", &PLAIN.replace("VERSION", "1.2"));
    let (name, lock) = (plain.to_str().unwrap(), folder.path().join("providers.lock.json"));
    let file = ["--file", lock.to_str().unwrap()];
    let run = |arguments: &[&str]| {
        let output = quartermaster(&[&["lock"], arguments, &file].concat());
        (output.status.code().unwrap(), text(&output.stdout))
    };
    assert_eq!(run(&["--check", name]).0, 1, "not in the file yet");
    assert_eq!(run(&[name]).0, 0);
    let locked: Value = serde_json::from_slice(&fs::read(&lock).unwrap()).unwrap();
    assert_eq!(locked["providers"][name]["version"], "1.2");
    assert_eq!(locked["providers"][name]["sha256"].as_str().unwrap().len(), 64);
    assert_eq!(run(&["--check", name]).0, 0);
    program(folder.path(), "p", &(PLAIN.replace("VERSION", "1.2") + "# another\n"));
    let (code, said) = run(&["--check", name]);
    assert!(code == 1 && said.contains("a different executable with the same schema"), "{said}");
    program(folder.path(), "p", &PLAIN.replace("VERSION", "1.3"));
    let (code, said) = run(&["--check", name]);
    assert!(code == 1 && said.contains("has a different schema: p 1.3, expected p 1.2"), "{said}");
}
