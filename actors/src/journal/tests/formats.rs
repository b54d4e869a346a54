//! Tests of the conversion of format 1, and of journals of a newer format. The old rows have the shapes that
//! the first release serialized; `tests/upgrades` opens whole files that it wrote.

use std::path::Path;

use quartermaster_proto::choria::identity::Identity;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, WriteTransaction};
use serde_json::{Value, json};

use crate::journal::state_dir::{FILE, StateDirectory};
use crate::journal::store::{ATTEMPT_ENTRIES, ATTEMPTS, META, ROSTER, STEPS, UNREADABLE};
use crate::journal::{
    HistoryLimits, JournalHandle, LastCommand, RestoredState, SavedState, StateDirError, Unfinished, examine,
};
use crate::model::AttemptResult;
use crate::model::reason::FailureReason;

const NOW: i64 = 1000;

/// A state directory whose journal has this format and these rows.
pub(super) fn directory(format: u64, fill: impl FnOnce(&WriteTransaction)) -> tempfile::TempDir {
    let home = tempfile::tempdir().unwrap();
    drop(StateDirectory::acquire(home.path()).unwrap().open().unwrap());
    let database = Database::open(home.path().join(FILE)).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction.open_table(META).unwrap().insert("format", format).unwrap();
    fill(&transaction);
    transaction.commit().unwrap();
    home
}

fn open(directory: &Path) -> (JournalHandle, RestoredState) {
    JournalHandle::open(directory, HistoryLimits::STANDARD, NOW).unwrap()
}

fn stored_format(directory: &Path) -> u64 {
    let database = Database::open(directory.join(FILE)).unwrap();
    database.begin_read().unwrap().open_table(META).unwrap().get("format").unwrap().unwrap().value()
}

fn standing(stand: &Value, cause: Option<&str>) -> Value {
    json!({
        "stand": stand, "failures": 2, "failing_since_ms": 3, "first_seen_ms": 1, "last_seen_ms": 9,
        "failure": cause.map(|cause| json!({"cause": cause, "error": "no", "at_ms": 4, "helper": null})),
        "newest_event": [u64::MAX, 7], "unfinished": "restart",
    })
}

fn began(host: &str, attempt_id: u64) -> String {
    let standing = standing(&json!({"state": "idle"}), None);
    let began = json!({"cycle": attempt_id, "attempt": 1, "at_ms": 5, "standing": standing});
    json!({"entry": "began", "host": host, "began": began}).to_string()
}

fn attempt(attempt_id: u64, ending: &str) -> Value {
    json!({"attempt": 1, "cycle": attempt_id, "began_ms": 5, "took_ms": 1, "ending": ending})
}

#[test]
fn new_journal_has_format_7() {
    let home = tempfile::tempdir().unwrap();
    drop(open(home.path()));
    assert_eq!(stored_format(home.path()), 7);
}

#[test]
fn every_old_state_is_converted() {
    let held = |ending, confirmed| json!({"state": "held", "ending": ending, "since_ms": 6, "began_ms": 5, "confirmed": confirmed});
    let cooling = json!({"state": "cooling", "since_ms": 6, "until_ms": 8, "began_ms": 5});
    let restarting = |command| SavedState::Restarting { command, since_ms: 6, began_ms: 5 };
    let retrying = |deferred| SavedState::Retrying { since_ms: 6, until_ms: 8, began_ms: 5, deferred };
    let cases = [
        (json!({"state": "idle"}), None, SavedState::Waiting),
        (held("provisioned", true), None, SavedState::Serving { since_ms: 6, by_event: true }),
        (held("provisioned", false), None, restarting(LastCommand::Restart)),
        (held("updating", false), None, restarting(LastCommand::Update)),
        (held("shut_down", false), None, restarting(LastCommand::ShutDown)),
        (held("already_serving", false), None, SavedState::Serving { since_ms: 6, by_event: false }),
        (cooling.clone(), Some(("take_back", "undo")), retrying(false)),
        (cooling.clone(), Some(("busy", "busy")), retrying(false)),
        (cooling, Some(("deferred", "deferred")), retrying(true)),
        (
            json!({"state": "gave_up", "since_ms": 6}),
            Some(("helper", "helper")),
            SavedState::Failed { since_ms: 6 },
        ),
    ];
    let home = directory(1, |transaction| {
        for (number, (stand, cause, _)) in cases.iter().enumerate() {
            let row = standing(stand, cause.map(|(old, _)| old)).to_string();
            transaction
                .open_table(ROSTER)
                .unwrap()
                .insert(format!("web{number}").as_str(), row.as_str())
                .unwrap();
        }
    });
    let (_, found) = open(home.path());
    assert_eq!(found.hosts.len(), cases.len());
    for (host, (stand, cause, state)) in found.hosts.iter().zip(cases) {
        let (server, history) = (&host.server, &host.server.history);
        assert_eq!((server.state, server.unfinished), (state, Some(Unfinished::Restart)), "{stand}");
        assert_eq!(
            (history.failures, history.failing_since, history.newest_event),
            (2, Some(3), Some((u64::MAX, 7)))
        );
        let failure = history.failure.as_ref().map(|failure| (&*failure.cause, failure.at, failure.since));
        assert_eq!(failure, cause.map(|(_, new)| (new, 4, 4)), "{stand}");
    }
}

#[test]
fn every_old_ending_is_converted() {
    use AttemptResult as Result;
    let endings = [
        ("provisioned", Result::Provisioned),
        ("updating", Result::Updating),
        ("shut_down", Result::ShutDown),
        ("already_serving", Result::Serving),
        ("deferred", Result::Deferred),
        ("busy", Result::Busy),
        ("interrupted", Result::Interrupted),
        ("elsewhere", Result::Elsewhere),
        ("taken_back", Result::Undone),
        ("failed", Result::Failed),
        ("lost", Result::Lost),
    ];
    let home = directory(1, |transaction| {
        for (attempt_id, (ending, _)) in (1..).zip(endings) {
            let mut row = attempt(attempt_id, ending);
            row["cause"] = "take_back".into();
            row["steps"] = json!([{"step": "take_back", "tries": 1, "began_ms": 5, "took_ms": 1}]);
            transaction
                .open_table(ATTEMPTS)
                .unwrap()
                .insert(attempt_id, ("web1", row.to_string().as_str()))
                .unwrap();
        }
    });
    let history = open(home.path()).0.history(&Identity::parse("web1").unwrap());
    assert_eq!(history.iter().map(|attempt| attempt.ending).collect::<Vec<_>>(), endings.map(|(_, new)| new));
    assert!(
        history
            .iter()
            .all(|attempt| attempt.cause.as_deref() == Some("undo") && attempt.steps[0].step == "undo")
    );
    assert_eq!(stored_format(home.path()), 7);
}

/// The reasons that are restored for a failure: from a server's own row, and from the start of its attempt.
fn restored_reasons(format: u64, mut failure: Value) -> Vec<Option<FailureReason>> {
    failure["at_ms"] = 4.into();
    failure["since_ms"] = 4.into();
    let server = json!({
        "state": {"name": "waiting"}, "failures": 1, "failure": failure, "first_seen_ms": 1, "last_seen_ms": 9,
    });
    let started = json!({"cycle": 1, "attempt": 2, "at_ms": 5, "server": server});
    let attempt_id = json!({"entry": "started", "host": "web2", "started": started});
    let home = directory(format, |transaction| {
        transaction.open_table(ROSTER).unwrap().insert("web1", server.to_string().as_str()).unwrap();
        transaction
            .open_table(ATTEMPT_ENTRIES)
            .unwrap()
            .insert((1, 0), attempt_id.to_string().as_str())
            .unwrap();
    });

    let (_, found) = open(home.path());
    found.hosts.into_iter().map(|host| host.server.history.failure.unwrap().reason).collect()
}

#[test]
fn old_failures_get_reasons() {
    use FailureReason as R;
    for (cause, error, reason) in [
        ("jwt", "jwt failed after 3 attempts: no reply within 20s", Some(R::NoReply)),
        ("jwt", "jwt failed: the server refused: Incorrect provision token supplied", Some(R::WrongToken)),
        ("restart", "restart failed after 3 attempts: the server refused: no reply", Some(R::Refused)),
        ("jwt", "jwt failed after 3 attempts: invalid reply: not JSON", Some(R::InvalidReply)),
        ("token", "its provisioning token was refused: token is expired", Some(R::ExpiredJwt)),
        ("token", "its provisioning token was refused: it sent no token", Some(R::InvalidJwt)),
        ("seal_key", "could not encrypt its private key: no key", Some(R::Signing)),
        ("pending", "it has no invitation", Some(R::Pending)),
        ("deferred", "inventory: no reply", None),
    ] {
        assert_eq!(restored_reasons(4, json!({"cause": cause, "error": error})), [reason; 2], "{error}");
    }
}

#[test]
fn stored_reason_ignores_the_message() {
    let failure = json!({"cause": "jwt", "reason": "wrong_token", "error": "jwt failed: no reply"});
    assert_eq!(restored_reasons(5, failure), [Some(FailureReason::WrongToken); 2]);
}

#[test]
fn row_of_neither_format_stays() {
    let row = standing(&json!({"state": "sleeping"}), None).to_string();
    let home = directory(1, |transaction| {
        transaction.open_table(ROSTER).unwrap().insert("web1", row.as_str()).unwrap();
    });
    assert!(open(home.path()).1.hosts.is_empty());
    let database = Database::open(home.path().join(FILE)).unwrap();
    let roster = database.begin_read().unwrap().open_table(ROSTER).unwrap();
    assert_eq!(roster.get("web1").unwrap().unwrap().value(), row);
}

/// The second release copied the attempts that it could not read, and went on without them.
#[test]
fn attempt_overtaken_by_second_release_is_not_continued() {
    let home = directory(1, |transaction| {
        for (attempt_id, host) in [(1, "web1"), (2, "web2"), (3, "web3")] {
            let (key, entry) = (format!("{attempt_id} 0"), began(host, attempt_id));
            transaction.open_table(ATTEMPT_ENTRIES).unwrap().insert((attempt_id, 0), entry.as_str()).unwrap();
            transaction
                .open_table(UNREADABLE)
                .unwrap()
                .insert(("cycles", key.as_str()), entry.as_str())
                .unwrap();
        }
        let later = attempt(4, "undone").to_string();
        transaction.open_table(ATTEMPTS).unwrap().insert(4, ("web1", later.as_str())).unwrap();
        let mut serving = standing(&Value::Null, None);
        serving["state"] = json!({"name": "serving", "since_ms": 6, "by_event": true});
        serving.as_object_mut().unwrap().remove("stand");
        transaction.open_table(ROSTER).unwrap().insert("web2", serving.to_string().as_str()).unwrap();
    });
    let (_, found) = open(home.path());
    let hosts: Vec<_> =
        found.hosts.iter().map(|host| (host.host.as_str(), host.interrupted.is_some())).collect();
    assert_eq!(hosts, [("web2", false), ("web3", true)]);
}

#[track_caller]
fn check_refused(directory: &Path, words: &str) {
    let before = std::fs::read(directory.join(FILE)).unwrap();
    for error in [
        examine(directory).unwrap_err(),
        JournalHandle::open(directory, HistoryLimits::STANDARD, NOW).unwrap_err(),
    ] {
        assert!(matches!(error, StateDirError::Newer { .. }) && error.to_string().contains(words), "{error}");
    }
    assert!(std::fs::read(directory.join(FILE)).unwrap() == before, "the file has changed");
    assert_eq!(std::fs::read_dir(directory).unwrap().count(), 3, "the journal, its key and the lock");
}

#[test]
fn newer_journal_is_refused_and_untouched() {
    check_refused(directory(8, |_| {}).path(), "the file has format 8, and this version writes format 7");
}

#[test]
fn newer_journal_is_untouched_after_a_crash() {
    let (home, crashed) = (directory(8, |_| {}), directory(5, |_| {}));
    let database = Database::open(home.path().join(FILE)).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction.open_table(STEPS).unwrap().insert(("web1", 0), "{}").unwrap();
    transaction.commit().unwrap();
    // A copy of an open database needs a repair.
    std::fs::copy(home.path().join(FILE), crashed.path().join(FILE)).unwrap();
    assert!(redb::ReadOnlyDatabase::open(crashed.path().join(FILE)).is_err());
    check_refused(crashed.path(), "format 8");
}

#[test]
fn newer_database_is_refused_and_untouched() {
    let home = directory(3, |_| {});
    let mut bytes = std::fs::read(home.path().join(FILE)).unwrap();
    // Both commit slots of the header begin with the version of the file format.
    for slot in [64, 192] {
        bytes[slot] += 1;
    }
    std::fs::write(home.path().join(FILE), bytes).unwrap();
    check_refused(home.path(), "newer database format");
}

#[test]
fn journal_of_0_4_gets_a_number_that_0_3_refuses() {
    let home = directory(5, |_| {});

    let (journal, found) = open(home.path());
    drop(journal);

    assert_eq!((stored_format(home.path()), found.paused), (7, None));
}
