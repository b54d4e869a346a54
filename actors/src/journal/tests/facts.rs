//! Tests that facts, details and attempts are kept in the journal's file and not in memory, even when that file is
//! replaced.

use quartermaster_proto::choria::identity::Identity;

use crate::journal::{AttemptRecord, HistoryLimits, JournalHandle, ServerDetails};

pub(super) fn host(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

/// Does the work of the journal's actor.
pub(super) fn commit(journal: &JournalHandle) {
    let state = &mut *journal.lock();
    let writes = std::mem::take(&mut state.queue);
    state.file.as_ref().unwrap().write(&writes).unwrap();
    state.journal.release_written_rows(&writes);
}

pub(super) fn with_facts(home: &std::path::Path, names: &[&str]) -> JournalHandle {
    let (journal, _) = JournalHandle::open(home, HistoryLimits::STANDARD, 0).unwrap();
    for name in names {
        journal.put(format!("snapshot.{name}"), &"sealed");
        journal.put_facts(&host(name), name.as_bytes().into());
    }
    commit(&journal);
    journal
}

#[test]
fn written_facts_leave_memory_and_are_deleted_with_their_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let journal = with_facts(home.path(), &["web1", "web2"]);
    assert!(journal.lock().journal.unwritten_facts.is_empty());

    journal.delete_snapshot(&host("web2"));
    commit(&journal);
    drop(journal);

    let journal = with_facts(home.path(), &[]);
    let found = ["web1", "web2"].map(|name| journal.facts(&host(name)).unwrap());
    assert_eq!(found, [Some(b"web1".as_slice().into()), None]);
    assert!(journal.lock().journal.unwritten_facts.is_empty());
}

#[test]
fn facts_outlast_a_stop_with_a_full_disk() {
    let home = tempfile::tempdir().unwrap();
    let journal = with_facts(home.path(), &["web1"]);
    journal.directory.as_ref().unwrap().set_aside(0);
    drop(journal);

    let journal = with_facts(home.path(), &[]);
    assert_eq!(journal.facts(&host("web1")).unwrap().as_deref(), Some(b"web1".as_slice()));
}

#[test]
fn details_and_attempts_leave_memory_and_reach_a_new_file() {
    let home = tempfile::tempdir().unwrap();
    let journal = with_facts(home.path(), &[]);
    let web1 = host("web1");
    let attempt = r#"{"attempt": 1, "cycle": 7, "began_ms": 5, "took_ms": 1, "ending": "provisioned"}"#;
    let attempt: AttemptRecord = serde_json::from_str(attempt).unwrap();
    let expected = (vec![attempt.clone()], Some(ServerDetails::reported("0.30.0", 5)));

    journal.change(|journal| journal.end_attempt(web1.clone(), attempt, None, 5));
    journal.save_details(&web1, ServerDetails::reported("0.30.0", 5));
    commit(&journal);
    assert_eq!(journal.lock().journal.history.json_in_memory(7), None);
    assert_eq!(journal.lock().journal.values["details.web1"].text(), None);
    assert_eq!((journal.history(&web1), journal.details(&web1)), expected);

    {
        let state = &mut *journal.lock();
        state.journal.reload(&state.reader);
        journal.directory.as_ref().unwrap().rewrite(&state.journal.all_rows(), &state.reader).unwrap();
    }
    drop(journal);

    let journal = with_facts(home.path(), &[]);
    assert_eq!(journal.lock().journal.history.json_in_memory(7), None);
    assert_eq!((journal.history(&web1), journal.details(&web1)), expected);
}
