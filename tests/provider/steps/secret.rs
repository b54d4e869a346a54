//! Tests that secrets appear in no record, log, trace or message, but still reach the steps that need them.

use std::fs;
use std::path::{Path, PathBuf};

use super::folder::StepsFolder;
use super::setup::step;
use crate::provider::support::text;

const CANARY: &str = "c4n4ry/0f&the=m1ne";
/// The forms in which the provider writes it to its errors and to stderr.
const WRITTEN: [&str; 5] = [
    CANARY,
    r"c4n4ry\/0f\u0026the=m1ne",
    "c4n4ry%2F0f%26the%3Dm1ne",
    "YzRuNHJ5LzBmJnRoZT1tMW5l",
    "63346e3472792f3066267468653d6d316e65",
];

/// A site whose steps get a secret from the helper's reply. The last one fails.
fn site() -> StepsFolder {
    let site = StepsFolder::with_steps(&[
        step("a", "make", r#"name: a, pin: "${helper.key}", note: "noted ${helper.key}""#, ""),
        step("b", "make", r#"name: b, note: "${helper.key}", how: "fail:denied""#, ""),
    ]);
    site.write("reply.json", &format!(r#"{{"key":"{CANARY}"}}"#));
    site
}

/// All files of the site except those that contain the secret by design.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if !path.ends_with("reply.json") {
            found.push(path);
        }
    }
    found
}

#[track_caller]
fn nowhere(site: &StepsFolder, what: &str, said: &[&str]) {
    for said in said {
        assert!(!WRITTEN.iter().any(|secret| said.contains(secret)), "{what} says it: {said}");
    }
    let ours = |path: &PathBuf| !path.starts_with(site.path("bin"));
    for file in files(site.dir.path()).into_iter().filter(ours) {
        let content = text(&fs::read(&file).unwrap());
        let is_there = WRITTEN.iter().any(|secret| content.contains(secret));
        assert!(!is_there, "{what}: it is in {}", file.display());
    }
}

#[test]
fn secrets_are_hidden_everywhere() {
    let site = site();
    site.says("chatty", "true");
    let helper = ["--helper", "reply.json"];
    let plan = site.run(&[&["steps", "plan", "steps.yaml"], &helper[..]].concat()).ended(0);
    plan.says(&["pin  = \"***\"", "note = \"noted ***\""]);
    nowhere(&site, "plan", &[&plan.out, &plan.err]);
    for arguments in [&["--debug"][..], &["--json", "--debug", "--trace-wire", "trace"]] {
        let applied = site
            .run(&[&["steps", "apply", "steps.yaml", "--keep"], &helper[..], arguments].concat())
            .ended(1);
        assert!(applied.out.contains("no: ***") && applied.err.contains("asked for"), "{applied:?}");
        nowhere(&site, "apply", &[&applied.out, &applied.err]);
        // The provider did receive it.
        assert!(site.read("bin/things.json").contains(CANARY) && site.read("bin/calls").contains(CANARY));
        // `undo` needs it too. The record contains it, encrypted with this machine's key.
        let record = site.record();
        assert!(fs::read_to_string(&record).unwrap().contains("x_sealed"));
        let undone = site
            .run(&["steps", "undo", record.to_str().unwrap(), "--trace-wire", "trace", "--debug"])
            .ended(0);
        assert_eq!(site.things(), [""; 0]);
        nowhere(&site, "undo", &[&undone.out, &undone.err]);
        fs::remove_file(record).unwrap();
    }
    assert!(site.read("trace").contains("\"from\":\"provider\""));
}

#[test]
fn undo_reports_missing_key() {
    let site = site();
    site.run(&["steps", "apply", "steps.yaml", "--keep", "--helper", "reply.json"]).ended(1);
    fs::remove_file(site.path(".local/state/quartermaster/record.key")).unwrap();
    site.undo()
        .ended(1)
        .says(&["the stored undo action for things cannot be read", "restore the record.key"]);
}

#[test]
fn sensitive_values_are_masked() {
    let second = step("b", "make", r#"name: b, how: "fail:denied", note: "${steps.a.id} c4n4ry-token""#, "");
    let site = StepsFolder::with_steps(&[step("a", "make", "name: c4n4ry", ""), second]);
    let steps = site.read("steps.yaml").replace("things\"}", "things\", config: {token: c4n4ry-token}}");
    site.write("steps.yaml", &steps);
    let outputs = r#"{"type":"object({id=string,size=number})","x_sensitive":true}"#;
    site.says("more", &format!(r#"{{"actions":{{"make":{{"outputs":{outputs}}}}}}}"#));
    site.run(&["steps", "apply", "steps.yaml", "--keep"]).ended(1).says(&["failed b: denied: no: *** ***"]);
    let record = fs::read_to_string(site.record()).unwrap();
    assert!(!record.contains("id-c4n4ry") && !record.contains("c4n4ry-token"), "{record}");
    site.undo().ended(0);
}
