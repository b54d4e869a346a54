//! Tests steps whose outcome is unknown.

use super::folder::StepsFolder;
use super::setup::{make, step};

/// The provider ends after it has done the step, without an answer.
fn dies() -> StepsFolder {
    StepsFolder::with_steps(&[make("a", ", how: die-after")])
}

#[test]
fn unknown_outcome_needs_decision() {
    let site = dies();
    let applied = site.run(&["steps", "apply", "steps.yaml"]).ended(1);
    applied.says(&["failed: step a: ", "left: step a: the outcome of the call to things make is unknown"]);
    assert_eq!((site.asked("execute"), site.things().len()), (1, 1), "it is not repeated by itself");
    let undone = site.undo().ended(1);
    undone.says(&["left: step a: the outcome of the call to things make is unknown", "--decided"]);
    assert_eq!(site.asked("execute"), 1);
    let record = site.record();
    site.run(&["steps", "undo", record.to_str().unwrap(), "--decided"]).ended(0);
    site.undo().ended(0).says(&["nothing left"]);
}

#[test]
fn unknown_outcome_is_looked_up() {
    let site = dies();
    site.says("more", r#"{"x_extensions":{"lookup":true,"call_context":true}}"#);
    site.run(&["steps", "apply", "steps.yaml"]).ended(0).says(&["ok a ("]);
    assert_eq!((site.asked("execute"), site.asked("lookup")), (1, 1));
    site.undo().ended(0);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn idempotent_action_is_repeated() {
    let site = dies();
    site.says("more", r#"{"actions":{"make":{"x_idempotent":true}}}"#);
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    assert_eq!(site.asked("execute"), 2);
    assert_eq!(site.words(), ["began", "sent", "sent", "ok", "end"]);
    site.undo().ended(0);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn ignored_unknown_outcome_is_reported() {
    let site =
        StepsFolder::with_steps(&[step("a", "make", "name: a, how: die-after", ", on_failure: ignore")]);
    let applied = site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    applied.says(&["left: step a: the outcome of the call to things make is unknown", "succeeded"]);

    // The run ends after the crash, so the log must report the crash without promising a restart.
    let crashes: Vec<_> = applied.err.lines().filter(|line| line.contains("Provider crashed")).collect();
    assert!(matches!(crashes[..], [crash] if crash.contains("exited with status 3")), "{applied:?}");
    assert!(!applied.err.to_lowercase().contains("restart"), "{applied:?}");
}
