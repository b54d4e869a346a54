//! Tests which attempts are kept and which are removed.

use quartermaster_proto::choria::identity::Identity;

use crate::journal::attempts::{AttemptHistory, AttemptRecord, HistoryLimits};
use crate::model::AttemptResult;

fn id(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

fn attempt(attempt_id: u64, began_ms: i64) -> AttemptRecord {
    AttemptRecord {
        attempt: 1,
        attempt_id,
        began_ms,
        took_ms: 5,
        ending: AttemptResult::Failed,
        cause: Some("helper".into()),
        error: Some("the helper failed".into()),
        steps: vec![],
        helper: None,
    }
}

fn open_attempts(history: &AttemptHistory, host: &str) -> Vec<u64> {
    history.of(&id(host)).into_iter().map(|attempt| attempt.attempt_id).collect()
}

#[test]
fn the_last_attempts_of_a_host_are_kept() {
    let mut history = AttemptHistory::new(HistoryLimits {
        max_per_host: 2,
        max_total: 10,
        bytes: usize::MAX,
        age_ms: 1000,
    });
    for attempt_id in 1..=4 {
        history.add(&id("a"), &attempt(attempt_id, 0).into(), 0);
    }
    history.add(&id("b"), &attempt(5, 0).into(), 0);
    assert_eq!(open_attempts(&history, "a"), [3, 4]);
    assert_eq!(open_attempts(&history, "b"), [5]);
}

#[test]
fn the_oldest_attempts_of_all_make_room() {
    let mut history =
        AttemptHistory::new(HistoryLimits { max_per_host: 5, max_total: 3, bytes: usize::MAX, age_ms: 1000 });
    for attempt_id in 1..=3 {
        assert_eq!(history.add(&id("a"), &attempt(attempt_id, 0).into(), 0), Vec::<u64>::new());
    }
    assert_eq!(history.add(&id("b"), &attempt(4, 0).into(), 0), [1]);
    assert_eq!(history.all_in_memory().count(), 3);
}

#[test]
fn history_is_limited_by_size() {
    let one = serde_json::to_string(&attempt(1, 0)).unwrap().len();
    let limits = HistoryLimits { max_per_host: 20, max_total: 100, bytes: 3 * one, age_ms: 1000 };
    let mut history = AttemptHistory::new(limits);
    for attempt_id in 1..=3 {
        assert_eq!(history.add(&id("a"), &attempt(attempt_id, 0).into(), 0), Vec::<u64>::new());
    }
    assert_eq!(history.add(&id("b"), &attempt(4, 0).into(), 0), [1]);
    // Removed and replaced attempts no longer count towards the size.
    assert_eq!(history.forget(&id("a")), [2, 3]);
    history.add(&id("b"), &attempt(4, 0).into(), 0);
    for attempt_id in 5..=6 {
        assert_eq!(history.add(&id("c"), &attempt(attempt_id, 0).into(), 0), Vec::<u64>::new());
    }
    assert_eq!(history.add(&id("c"), &attempt(7, 0).into(), 0), [4]);
}

#[test]
fn old_attempts_expire() {
    let mut history =
        AttemptHistory::new(HistoryLimits { max_per_host: 5, max_total: 9, bytes: usize::MAX, age_ms: 1000 });
    history.add(&id("a"), &attempt(1, 0).into(), 0);
    assert_eq!(history.add(&id("b"), &attempt(2, 1500).into(), 1500), [1]);
    assert_eq!(open_attempts(&history, "a"), Vec::<u64>::new());
}

#[test]
fn a_forgotten_host_leaves_nothing() {
    let mut history = AttemptHistory::new(HistoryLimits::STANDARD);
    history.add(&id("a"), &attempt(1, 0).into(), 0);
    assert_eq!(history.forget(&id("a")), [1]);
    assert_eq!(history.all_in_memory().count(), 0);
}

#[test]
fn shutdowns_leave_with_their_attempts() {
    let mut history =
        AttemptHistory::new(HistoryLimits { max_per_host: 5, max_total: 4, bytes: usize::MAX, age_ms: 1000 });
    let names = |history: &AttemptHistory, since_ms| -> Vec<String> {
        history.shutdowns_since(since_ms).iter().map(|shutdown| shutdown.name.to_string()).collect()
    };
    for (attempt_id, host, began_ms) in [(1, "a", 0), (2, "b", 0), (3, "c", 0), (4, "d", 100)] {
        let shutdown = AttemptRecord { ending: AttemptResult::ShutDown, ..attempt(attempt_id, began_ms) };
        history.add(&id(host), &shutdown.into(), 100);
    }
    assert_eq!(names(&history, 0), ["a", "b", "c", "d"]);
    assert_eq!(names(&history, 50), ["d"]);

    // This attempt also displaces the oldest one.
    history.add(&id("b"), &attempt(5, 100).into(), 100);
    history.forget(&id("c"));
    assert_eq!(names(&history, 0), ["d"]);
}
