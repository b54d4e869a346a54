//! Tests what `undo` reverts, and what it reports about the rest.

use super::folder::StepsFolder;
use super::observed::lines;
use super::setup::{make, step};

fn two() -> StepsFolder {
    StepsFolder::with_steps(&[make("a", ""), step("b", "make", r#"name: "b-${steps.a.id}""#, "")])
}

#[test]
fn undo_runs_once_newest_first() {
    let site = two();
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    let undone = site.undo().ended(0);
    undone.says(&["undoing: requested", "undo b\n", "undone b\n", "undone a\n", "\nundone\n"]);
    let ids: Vec<_> = site
        .calls()
        .iter()
        .filter(|call| call["action"] == "unmake")
        .map(|call| call["attrs"]["id"].clone())
        .collect();
    assert_eq!(ids, ["id-b-id-a", "id-a"]);
    assert_eq!(site.things(), [""; 0]);
    assert_eq!(site.words()[6..], ["undoing", "undo_sent", "undone", "undo_sent", "undone", "end"]);
    let before = site.calls().len();
    site.undo().ended(0).says(&["nothing left to undo"]);
    assert_eq!(site.calls().len(), before, "nothing is started for it");
}

#[test]
fn undo_accepts_missing_retries_failed() {
    let site = two();
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    site.says("things", r#"{"id-b-id-a":""}"#);
    site.says("undo_fails", "3");
    let undone = site.undo().ended(1);
    undone.says(&[
        "not undone b: execute_failed: cannot yet",
        "undone a",
        "left: step b: the undo action things unmake failed: execute_failed: cannot yet",
        "not everything was undone",
    ]);
    assert_eq!(site.things(), ["id-b-id-a"]);
    site.undo().ended(0).says(&["undone b"]);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn irreversible_steps_are_listed() {
    let site = StepsFolder::with_steps(&[make("a", ""), step("s", "silent", "", "")]);
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    let told = "cannot be undone: s (the provider `things` returned no undo action)";
    site.undo().ended(0).says(&["undone a", told, "undone"]);
    site.undo().ended(0).says(&[told, "nothing left to undo"]);
}

#[test]
fn a_failed_undo_is_retried() {
    let site = two();
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    site.says("undo_fails", "1");
    site.undo().ended(0);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn a_changed_schema_must_be_accepted() {
    let site = two();
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    site.says("more", r#"{"version":"2.0.0","x_extensions":{"max_in_flight":7}}"#);
    site.undo().ended(1).says(&["has changed (now version 2.0.0, recorded version 1.0.0)"]);
    assert_eq!(site.things().len(), 2);
    site.run(&["steps", "undo", site.record().to_str().unwrap(), "--accept-changes"]).ended(0);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn a_new_version_alone_is_no_change() {
    let site = two();
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    site.says("more", r#"{"version":"2.0.0"}"#);
    site.undo().ended(0);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn missing_provider_is_named() {
    let site = two();
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    let (record, file) = (site.record(), site.read("steps.yaml"));
    site.write("steps.yaml", &file.replace("things:", "others:"));
    site.undo().ended(1).says(&["steps.yaml has no usable provider `things`"]);
    std::fs::remove_file(site.path("steps.yaml")).unwrap();
    site.undo().ended(1).says(&["steps.yaml: error: it cannot be read"]);
    // Only the providers are needed.
    site.write("moved.yaml", file.split("steps:\n").next().unwrap());
    site.run(&["steps", "undo", record.to_str().unwrap(), "--file", "moved.yaml"]).ended(0);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn undo_tells_truncated_from_foreign() {
    let site = two();
    site.write("empty.jsonl", "{\"t\":\"ru");
    site.run(&["steps", "undo", "empty.jsonl"]).ended(0).says(&["no step has run"]);
    site.write("other.jsonl", "{\"a\":1}\n");
    site.run(&["steps", "undo", "other.jsonl"]).ended(1).says(&["other.jsonl is not a run record"]);
    std::fs::remove_file(site.path("empty.jsonl")).unwrap();
    std::fs::remove_file(site.path("other.jsonl")).unwrap();
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    // The last line is incomplete, as if the process was killed while writing it.
    let record = site.record();
    let text = std::fs::read_to_string(&record).unwrap();
    std::fs::write(&record, format!("{text}{{\"t\":\"undoi")).unwrap();
    site.undo().ended(0);
    assert_eq!(lines(&record).last().unwrap()["status"], "undone");
    site.run(&["steps", "undo", "missing.jsonl"]).ended(1);
}

#[test]
fn undo_calls_run_in_order() {
    let site = StepsFolder::with_steps(&[make("a", "")]);
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    let record = site.record();
    let text = std::fs::read_to_string(&record).unwrap();
    let one = r#""undo":[{"action":"unmake","attrs":{"id":"id-a"}}]"#;
    let two =
        r#""undo":[{"action":"silent","attrs":{"name":"first"}},{"action":"unmake","attrs":{"id":"id-a"}}]"#;
    assert!(text.contains(one), "{text}");
    std::fs::write(&record, text.replace(one, two)).unwrap();
    site.undo().ended(0);
    let actions: Vec<_> = site
        .calls()
        .iter()
        .filter(|call| call["what"] == "execute")
        .map(|call| call["action"].clone())
        .collect();
    assert_eq!(actions, ["make", "silent", "unmake"]);
}
