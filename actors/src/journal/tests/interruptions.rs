//! Tests what a restart finds if the process is interrupted after any journal entry. The journal is restored from
//! the rows that it would write, and the provisioning attempts of several hosts are interleaved in any order.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quartermaster_proto::choria::identity::Identity;

use crate::journal::attempts::{AttemptRecord, HistoryLimits, StepRecord};
use crate::journal::entry::{
    AttemptStarted, Intent, LastCommand, SavedServer, SavedState, ServerHistory, Unfinished,
};
use crate::journal::journal::{Journal, RowChange};
use crate::model::{AttemptResult, PausedBy};

const NOW: i64 = 1_000_000;

/// A change of the journal.
type Entry = Box<dyn Fn(&mut Journal)>;

fn id(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

fn saved(state: SavedState, failures: u32, unfinished: Option<Unfinished>) -> SavedServer {
    let failing_since = (failures > 0).then_some(5);
    let history =
        ServerHistory { failures, failing_since, newest_event: Some((7, 1)), ..ServerHistory::new(1) };
    SavedServer { state, history, unfinished }
}

fn started(host: &str, attempt_id: u64, unfinished: Option<Unfinished>) -> Entry {
    let server = saved(SavedState::Waiting, 0, unfinished);
    let (host, started) = (id(host), AttemptStarted { attempt_id, attempt: 1, at_ms: 10, server });
    Box::new(move |journal| journal.start_attempt(host.clone(), started.clone()))
}

fn step(name: &str) -> StepRecord {
    StepRecord { step: name.into(), tries: 1, began_ms: 11, took_ms: 1, error: None }
}

fn intended(attempt_id: u64, name: &str, material: Option<&'static str>) -> Entry {
    let intent =
        Intent { step: name.into(), at_ms: 20, steps: vec![step("inventory"), step(name)], helper: None };
    Box::new(move |journal| {
        journal.record_intent(attempt_id, intent.clone(), material.map(|text| text.as_bytes().to_vec()));
    })
}

fn confirmed(attempt_id: u64, name: &'static str) -> Entry {
    Box::new(move |journal| journal.confirm(attempt_id, name))
}

fn ended(host: &str, attempt_id: u64, ending: AttemptResult, after: SavedServer) -> Entry {
    let host = id(host);
    let attempt = AttemptRecord {
        attempt: 1,
        attempt_id,
        began_ms: 10,
        took_ms: 30,
        ending,
        cause: None,
        error: None,
        steps: vec![step("inventory")],
        helper: None,
    };
    Box::new(move |journal| journal.end_attempt(host.clone(), attempt.clone(), Some(after.clone()), NOW))
}

/// What is saved of `web1` outside of an attempt.
fn stands(server: Option<SavedServer>) -> Entry {
    Box::new(move |journal| journal.save(id("web1"), server.clone()))
}

fn restarting() -> SavedServer {
    saved(SavedState::Restarting { command: LastCommand::Restart, since_ms: 40, began_ms: 10 }, 0, None)
}

fn retrying(failures: u32, unfinished: Option<Unfinished>) -> SavedServer {
    saved(
        SavedState::Retrying { since_ms: 40, until_ms: 100, began_ms: 10, deferred: false },
        failures,
        unfinished,
    )
}

/// The entries of a successful attempt.
fn good(host: &str, attempt_id: u64) -> Vec<Entry> {
    vec![
        started(host, attempt_id, None),
        intended(attempt_id, "configure", Some("decision")),
        confirmed(attempt_id, "configure"),
        intended(attempt_id, "restart", None),
        ended(host, attempt_id, AttemptResult::Provisioned, restarting()),
    ]
}

/// The rows in the file after these entries, if each change is written at once.
fn file(entries: &[Entry]) -> Vec<RowChange> {
    let mut journal = Journal::new(HistoryLimits::STANDARD);
    let mut rows: BTreeMap<String, RowChange> = BTreeMap::new();
    for entry in entries {
        entry(&mut journal);
    }
    for write in journal.take_writes() {
        match &write {
            RowChange::Entry { attempt_id, number, .. } => {
                drop(rows.insert(format!("c{attempt_id:09}.{number:04}"), write));
            }
            RowChange::DropEntries { attempt_id, entries } => {
                for number in 0..*entries {
                    rows.remove(&format!("c{attempt_id:09}.{number:04}"));
                }
            }
            RowChange::Server { host, text: Some(_) } => drop(rows.insert(format!("s{host}"), write)),
            RowChange::Server { host, text: None } => drop(rows.remove(&format!("s{host}"))),
            RowChange::Value { key, .. } => drop(rows.insert(format!("v{key}"), write)),
            RowChange::Attempt { attempt_id, .. } => drop(rows.insert(format!("a{attempt_id:09}"), write)),
            RowChange::DropAttempt { attempt_id } => drop(rows.remove(&format!("a{attempt_id:09}"))),
            RowChange::Material { host, sealed: Some(_) } => drop(rows.insert(format!("m{host}"), write)),
            RowChange::Material { host, sealed: None } => drop(rows.remove(&format!("m{host}"))),
            RowChange::Step { host, number, .. } => drop(rows.insert(format!("t{host}.{number:04}"), write)),
            RowChange::DropSteps { host, entries } => {
                for number in 0..*entries {
                    rows.remove(&format!("t{host}.{number:04}"));
                }
            }
            RowChange::Pause(Some(_)) => drop(rows.insert("p".into(), write)),
            RowChange::Pause(None) => drop(rows.remove("p")),
            RowChange::Facts { .. } => panic!("no facts are stored"),
            RowChange::Unreadable { .. } => panic!("everything can be read"),
        }
    }
    rows.into_values().collect()
}

/// The journal that is restored after these entries.
fn reread(entries: &[Entry]) -> Journal {
    let mut journal = Journal::new(HistoryLimits::STANDARD);
    for write in file(entries) {
        journal.restore(write).unwrap();
    }
    journal
}

fn has_open_attempts(journal: &Journal) -> bool {
    journal.all_rows().iter().any(|row| matches!(row, RowChange::Entry { .. }))
}

/// Summarizes what a restart finds of one host: how its last attempt ended, its state, what the next attempt has to
/// finish, and whether the input of `configure` is available.
fn found(entries: &[Entry], host: &str) -> String {
    let mut journal = reread(entries);
    journal.interrupt_attempts(NOW);
    let server = journal.servers().find(|(name, _)| **name == id(host)).map(|(_, server)| server.clone());
    let last = journal.history.of(&id(host)).pop().map_or("none", |attempt| attempt.ending.name());
    let server = server.map_or("nothing".to_owned(), |server| {
        let name = match server.state {
            SavedState::Waiting => "waiting",
            SavedState::Restarting { .. } => "restarting",
            SavedState::Serving { .. } => "serving",
            SavedState::Unconfirmed { .. } => "unconfirmed",
            SavedState::Retrying { .. } => "retrying",
            SavedState::Failed { .. } => "left alone",
        };
        format!("{name} {} {:?}", server.history.failures, server.unfinished)
    });
    let decision = if journal.material(&id(host)).is_some() { "decision" } else { "no decision" };
    format!("{last}, {server}, {decision}")
}

/// Checks the result of an interruption after 0, 1, 2 … entries.
#[track_caller]
fn check_cuts(entries: &[Entry], expected: &[&str]) {
    let found: Vec<_> = (0..=entries.len()).map(|cut| found(&entries[..cut], "web1")).collect();
    assert_eq!(found, expected);
}

#[test]
fn interrupted_attempt_resumes_where_it_stopped() {
    check_cuts(
        &good("web1", 1),
        &[
            "none, nothing, no decision",
            "lost, waiting 0 None, no decision",
            "lost, waiting 0 Some(Configure), decision",
            "lost, waiting 0 Some(Restart), no decision",
            "lost, waiting 0 Some(Restarted), no decision",
            "provisioned, restarting 0 None, no decision",
        ],
    );
}

#[test]
fn an_attempt_whose_configure_was_not_answered_keeps_its_decision_for_the_next() {
    check_cuts(
        &[
            started("web1", 1, None),
            intended(1, "configure", Some("decision")),
            ended("web1", 1, AttemptResult::Failed, retrying(1, Some(Unfinished::Configure))),
            started("web1", 2, Some(Unfinished::Configure)),
            intended(2, "configure", Some("decision")),
            confirmed(2, "configure"),
            intended(2, "restart", None),
            ended("web1", 2, AttemptResult::Provisioned, restarting()),
        ],
        &[
            "none, nothing, no decision",
            "lost, waiting 0 None, no decision",
            "lost, waiting 0 Some(Configure), decision",
            "failed, retrying 1 Some(Configure), decision",
            "lost, waiting 0 Some(Configure), decision",
            "lost, waiting 0 Some(Configure), decision",
            "lost, waiting 0 Some(Restart), no decision",
            "lost, waiting 0 Some(Restarted), no decision",
            "provisioned, restarting 0 None, no decision",
        ],
    );
}

/// Checks the record of the interrupted attempt and the number of lost attempts.
#[track_caller]
fn check_told(entries: &[Entry], error: &str, of_last_step: Option<&str>) {
    let mut journal = reread(entries);
    journal.interrupt_attempts(NOW);
    let attempt = journal.history.of(&id("web1")).pop().unwrap();
    assert_eq!(attempt.error.as_deref(), Some(error));
    assert_eq!(attempt.steps.last().and_then(|last| last.error.as_deref()), of_last_step);
    assert_eq!(journal.servers().next().unwrap().1.history.lost, 1);
}

#[test]
fn a_lost_attempt_tells_whether_its_last_step_was_answered() {
    const ENDED: &str = "the instance stopped during the provisioning attempt";
    let entries = good("web1", 1);
    check_told(&entries[..1], &format!("{ENDED}; its completed steps were not recorded"), None);
    check_told(&entries[..2], ENDED, Some("no reply was recorded"));
    check_told(&entries[..3], ENDED, None);
    check_told(&entries[..4], ENDED, Some("no reply was recorded"));
}

#[test]
fn attempt_lost_by_its_actor_is_ended() {
    let mut entries = good("web1", 1);
    entries.pop();
    entries.push(Box::new(|journal| journal.lose_attempt(id("web1"), 1, Some(retrying(1, None)), NOW)));
    entries.push(stands(None));
    let mut journal = reread(&entries);
    assert!(!has_open_attempts(&journal));
    assert!(journal.interrupt_attempts(NOW).is_empty());
    assert!(journal.servers().next().is_none(), "it serves, and is not taken up again");
    let attempt = journal.history.of(&id("web1")).pop().unwrap();
    assert_eq!(attempt.error.as_deref(), Some("an internal task stopped during the provisioning attempt"));
}

#[test]
fn attempts_waits_and_giving_up_survive() {
    let left_alone = Some(saved(SavedState::Failed { since_ms: 90 }, 3, None));
    check_cuts(
        &[
            started("web1", 1, None),
            ended("web1", 1, AttemptResult::Failed, retrying(1, None)),
            stands(Some(retrying(2, None))),
            stands(left_alone),
            stands(None),
            Box::new(|journal| {
                journal.forget(&id("web1"));
            }),
        ],
        &[
            "none, nothing, no decision",
            "lost, waiting 0 None, no decision",
            "failed, retrying 1 None, no decision",
            "failed, retrying 2 None, no decision",
            "failed, left alone 3 None, no decision",
            "failed, nothing, no decision",
            "none, nothing, no decision",
        ],
    );
}

#[test]
fn interrupted_shutdown_or_update_leaves_nothing_unfinished() {
    for name in ["shutdown", "update"] {
        let mut journal = reread(&[started("web1", 1, None), intended(1, name, None)]);
        let interrupted = journal.interrupt_attempts(NOW);
        assert_eq!(interrupted[&id("web1")].last_change, Some((name.to_owned(), 20)));
        assert_eq!(journal.servers().next().unwrap().1.unfinished, None);
    }
}

#[test]
fn a_pause_is_in_force_until_it_is_ended() {
    let pause = PausedBy { who: "ann".into(), why: "switch".into(), since: 5, automatic: false };
    let stored = pause.clone();
    let entries: [Entry; 2] = [
        Box::new(move |journal| journal.pause(Some(stored.clone()))),
        Box::new(|journal| journal.pause(None)),
    ];
    assert_eq!(reread(&entries[..1]).paused.as_ref(), Some(&pause));
    assert_eq!(reread(&entries).paused.as_ref(), None);
}

#[test]
fn attempts_are_never_numbered_twice() {
    assert_eq!(reread(&[started("web1", 41, None)]).next_attempt_id(), 42);
    assert_eq!(reread(&good("web1", 41)).next_attempt_id(), 42);
}

#[test]
fn finished_attempts_leave_only_history_and_server_state() {
    let entries: Vec<_> = (1..=500).flat_map(|attempt_id| good("web1", attempt_id)).collect();
    let rows = file(&entries);
    // Twenty attempts of one host and its state, but no entries of a running attempt.
    assert_eq!(rows.len(), 21);
}

proptest! {
    /// Interleaves the attempts of several hosts in any order and interrupts them anywhere.
    ///
    /// Every started attempt must be found exactly once, and a new file with the whole state must give the same
    /// journal.
    #[test]
    fn any_order_cut_anywhere_loses_no_host(order in prop::collection::vec(0usize..4, 0..40), cut in 0usize..40) {
        let names = ["a", "b", "c", "d"];
        let mut left: Vec<_> = (1..).zip(names).map(|(attempt_id, name)| good(name, attempt_id).into_iter()).collect();
        let entries = order.iter().filter_map(|host| Some((names[*host], left[*host].next()?))).take(cut);
        let (seen, entries): (BTreeSet<_>, Vec<_>) = entries.unzip();
        let mut journal = reread(&entries);
        let mut again = Journal::new(HistoryLimits::STANDARD);
        for write in journal.all_rows() {
            again.restore(write).unwrap();
        }
        for journal in [&mut journal, &mut again] {
            journal.interrupt_attempts(NOW);
            for host in seen.iter().copied().map(id) {
                prop_assert_eq!(journal.history.of(&host).len(), 1);
                prop_assert!(journal.servers().any(|(name, _)| *name == host));
            }
            prop_assert!(!has_open_attempts(journal));
        }
        prop_assert_eq!(journal.all_rows(), again.all_rows());
    }
}
