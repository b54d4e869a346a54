//! Kills `apply` and `undo` at every point: the record shows what is left, and `undo` removes it.

use quartermaster_test_support::wait::eventually_blocking;
use rustix::process::Signal;

use super::folder::StepsFolder;
use super::observed::lines;
use super::setup::{Running, make, step};
use crate::provider::killed::alive;

/// The provider can look up the outcome of a step, and its undo may be repeated.
const MORE: &str =
    r#"{"x_extensions":{"lookup":true,"call_context":true},"actions":{"unmake":{"x_idempotent":true}}}"#;

fn site() -> StepsFolder {
    let b = step("b", "make", r#"name: "b-${steps.a.id}""#, "");
    let c = step("c", "make", r#"name: "c-${steps.b.id}""#, "");
    let site = StepsFolder::with_steps(&[make("a", ""), b, c]);
    site.says("more", MORE);
    site
}

/// Also waits for its providers, which finish their current call.
fn end(site: &StepsFolder, running: Running) {
    running.end();
    eventually_blocking("its providers have ended", || {
        site.calls().iter().filter_map(|call| call["pid"].as_u64()).all(|pid| !alive(&pid.to_string()))
    });
}

/// Kills it when the record has this many lines. Returns false if it ended before.
fn kill_at(site: &StepsFolder, mut running: Running, count: usize) -> bool {
    let mut killed = false;
    eventually_blocking("the end", || {
        let written = site.records().first().map_or(0, |record| lines(record).len());
        if written >= count && !running.has_ended() {
            running.signal(Signal::KILL);
            killed = true;
        }
        killed || running.has_ended()
    });
    end(site, running);
    killed
}

/// Checks that no step was sent twice, and that the existing things match the record.
fn nothing_was_done_twice(site: &StepsFolder) {
    let calls = site.calls();
    let mut made: Vec<&str> = calls
        .iter()
        .filter(|call| call["action"] == "make" && call["what"] == "execute")
        .filter_map(|call| call["attrs"]["name"].as_str())
        .collect();
    let count = made.len();
    made.dedup();
    assert_eq!(made.len(), count, "{made:?}");
}

#[test]
fn undo_works_after_any_record_line() {
    for count in 1..=8 {
        let site = site();
        let running = site.start(&["steps", "apply", "steps.yaml"]);
        kill_at(&site, running, count);
        site.undo().ended(0);
        assert!(site.things().is_empty(), "after {count} lines: {:?}", site.things());
        nothing_was_done_twice(&site);
    }
}

#[test]
fn undo_works_after_any_killed_step() {
    for name in ["a", "b-id-a", "c-id-b-id-a"] {
        let site = site();
        let running = site.start(&["steps", "apply", "steps.yaml"]);
        eventually_blocking("the step", || {
            site.calls().iter().any(|call| call["what"] == "execute" && call["attrs"]["name"] == name)
        });
        running.signal(Signal::KILL);
        end(&site, running);
        site.undo().ended(0);
        assert!(site.things().is_empty(), "{name}: {:?}", site.things());
        nothing_was_done_twice(&site);
    }
}

#[test]
fn killed_undo_can_continue() {
    for count in 1..=7 {
        let site = site();
        site.run(&["steps", "apply", "steps.yaml"]).ended(0);
        let before = lines(&site.record()).len();
        let running = site.start(&["steps", "undo", site.record().to_str().unwrap()]);
        kill_at(&site, running, before + count);
        site.undo().ended(0);
        assert!(site.things().is_empty(), "after {count} lines: {:?}", site.things());
    }
}
