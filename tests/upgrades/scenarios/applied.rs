//! What `apply` does, shows and records.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::setup::events;
use crate::steps_folder::{StepsFolder, lines};

const APPLY: [&str; 2] = ["apply", "steps.hcl"];

#[test]
fn example_is_planned_applied_and_undone() {
    let site = StepsFolder::with_scenario("");
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/scenarios/web.hcl");
    let records = format!("file={}", site.path("records").display());
    site.run(&["plan", file]).ended(0).says(&[
        "2. action.record_create.alias (dns), after action.record_create.www\n   name = <string>\n   ttl  = 60\n   zone = \"example.test\"\n",
    ]);
    site.run(&["apply", file, "--var", &records]).ended(0).says(&["address = \"https://www.example.test/\""]);
    assert!(site.read("records").contains("alias-of-www.example.test.example.test"));
    // Only the record says where the provider's file is.
    site.undo(&[]).ended(0);
    assert_eq!(site.read("records"), "{}");
}

#[test]
fn documented_scenario_is_applied_and_undone() {
    let site = StepsFolder::with_scenario("");
    let providers = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/providers");
    let text = include_str!("documented-929d29f.hcl").replace("../providers", providers.to_str().unwrap());
    site.write("steps.hcl", &text.replace("/tmp/records.json", site.path("records").to_str().unwrap()));
    let applied = site.run(&["apply", "steps.hcl", "--var", "token=t0ken", "--json"]).ended(0);
    let name = site.record().file_name().unwrap().to_str().unwrap().to_owned();
    let header = &lines(&site.record())[0];
    assert_eq!(name, format!("quartermaster_web_run_{}.jsonl", header["run"].as_str().unwrap()));
    assert_eq!(site.record().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(
        [&header["format"], &header["vars"], &header["masked"]],
        [&json!(2), &json!({"zone": "example.test"}), &json!(["token"])]
    );
    let expected = [
        json!({"event": "record", "path": format!("./{name}")}),
        json!({"event": "run", "step": "record_create.www"}),
        json!({"event": "ok", "step": "record_create.www"}),
        json!({"event": "run", "step": "record_create.alias"}),
        json!({"event": "ok", "step": "record_create.alias"}),
        json!({"event": "output", "name": "address", "sensitive": false, "value": "https://www.example.test/"}),
        json!({"event": "end", "status": "succeeded"}),
    ];
    assert_eq!(events(&applied), expected);
    // No provider's configuration refers to `token`, so it needs no value.
    let expected = [
        json!({"event": "undo", "step": "record_create.alias", "action": "record_delete"}),
        json!({"event": "undone", "step": "record_create.alias"}),
        json!({"event": "undo", "step": "record_create.www", "action": "record_delete"}),
        json!({"event": "undone", "step": "record_create.www"}),
        json!({"event": "end", "status": "taken back"}),
    ];
    assert_eq!(events(&site.undo(&["--json", "--no-color"]).ended(0))[1..], expected);
    assert_eq!(site.read("records"), "{}");
    assert_eq!(
        events(&site.undo(&["--json"]).ended(0)),
        [json!({"event": "end", "status": "nothing is left to take back"})]
    );
}

#[test]
fn failure_stops_continues_or_undoes() {
    let body = r#"
  action "make" "runs" { name = "runs" }
  action "make" "later" {
    name       = "later"
    depends_on = [action.make.bad]
  }
  action "make" "bad" {
    name = "bad"
    how  = "fail:denied"
  }
  action "make" "last" { name = action.make.later.id }
  action "make" "other" {
    name       = "other"
    depends_on = [action.make.runs]
  }
"#;
    for (arguments, things) in [
        (&[][..], &["id-runs"][..]),
        (&["--on-failure", "stop"], &["id-runs"]),
        (&["--on-failure", "continue"], &["id-other", "id-runs"]),
        (&["--on-failure", "undo"], &[]),
    ] {
        let site = StepsFolder::with_scenario(body);
        let applied = site.run(&[&APPLY, arguments].concat()).ended(1);
        applied.says(&[
            "failed action.make.bad: denied: no",
            "skipped action.make.later",
            "skipped action.make.last",
        ]);
        assert_eq!(site.things(), things, "{arguments:?}");
        assert_eq!(lines(&site.record()).last().unwrap()["status"], "failed");
    }
}

#[test]
fn retry_follows_attempts_and_codes() {
    for (how, retry, code, calls, text) in [
        ("once", "", 1, 1, "failed action.make.a: unavailable: not now"),
        ("once", "attempts = 2", 0, 2, "again action.make.a: unavailable"),
        ("once", "attempts = 2\ncodes = [\"busy\"]", 1, 1, "failed action.make.a: unavailable: not now"),
        ("fail:busy", "attempts = 2", 1, 1, "failed action.make.a: busy"),
        // With the default delays, 30 attempts would take minutes.
        ("fail:busy", "attempts = 30\ncodes = [\"busy\"]\nmax = \"1ms\"", 1, 30, "again action.make.a: busy"),
    ] {
        let site = StepsFolder::with_scenario(&format!(
            "action \"make\" \"a\" {{\nname = \"a\"\nhow = \"{how}\"\nlifecycle {{\nretry {{\n{retry}\n}}\n}}\n}}"
        ));
        site.run(&APPLY).ended(code).says(&[text]);
        assert_eq!(site.calls_of("execute").len(), calls, "{retry}");
    }
}

#[test]
fn values_reach_providers_as_in_929d29f() {
    let site = StepsFolder::with_scenario(
        "action \"silent\" \"a\" {\nfile = \"data/x\"\nsize = null\nmore = { a = 1 }\n}",
    );
    let attrs = json!({"file": {"type": "string"}, "size": {"type": "number", "default": 3}, "more": {"type": "map(any)"}});
    site.says("more", &json!({"actions": {"silent": {"attrs": attrs}}}).to_string());
    site.run(&APPLY).ended(0);
    assert_eq!(site.calls_of("execute")[0]["attrs"], json!({"file": "data/x", "size": 3, "more": {"a": 1}}));
}

#[test]
fn timeout_ends_an_action() {
    let site = StepsFolder::with_scenario(
        "action \"make\" \"a\" {\nname = \"a\"\nhow = \"stuck\"\nlifecycle { timeout = \"100ms\" }\n}",
    );
    site.run(&APPLY).ended(1).says(&["unknown action.make.a: "]);
}

#[test]
fn progress_is_an_event() {
    let site = StepsFolder::with_scenario("action \"make\" \"a\" {\nname = \"a\"\nhow = \"progress\"\n}");
    site.says("more", r#"{"x_extensions":{"progress":true}}"#);
    site.run(&["apply", "steps.hcl", "--json"])
        .ended(0)
        .says(&[r#"{"event":"progress","step":"make.a","done":1,"total":2,"message":"half of it"}"#]);
}

#[test]
fn no_record_skips_record_and_undo() {
    let site = StepsFolder::with_scenario("action \"make\" \"a\" { name = \"a\" }");
    site.run(&["apply", "steps.hcl", "--no-record"]).ended(0);
    assert_eq!((site.things().len(), &site.calls_of("execute")[0]["undo"]), (1, &Value::Null));
    assert!(site.records().is_empty() && !site.path(".local").exists());
}

#[test]
fn record_key_is_created_and_never_replaced() {
    let site = StepsFolder::with_scenario("action \"make\" \"a\" {\nname = \"a\"\npin = \"s3cr3t\"\n}");
    let scenario = site.read("steps.hcl");
    site.run(&["apply", "steps.hcl", "--record-key", "steps.hcl"])
        .ended(1)
        .says(&["the encryption key steps.hcl for run records cannot be used"]);
    assert_eq!((site.read("steps.hcl"), site.things().len()), (scenario, 0));
    site.run(&["apply", "steps.hcl", "--record-key", "keys/own"]).ended(0);
    assert_eq!(fs::read(site.path("keys/own")).unwrap().len(), 32);
    site.undo(&[]).ended(1);
    site.undo(&["--record-key", "keys/own"]).ended(0);
    assert_eq!(site.things().len(), 0);
}

#[test]
fn providers_validate_before_anything_runs() {
    let site = StepsFolder::with_scenario(
        "action \"make\" \"a\" { name = \"a\" }\naction \"make\" \"b\" {\nname = action.make.a.id\nsize = 5\n}",
    );
    site.says("more", r#"{"x_extensions":{"validate":true}}"#);
    site.says("diagnostics", r#"[{"severity":"error","path":["size"],"message":"too small"}]"#);
    site.run(&APPLY).ended(1).says(&[
        "steps.hcl:8: action.make.b: `size`: too small",
        "steps.hcl:5: action.make.a: `size`: too small",
    ]);
    let asked = &site.calls_of("validate")[1];
    assert_eq!((&asked["attrs"]["name"], &asked["unknown"]), (&Value::Null, &json!([["name"]])));
    assert_eq!((site.calls_of("execute").len(), site.records().len()), (0, 0));
    site.says("diagnostics", r#"[{"severity":"warning","path":[],"message":"odd"}]"#);
    site.run(&APPLY).ended(0).says(&["warning: action.make.a: odd"]);
}

#[test]
fn signal_undoes_or_keeps() {
    let body = r#"
  action "make" "a" { name = "a" }
  action "make" "b" {
    name       = "b"
    how        = "stuck"
    depends_on = [action.make.a]
  }
  action "make" "c" {
    name       = "c"
    depends_on = [action.make.b]
  }
"#;
    for (signal, name, arguments, things) in [
        (Signal::TERM, "SIGTERM", &[][..], &[][..]),
        (Signal::INT, "SIGINT", &["--on-interrupt", "keep"], &["id-a"]),
    ] {
        let site = StepsFolder::with_scenario(body);
        site.says("more", r#"{"x_extensions":{"cancel":true}}"#);
        let applied = site
            .interrupt(&[&APPLY, arguments].concat(), signal, || site.calls_of("execute").len() == 2)
            .ended(1);
        applied.says(&[
            "failed action.make.b: cancelled: stopped",
            "skipped action.make.c",
            name,
            "\ninterrupted\n",
        ]);
        assert_eq!(site.things(), things);
        site.undo(&[]).ended(0);
        assert_eq!(site.things().len(), 0);
    }
}
