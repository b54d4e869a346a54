//! Tests what `apply` does and records.

use std::os::unix::fs::PermissionsExt as _;

use super::folder::StepsFolder;
use super::observed::lines;
use super::setup::{make, step};

#[test]
fn steps_run_in_order_and_are_recorded() {
    let b = step("b", "make", r#"name: "b-${steps.a.id}""#, "");
    let after = make("c", "").replace("    - ", "  after:\n    - ");
    let site = StepsFolder::with_steps(&[make("a", ""), b, after]);
    let applied = site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    applied.says(&["run a\n", "ok a (", "ok b (", "ok c (", "succeeded\n"]);
    assert_eq!(site.things(), ["id-a", "id-b-id-a", "id-c"]);
    let record = site.record();
    assert_eq!(site.words(), ["began", "sent", "ok", "sent", "ok", "sent", "ok", "end"]);
    let name = record.file_name().unwrap().to_str().unwrap();
    assert!(name.starts_with("steps_20"), "{name}");
    assert_eq!(record.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let lines = lines(&record);
    let run = lines[0]["run"].as_str().unwrap();
    assert_eq!(lines[0]["file"], site.path("steps.yaml").to_str().unwrap());
    assert_eq!(lines[1]["key"], format!("{run}/a"));
    assert_eq!((&lines[1]["provider"], &lines[1]["attrs"]["name"]), (&"things".into(), &"a".into()));
    assert_eq!(lines[4]["outputs"]["id"], "id-b-id-a");
    assert_eq!(lines[4]["undo"][0]["action"], "unmake");
    assert_eq!(lines[7]["status"], "succeeded");
    // The first member of each line is its type, for easy reading and searching.
    assert!(site.read(name).lines().all(|line| line.starts_with("{\"t\":\"")));
}

#[test]
fn json_shows_record_and_progress() {
    let site = StepsFolder::with_steps(&[make("a", ", how: progress")]);
    site.says("more", r#"{"x_extensions":{"progress":true}}"#);
    let applied = site.run(&["steps", "apply", "steps.yaml", "--json"]).ended(0);
    let events: Vec<serde_json::Value> =
        applied.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let words: Vec<&str> = events.iter().map(|event| event["t"].as_str().unwrap()).collect();
    assert_eq!(words, ["record", "sent", "progress", "ok", "end"]);
    assert_eq!(
        (&events[2]["step"], &events[2]["done"], &events[2]["total"]),
        (&"a".into(), &1.into(), &2.into())
    );
    assert_eq!((&events[2]["message"], &events[4]["status"]), (&"half of it".into(), &"succeeded".into()));
    site.run(&["steps", "apply", "steps.yaml"]).ended(0).says(&["progress a: 1 of 2 half of it"]);
}

#[test]
fn failure_undoes_steps_by_default() {
    let steps = |more: &str| {
        [make("a", ""), step("bad", "make", "name: bad, how: \"fail:denied\"", more), make("c", "")]
    };
    let site = StepsFolder::with_steps(&steps(""));
    let applied = site.run(&["steps", "apply", "steps.yaml"]).ended(1);
    applied.says(&[
        "failed bad: denied: no",
        "undoing: step bad: denied: no",
        "undone a",
        "failed: step bad",
    ]);
    assert_eq!(site.things(), [""; 0]);
    assert_eq!(lines(&site.record()).last().unwrap()["status"], "failed");
    std::fs::remove_file(site.record()).unwrap();
    site.run(&["steps", "apply", "steps.yaml", "--keep"]).ended(1);
    assert_eq!(site.things(), ["id-a"]);
    site.undo().ended(0);
    assert_eq!(site.things(), [""; 0]);
    site.steps(&steps(", on_failure: ignore"));
    site.run(&["steps", "apply", "steps.yaml"]).ended(0).says(&["failed bad", "ok c ("]);
    assert_eq!(site.things(), ["id-a", "id-c"]);
}

#[test]
fn retry_needs_tries_and_no_effect() {
    let once = |more: &str| [step("a", "make", "name: a, how: once", more)];
    let site = StepsFolder::with_steps(&once(""));
    site.run(&["steps", "apply", "steps.yaml"]).ended(1).says(&["unavailable: not now"]);
    let site = StepsFolder::with_steps(&once(", tries: 2"));
    site.run(&["steps", "apply", "steps.yaml"]).ended(0).says(&[
        "failed a: unavailable",
        "run a, attempt 2",
        "ok a (",
    ]);
    assert_eq!(site.words(), ["began", "sent", "failed", "sent", "ok", "end"]);
    let site = StepsFolder::with_steps(&[step("a", "make", "name: a, how: \"fail:busy\"", ", tries: 2")]);
    site.run(&["steps", "apply", "steps.yaml"]).ended(1).says(&["failed a: busy"]);
    assert_eq!(site.asked("execute"), 1, "a code of its own may mean that something was done");
}

#[test]
fn undo_is_requested_unless_excluded() {
    let steps = [
        make("a", ""),
        step("b", "make", "name: b", ", undo: never"),
        step("c", "make", "name: c", ", undo: always"),
    ];
    let site = StepsFolder::with_steps(&steps);
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    let calls = site.calls();
    let undo_of =
        |name: &str| calls.iter().find(|call| call["attrs"]["name"] == name).unwrap()["undo"].clone();
    let asked = [
        serde_json::json!({"requested": false}),
        serde_json::Value::Null,
        serde_json::json!({"requested": true}),
    ];
    assert_eq!(["a", "b", "c"].map(undo_of), asked);
    site.undo().ended(0).says(&["cannot be undone: b"]);
    assert_eq!(site.things(), ["id-b"]);
}

#[test]
fn an_empty_reply_is_a_success() {
    let next = step("b", "make", r#"name: "b${steps.a.id == null}""#, "");
    let site = StepsFolder::with_steps(&[make("a", ", how: \"null\""), next]);
    let applied = site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    applied.says(&["ok a (", "ok b (", "succeeded"]);
    assert!(!applied.out.contains("failed"), "{applied:?}");
    assert_eq!(site.things(), ["id-btrue"]);
}

#[test]
fn validation_precedes_first_step() {
    let second = step("b", "make", "name: \"${steps.a.id}\", size: 5", "");
    let site = StepsFolder::with_steps(&[make("a", ""), second]);
    site.says("more", r#"{"x_extensions":{"validate":true}}"#);
    site.says("diagnostics", r#"[{"severity":"error","path":["size"],"message":"too small"}]"#);
    site.run(&["steps", "apply", "steps.yaml"]).ended(1).says(&[
        "steps.yaml:6:",
        "error: `steps.before[1].attrs.size`: too small (reported by the provider `things`)",
        // The first step has no `size`, so the error is about all its attributes.
        "`steps.before[0].attrs`: size: too small",
    ]);
    assert_eq!((site.asked("validate"), site.asked("execute")), (2, 0));
    let calls = site.calls();
    let asked = calls.iter().rfind(|call| call["what"] == "validate").unwrap();
    assert_eq!(
        (&asked["attrs"]["name"], &asked["attrs"]["size"], &asked["unknown"]),
        (&serde_json::Value::Null, &5.into(), &serde_json::json!([["name"]]))
    );
    assert_eq!(site.records(), Vec::<std::path::PathBuf>::new());
    site.says("diagnostics", r#"[{"severity":"warning","path":[],"message":"odd"}]"#);
    site.run(&["steps", "apply", "steps.yaml"]).ended(0).says(&["warning: `steps.before[0].attrs`: odd"]);
}
