//! Tests that provider steps wait for an operator while a row that may concern their server can't be read.

use std::path::Path;
use std::time::{Duration, Instant};

use quartermaster_kit::provider::{Invocation, Members};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_providers::steps::LedgerRecord;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, WriteTransaction};

use super::formats::directory;
use crate::host::Resume;
use crate::journal::secrets::encode_record;
use crate::journal::state_dir::{FILE, StateDirectory};
use crate::journal::store::{ATTEMPT_ENTRIES, FORMAT, ROSTER, STEPS, UNREADABLE};
use crate::journal::{
    AttemptStarted, Clocks, HistoryLimits, Journal, JournalHandle, SavedServer, SavedState, ServerHistory,
};
use crate::scheduler::{RetryPolicy, Roster, RosterSettings, Sighting};

const NOW: i64 = 1000;
const MINUTE: Duration = Duration::from_mins(1);
const GARBLED: &str = r#"{"garbled":true}"#;

fn web1() -> Identity {
    Identity::parse("web1").unwrap()
}

/// A journal in which `web1` has done a step that can be undone, in an attempt or outside of one, and then these
/// changes.
fn journal(in_attempt: bool, spoil: impl FnOnce(&WriteTransaction)) -> tempfile::TempDir {
    let home = directory(FORMAT, |_| {});
    let state = StateDirectory::acquire(home.path()).unwrap();
    let mut journal = Journal::default();
    if in_attempt {
        let server =
            SavedServer { state: SavedState::Waiting, history: ServerHistory::new(NOW), unfinished: None };
        journal.start_attempt(web1(), AttemptStarted { attempt_id: 1, attempt: 1, at_ms: NOW, server });
    }
    let (step, none) = ("dns".to_owned(), Some(Members::new()));
    let undo = Some(vec![Invocation { action: "drop".into(), attrs: Members::new() }]);
    let (provider, action, key) = ("p".into(), "make".into(), "r/dns".into());
    for record in [
        LedgerRecord::Sent {
            step: step.clone(),
            provider,
            action,
            key,
            attempt: 1,
            at_ms: 0,
            attrs: none.clone(),
        },
        LedgerRecord::Ok { step, ms: 1, outputs: none, undo },
    ] {
        journal.add_step(web1(), encode_record(&record, "web1", state.seal.as_ref()));
    }
    state.open().unwrap().write(&journal.take_writes()).unwrap();
    let database = Database::open(home.path().join(FILE)).unwrap();
    let transaction = database.begin_write().unwrap();
    spoil(&transaction);
    transaction.commit().unwrap();
    home
}

/// Writes the queued changes, as the keeper does.
fn write(journal: &JournalHandle) {
    let state = journal.lock();
    state.file.as_ref().unwrap().write(&state.queue).unwrap();
}

fn start(directory: &Path, now: Instant) -> (JournalHandle, Roster) {
    let (journal, found) = JournalHandle::open(directory, HistoryLimits::STANDARD, NOW).unwrap();
    let mut roster = Roster::new(RosterSettings {
        max_pending: 1000,
        queue: 10,
        in_flight: 2,
        silent: 2,
        interval: MINUTE,
        busy: MINUTE,
        retry: RetryPolicy { first: MINUTE, cap: MINUTE, give_up_after: None },
        confirm_within: MINUTE,
    });
    for host in found.hosts {
        roster.restore(host, Clocks { now, wall_ms: NOW });
    }
    for (host, ledger) in found.hosts_with_only_steps {
        roster.restore_only_steps(host, ledger, now);
    }
    (journal, roster)
}

fn copies(directory: &Path) -> Vec<String> {
    let database = Database::open(directory.join(FILE)).unwrap();
    let table = database.begin_read().unwrap().open_table(UNREADABLE).unwrap();
    table.iter().unwrap().map(|row| row.unwrap().1.value().to_owned()).collect()
}

/// Checks that nothing but `retry` starts the undo, also after another start, and that the row outlives the
/// server.
#[track_caller]
fn check_waits(directory: &Path, row: &str) {
    for _ in 0..2 {
        let mut now = Instant::now();
        let (journal, mut roster) = start(directory, now);
        write(&journal);
        assert_eq!(roster.counts().undecided, 1);
        for event in 0..3 {
            now += 60 * MINUTE;
            roster.handle_timeouts(now, 10);
            roster.notice(&web1(), Sighting::Answered, crate::scheduler::Confirmation::default(), now, 0.5);
            roster.notice(
                &web1(),
                Sighting::Started { event, stamp: 1, now: 1 },
                crate::scheduler::Confirmation::default(),
                now,
                0.5,
            );
            assert!(roster.start_next(now).is_none());
            roster.forget_idle(now);
            assert_eq!(roster.counts().undecided, 1);
        }
        assert!(roster.retry(&web1(), now));
        assert_eq!(roster.start_next(now).unwrap().commitment.resume(), Some(Resume::Undo));
    }
    let (journal, _) = start(directory, Instant::now());
    journal.forget(&web1());
    write(&journal);
    drop(journal);
    assert_eq!(copies(directory), [row]);
}

#[test]
fn readable_steps_are_undone() {
    for in_attempt in [false, true] {
        let (home, now) = (journal(in_attempt, |_| {}), Instant::now());
        assert_eq!(
            start(home.path(), now).1.start_next(now).unwrap().commitment.resume(),
            Some(Resume::Undo)
        );
    }
}

#[test]
fn unreadable_server_blocks_undo() {
    for in_attempt in [false, true] {
        let home = journal(in_attempt, |rows| {
            drop(rows.open_table(ROSTER).unwrap().insert("web1", GARBLED).unwrap());
        });
        check_waits(home.path(), GARBLED);
    }
}

#[test]
fn unreadable_attempt_entry_blocks_undo() {
    let home = journal(true, |rows| {
        drop(rows.open_table(ATTEMPT_ENTRIES).unwrap().insert((1, 1), GARBLED).unwrap());
    });
    check_waits(home.path(), GARBLED);
}

#[test]
fn unreadable_attempt_start_blocks_undo() {
    for row in [GARBLED, r#"{"entry":"planned","host":"web1"}"#] {
        let home = journal(true, |rows| {
            drop(rows.open_table(ATTEMPT_ENTRIES).unwrap().insert((1, 0), row).unwrap());
        });
        check_waits(home.path(), row);
    }
}

#[test]
fn unreadable_step_blocks_undo_of_the_others() {
    let home =
        journal(true, |rows| drop(rows.open_table(STEPS).unwrap().insert(("web1", 2), GARBLED).unwrap()));
    check_waits(home.path(), GARBLED);
}

#[test]
fn unreadable_attempt_of_another_server_blocks_nothing() {
    let row = r#"{"entry":"planned","host":"web2"}"#;
    let home =
        journal(false, |rows| drop(rows.open_table(ATTEMPT_ENTRIES).unwrap().insert((2, 0), row).unwrap()));
    let now = Instant::now();
    assert_eq!(start(home.path(), now).1.start_next(now).unwrap().commitment.resume(), Some(Resume::Undo));
}

#[test]
fn copies_of_unreadable_values_are_never_replaced() {
    let home = directory(FORMAT, |_| {});
    for text in ["one", "two", "one"] {
        let (journal, _) = start(home.path(), Instant::now());
        journal.put("number".to_owned(), &text);
        assert_eq!(journal.values::<u8>("number"), []);
        journal.delete("number");
        write(&journal);
    }
    assert_eq!(copies(home.path()), ["\"one\"", "\"two\""]);
}
