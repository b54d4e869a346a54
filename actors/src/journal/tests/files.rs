//! Tests of the state directory and its files, including damaged ones.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quartermaster_proto::choria::identity::Identity;
use redb::{
    BackendError, Database, ReadableDatabase as _, ReadableTable as _, StorageBackend, TableDefinition,
};

use crate::journal::attempts::{AttemptRecord, HistoryLimits};
use crate::journal::entry::{AttemptStarted, SavedServer, SavedState, ServerHistory, Unfinished};
use crate::journal::journal::{Journal, RowChange};
use crate::journal::secrets::Seal;
use crate::journal::state_dir::{FILE, StateDirectory};
use crate::journal::store::{JournalFile, StoreError};
use crate::journal::{JournalHandle, StateDirError};
use crate::model::{AttemptResult, PausedBy};

const NOW: i64 = 1_700_000_000_000;

fn id(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

fn saved() -> SavedServer {
    let history = ServerHistory { failures: 3, failing_since: Some(1), ..ServerHistory::new(1) };
    SavedServer { state: SavedState::Failed { since_ms: 5 }, history, unfinished: None }
}

fn some_writes() -> Vec<RowChange> {
    let mut journal = Journal::new(HistoryLimits::STANDARD);
    let started = AttemptStarted { attempt_id: 4, attempt: 2, at_ms: 3, server: saved() };
    let attempt = AttemptRecord {
        attempt: 1,
        attempt_id: 3,
        began_ms: NOW,
        took_ms: 2,
        ending: AttemptResult::Failed,
        cause: Some("helper".into()),
        error: None,
        steps: vec![],
        helper: None,
    };
    let pause = PausedBy { who: "ann".into(), why: String::new(), since: 9, automatic: false };
    journal.end_attempt(id("web1"), attempt.clone(), Some(saved()), NOW);
    journal.start_attempt(id("web2"), started);
    journal.pause(Some(pause));
    journal.take_writes()
}

fn read(store: &JournalFile) -> Vec<RowChange> {
    let mut journal = Journal::new(HistoryLimits::STANDARD);
    store.read(&mut journal).unwrap();
    journal.all_rows()
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn aside(directory: &Path) -> Vec<String> {
    let names =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.contains("aside")).collect()
}

#[test]
fn what_was_written_is_read() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("state");
    let directory = StateDirectory::acquire(&path).unwrap();
    let writes = some_writes();
    directory.open().unwrap().write(&writes).unwrap();
    let mut found = read(&directory.open().unwrap());
    found.sort_by_key(|write| format!("{write:?}"));
    let mut expected = writes;
    expected.sort_by_key(|write| format!("{write:?}"));
    assert_eq!(found, expected);
    assert_eq!(mode(&path), 0o700);
    for file in ["journal.redb", "journal.key", "lock"] {
        assert_eq!(mode(&path.join(file)), 0o600, "{file}");
    }
}

#[test]
fn a_second_instance_on_one_directory_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let first = StateDirectory::acquire(home.path()).unwrap();
    let refused = StateDirectory::acquire(home.path()).unwrap_err();
    assert!(matches!(refused, StateDirError::Taken { .. }), "{refused}");
    assert!(refused.to_string().contains("another instance"), "{refused}");
    drop(first);
    StateDirectory::acquire(home.path()).unwrap();
}

#[test]
fn a_directory_that_cannot_be_created_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("file");
    std::fs::write(&file, "").unwrap();
    let refused = StateDirectory::acquire(&file.join("state")).unwrap_err();
    assert!(matches!(refused, StateDirError::Unusable { .. }), "{refused}");
}

/// Checks that a damaged journal is renamed and a new one is created.
#[track_caller]
fn check_spoilt(spoil: impl FnOnce(&Path)) {
    let home = tempfile::tempdir().unwrap();
    {
        let directory = StateDirectory::acquire(home.path()).unwrap();
        directory.open().unwrap().write(&some_writes()).unwrap();
    }
    let file = home.path().join(FILE);
    spoil(&file);
    let old = std::fs::metadata(&file).unwrap().len();
    let (journal, found) = JournalHandle::open(home.path(), HistoryLimits::STANDARD, NOW).unwrap();
    assert!(journal.is_durable());
    assert_eq!((found.hosts.len(), found.paused), (0, None));
    let aside = aside(home.path());
    assert_eq!(aside, ["journal.redb.aside-20231114T221320.000Z"]);
    assert_eq!(std::fs::metadata(home.path().join(&aside[0])).unwrap().len(), old);
}

#[test]
fn a_file_of_something_else_is_kept_aside() {
    check_spoilt(|file| std::fs::write(file, "this is no database").unwrap());
}

#[test]
fn a_file_cut_short_is_kept_aside() {
    check_spoilt(|file| {
        let bytes = std::fs::read(file).unwrap();
        std::fs::write(file, &bytes[..bytes.len() / 3]).unwrap();
    });
}

#[test]
fn a_file_with_bytes_overwritten_is_kept_aside() {
    check_spoilt(|file| {
        let mut bytes = std::fs::read(file).unwrap();
        for byte in bytes.iter_mut().skip(4096) {
            *byte ^= 0x55;
        }
        std::fs::write(file, bytes).unwrap();
    });
}

#[test]
fn a_database_of_something_else_is_kept_aside() {
    check_spoilt(|file| {
        std::fs::remove_file(file).unwrap();
        let other: TableDefinition<'_, &str, u64> = TableDefinition::new("other");
        let database = Database::create(file).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction.open_table(other).unwrap().insert("x", 1).unwrap();
        transaction.commit().unwrap();
    });
}

/// Writes rows to the journal as a newer version might.
fn write_future(directory: &Path) {
    const ROSTER: TableDefinition<'_, &str, &str> = TableDefinition::new("roster");
    const ATTEMPT_ENTRIES: TableDefinition<'_, (u64, u32), &str> = TableDefinition::new("cycles");
    const STEPS: TableDefinition<'_, (&str, u32), &str> = TableDefinition::new("steps");
    const PAUSE: TableDefinition<'_, (), &str> = TableDefinition::new("pause");
    let database = Database::open(directory.join(FILE)).unwrap();
    let transaction = database.begin_write().unwrap();
    for host in ["web8", "web9"] {
        transaction.open_table(ROSTER).unwrap().insert(host, r#"{"state":{"name":"renewing"}}"#).unwrap();
    }
    transaction.open_table(ATTEMPT_ENTRIES).unwrap().insert((4, 1), r#"{"entry":"planned"}"#).unwrap();
    let record = r#"{"record":"{\"t\":\"reserved\",\"step\":\"ip\"}"}"#;
    transaction.open_table(STEPS).unwrap().insert(("web9", 0), record).unwrap();
    transaction.open_table(PAUSE).unwrap().insert((), r#"{"until":7}"#).unwrap();
    transaction.commit().unwrap();
}

#[test]
fn rows_of_a_newer_version_are_kept_and_count_as_unknown_and_the_rest_is_used() {
    let home = tempfile::tempdir().unwrap();
    StateDirectory::acquire(home.path()).unwrap().open().unwrap().write(&some_writes()).unwrap();
    write_future(home.path());
    let (journal, found) = JournalHandle::open(home.path(), HistoryLimits::STANDARD, NOW).unwrap();
    assert!(journal.is_durable() && aside(home.path()).is_empty());
    assert_eq!(journal.history(&id("web1")).len(), 1);
    assert_eq!(found.paused.map(|pause| pause.who).as_deref(), Some("unknown"), "a pause stays in force");
    let hosts: Vec<_> = found.hosts.iter().map(|found| found.host.as_str()).collect();
    assert_eq!(hosts, ["web1", "web2", "web9"], "of web8 nothing is known that could be done twice");
    assert_eq!(found.hosts[1].server.unfinished, Some(Unfinished::Configure), "it may have been sent");
    assert_eq!(found.hosts[2].server.state, SavedState::Failed { since_ms: NOW });
    let left = found.hosts[2].steps.as_ref().unwrap().left();
    assert!(left.iter().any(|left| left.step == "ip" && left.asks_operator()), "{left:?}");
    assert_eq!(found.hosts_with_only_steps, []);

    // The copies are kept even if the original rows are overwritten.
    drop(journal);
    assert_copied(home.path());
}

fn assert_copied(directory: &Path) {
    const UNREADABLE: TableDefinition<'_, (&str, &str), &str> = TableDefinition::new("unreadable");
    let database = Database::open(directory.join(FILE)).unwrap();
    let transaction = database.begin_read().unwrap();
    let table = transaction.open_table(UNREADABLE).unwrap();
    for (name, key) in [("roster", "web8"), ("roster", "web9"), ("cycles", "4 1"), ("pause", "")] {
        assert!(table.get((name, key)).unwrap().is_some(), "{name} {key}");
    }
}

#[test]
fn a_new_file_after_a_disk_error_has_the_rows_of_a_newer_version_too() {
    let home = tempfile::tempdir().unwrap();
    let directory = StateDirectory::acquire(home.path()).unwrap();
    directory.open().unwrap().write(&some_writes()).unwrap();
    write_future(home.path());
    let store = directory.open().unwrap();
    let mut journal = Journal::new(HistoryLimits::STANDARD);
    store.read(&mut journal).unwrap();
    drop(store);
    // One of the servers is seen again, so its row is overwritten.
    journal.save(id("web8"), Some(saved()));
    drop(directory.rewrite(&journal.all_rows(), &directory.open_latest_read_only()).unwrap());

    let database = Database::open(home.path().join(FILE)).unwrap();
    let transaction = database.begin_read().unwrap();
    let roster = transaction.open_table(TableDefinition::<&str, &str>::new("roster")).unwrap();
    let row = |host: &str| roster.get(host).unwrap().unwrap().value().to_owned();
    assert!(row("web9").contains("renewing") && !row("web8").contains("renewing"));
    let pause = transaction.open_table(TableDefinition::<(), &str>::new("pause")).unwrap();
    assert_eq!(pause.get(()).unwrap().unwrap().value(), r#"{"until":7}"#);
    drop((roster, pause, transaction, database));
    assert_copied(home.path());
}

#[test]
fn only_the_newest_few_are_kept_aside() {
    let home = tempfile::tempdir().unwrap();
    let directory = StateDirectory::acquire(home.path()).unwrap();
    for second in 0..8 {
        drop(directory.open().unwrap());
        directory.rename_aside(NOW + second * 1000).unwrap().unwrap();
    }
    let mut aside = aside(home.path());
    aside.sort();
    assert_eq!(aside.len(), 5);
    assert_eq!(aside[0], "journal.redb.aside-20231114T221323.000Z");
}

#[test]
fn a_new_file_takes_the_place_of_whatever_is_there() {
    let home = tempfile::tempdir().unwrap();
    let directory = StateDirectory::acquire(home.path()).unwrap();
    std::fs::write(home.path().join(FILE), "no database").unwrap();
    drop(directory.rewrite(&some_writes(), &directory.open_latest_read_only()).unwrap());
    assert_eq!(read(&directory.open().unwrap()).len(), some_writes().len() + 1, "with the stamp of the file");
    assert!(!home.path().join("journal.redb.new").exists());
}

#[test]
fn what_was_sealed_opens_with_its_key_and_for_its_host_only() {
    let seal = Seal::new(&Seal::make_key().unwrap()).unwrap();
    let sealed = seal.encrypt("web1", "secret").unwrap();
    assert!(!sealed.windows(6).any(|bytes| bytes == b"secret"));
    assert_eq!(seal.decrypt("web1", &sealed).unwrap().as_str(), "secret");
    assert!(seal.decrypt("web2", &sealed).is_none());
    let other = Seal::new(&Seal::make_key().unwrap()).unwrap();
    assert!(other.decrypt("web1", &sealed).is_none());
    assert!(seal.decrypt("web1", &sealed[..5]).is_none());
    assert_ne!(seal.encrypt("web1", "secret").unwrap(), sealed);
}

/// A disk that becomes full.
#[derive(Debug)]
struct FullDisk {
    under: redb::backends::InMemoryBackend,
    is_full: Arc<AtomicBool>,
}

impl FullDisk {
    fn room(&self) -> Result<(), BackendError> {
        if self.is_full.load(Ordering::SeqCst) {
            Err(io::Error::from(io::ErrorKind::StorageFull).into())
        } else {
            Ok(())
        }
    }
}

impl StorageBackend for FullDisk {
    fn len(&self) -> Result<u64, BackendError> {
        self.under.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.under.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.room().and_then(|()| self.under.set_len(len))
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        self.room().and_then(|()| self.under.sync_data())
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.room().and_then(|()| self.under.write(offset, data))
    }
}

#[test]
fn a_full_disk_is_an_error_that_says_so() {
    let is_full = Arc::new(AtomicBool::new(false));
    let disk = FullDisk { under: redb::backends::InMemoryBackend::new(), is_full: Arc::clone(&is_full) };
    let store = JournalFile::from_database(Database::builder().create_with_backend(disk).unwrap()).unwrap();
    store.write(&some_writes()).unwrap();
    is_full.store(true, Ordering::SeqCst);
    let error = StoreError::from(store.write(&some_writes()).unwrap_err());
    let StoreError::Io(source) = &error else { panic!("{error}") };
    assert_eq!(source.kind(), io::ErrorKind::StorageFull);
}

#[test]
fn a_file_that_sees_twenty_thousand_attempts_does_not_grow_for_ever_slow() {
    let home = tempfile::tempdir().unwrap();
    let directory = StateDirectory::acquire(home.path()).unwrap();
    let store = directory.open().unwrap();
    let mut journal =
        Journal::new(HistoryLimits { max_per_host: 3, max_total: 500, bytes: usize::MAX, age_ms: i64::MAX });
    let size = |directory: &Path| std::fs::metadata(directory.join(FILE)).unwrap().len();
    let mut round = |rounds: std::ops::Range<u64>| {
        for batch in rounds {
            for attempt_id in batch * 100..(batch + 1) * 100 {
                let host = id(&format!("web{}", attempt_id % 400));
                let started = AttemptStarted { attempt_id, attempt: 2, at_ms: 3, server: saved() };
                journal.start_attempt(host.clone(), started);
                let attempt = AttemptRecord {
                    attempt: 1,
                    attempt_id,
                    began_ms: NOW,
                    took_ms: 2,
                    ending: AttemptResult::Failed,
                    cause: None,
                    error: Some("x".repeat(200)),
                    steps: vec![],
                    helper: None,
                };
                journal.end_attempt(host, attempt.clone(), Some(saved()), NOW);
            }
            store.write(&journal.take_writes()).unwrap();
        }
    };
    round(0..50);
    let early = size(home.path());
    round(50..200);
    assert!(size(home.path()) <= 2 * early, "from {early} to {}", size(home.path()));
}
