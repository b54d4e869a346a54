//! Tests signals: running steps are cancelled, and completed ones are undone.

use quartermaster_test_support::wait::eventually_blocking;
use rustix::process::Signal;

use super::folder::StepsFolder;
use super::observed::lines;
use super::setup::{make, step};

/// The second step never ends by itself.
fn slow() -> StepsFolder {
    StepsFolder::with_steps(&[make("a", ""), make("b", ", how: stuck"), make("c", "")])
}

fn begun(site: &StepsFolder) {
    eventually_blocking("the second step", || site.calls().iter().any(|call| call["attrs"]["name"] == "b"));
}

#[test]
fn signal_cancels_and_undoes_steps() {
    for signal in [Signal::INT, Signal::TERM] {
        let site = slow();
        site.says("more", r#"{"x_extensions":{"cancel":true}}"#);
        let running = site.start(&["steps", "apply", "steps.yaml"]);
        begun(&site);
        running.signal(signal);
        let applied = running.end().ended(1);
        applied.says(&["failed b: cancelled: stopped", "undone a", "interrupted"]);
        assert!(!applied.out.contains("run c"), "{applied:?}");
        assert_eq!(site.asked("cancelled"), 1);
        assert_eq!(site.things(), [""; 0]);
        site.undo().ended(0).says(&["nothing left"]);
    }
}

#[test]
fn finished_steps_can_be_kept() {
    let site = slow();
    site.says("more", r#"{"x_extensions":{"cancel":true}}"#);
    let running = site.start(&["steps", "apply", "steps.yaml", "--keep"]);
    begun(&site);
    running.signal(Signal::INT);
    running.end().ended(1);
    assert_eq!(site.things(), ["id-a"]);
    site.undo().ended(0);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn ignored_cancel_leaves_outcome_unknown() {
    let site = slow();
    let running = site.start(&["steps", "apply", "steps.yaml"]);
    begun(&site);
    running.signal(Signal::TERM);
    let applied = running.end().ended(1);
    applied.says(&[
        "left: step b: the outcome of the call to things make is unknown",
        "undone a",
        "interrupted",
    ]);
    assert_eq!(site.things(), [""; 0]);
}

#[test]
fn signal_interrupts_backoff() {
    let later = step("a", "make", "name: a, how: once, wait: 600000", ", tries: 2");
    let site = StepsFolder::with_steps(&[later]);
    let running = site.start(&["steps", "apply", "steps.yaml"]);
    eventually_blocking("the first attempt", || {
        site.records().first().is_some_and(|record| lines(record).len() == 3)
    });
    running.signal(Signal::INT);
    running.end().ended(1).says(&["failed a: unavailable", "interrupted"]);
    assert_eq!(site.asked("execute"), 1);
}

#[test]
fn record_in_use_is_refused() {
    let site = slow();
    let running = site.start(&["steps", "apply", "steps.yaml"]);
    begun(&site);
    site.undo().ended(1).says(&["in use by another `apply` or `undo`"]);
    drop(running);
}
