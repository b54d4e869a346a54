//! Tests the copy of a running instance's journal.

use super::facts::{commit, host, with_facts};
use crate::journal::{AttemptRecord, EmptyFile, HistoryLimits, JournalHandle, ServerDetails};

#[test]
fn copy_has_memory_and_disk_as_of_one_moment() {
    let [home, restored] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let journal = with_facts(home.path(), &["web1", "web2", "web3"]);
    let attempt = r#"{"attempt": 1, "cycle": 7, "began_ms": 5, "took_ms": 1, "ending": "provisioned"}"#;
    let attempt: AttemptRecord = serde_json::from_str(attempt).unwrap();
    journal.change(|journal| journal.end_attempt(host("web1"), attempt.clone(), None, 5));
    journal.save_details(&host("web1"), ServerDetails::reported("0.30.0", 5));
    commit(&journal);

    // These changes are only in memory, as on a full disk. They fill several batches.
    journal.put_facts(&host("web2"), b"newer".as_slice().into());
    journal.delete_snapshot(&host("web3"));
    for number in 0..1500 {
        journal.put(format!("number.{number}"), &number);
    }

    let image = journal.image().unwrap();
    journal.put("number.1500".to_owned(), &1500);
    journal.put_facts(&host("web1"), b"later".as_slice().into());
    journal.forget(&host("web1"));
    commit(&journal);

    let file = std::fs::File::create_new(restored.path().join("journal.redb")).unwrap();
    image.write_to(EmptyFile(file)).unwrap().finish().unwrap();

    let (copy, _) = JournalHandle::open(restored.path(), HistoryLimits::STANDARD, 5).unwrap();
    let facts = ["web1", "web2", "web3"].map(|name| copy.facts(&host(name)).unwrap());
    assert_eq!(facts, [Some(b"web1".as_slice().into()), Some(b"newer".as_slice().into()), None]);
    assert_eq!(copy.history(&host("web1")), [attempt]);
    assert_eq!(copy.details(&host("web1")), Some(ServerDetails::reported("0.30.0", 5)));
    assert_eq!(copy.values::<u32>("number.").len(), 1500);
}
