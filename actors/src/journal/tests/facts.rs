//! Tests that facts are kept in the journal's file and not in memory, also when that file is replaced.

use quartermaster_proto::choria::identity::Identity;

use crate::journal::{HistoryLimits, JournalHandle};

fn host(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

/// Does the work of the journal's actor.
fn commit(journal: &JournalHandle) {
    let state = &mut *journal.lock();
    let writes = std::mem::take(&mut state.queue);
    state.file.as_ref().unwrap().write(&writes).unwrap();
    state.journal.note_written(&writes);
}

fn with_facts(directory: &std::path::Path, names: &[&str]) -> JournalHandle {
    let (journal, _) = JournalHandle::open(directory, HistoryLimits::STANDARD, 0).unwrap();
    for name in names {
        journal.put(format!("snapshot.{name}"), &"sealed");
        journal.put_facts(&host(name), name.as_bytes().into());
    }
    commit(&journal);
    journal
}

#[test]
fn written_facts_leave_memory_and_are_deleted_with_their_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let journal = with_facts(directory.path(), &["web1", "web2"]);
    assert!(journal.lock().journal.unwritten_facts.is_empty());

    journal.delete_snapshot(&host("web2"));
    commit(&journal);
    drop(journal);

    let journal = with_facts(directory.path(), &[]);
    let found = ["web1", "web2"].map(|name| journal.facts(&host(name)).unwrap());
    assert_eq!(found, [Some(b"web1".as_slice().into()), None]);
    assert!(journal.lock().journal.unwritten_facts.is_empty());
}

#[test]
fn facts_outlast_a_stop_with_a_full_disk() {
    let directory = tempfile::tempdir().unwrap();
    let journal = with_facts(directory.path(), &["web1"]);
    journal.folder.as_ref().unwrap().set_aside(0);
    drop(journal);

    let journal = with_facts(directory.path(), &[]);
    assert_eq!(journal.facts(&host("web1")).unwrap().as_deref(), Some(b"web1".as_slice()));
}
