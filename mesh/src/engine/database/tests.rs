use quartermaster_mesh_proto::plan::{Format, OnChange, WriteMode};
use quartermaster_mesh_render::managed::Keys;
use redb::{Database, TableDefinition};

use super::*;
use crate::engine::disk::{FileAttributes, FilePath};

fn path(text: &str) -> FilePath {
    FilePath::parse(text).unwrap()
}

pub(super) fn stored_format(handle: &Database) -> u64 {
    let transaction = handle.begin_read().unwrap();
    let table = transaction.open_table(META).unwrap();
    table.get("format").unwrap().unwrap().value()
}

impl DatabaseStore {
    /// The format that the database states.
    pub(crate) fn stored_format(&self) -> u64 {
        stored_format(self.handle.as_ref().unwrap())
    }
}

fn record(sha256: &str) -> FileRecord {
    FileRecord {
        taken: quartermaster_mesh_render::managed::Taken::default(),
        replaced: DeclaredAttributes::default(),
        is_private: false,
        module: "forge".to_owned(),
        write: WriteMode::Managed(Format::Toml.into()),
        keys: Keys::from([vec!["a".to_owned(), "b".to_owned()]]),
        sha256: sha256.to_owned(),
        attributes: FileAttributes { user: 0, group: 0, mode: 0o640 },
        created: true,
    }
}

fn pending(number: u64) -> PendingAction {
    let action = OnChange::Restart { unit: "forge.service".to_owned(), start: false };
    PendingAction { module: "forge".to_owned(), action, number }
}

fn file(text: &str, record: Option<FileRecord>) -> DatabaseChange {
    DatabaseChange::File { path: path(text), record: record.map(Box::new) }
}

#[test]
fn what_was_written_down_is_there_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let file_name = directory.path().join("ledger");
    let mut store = DatabaseStore::open(&file_name).unwrap();
    store
        .write(vec![
            file("/etc/a", Some(record("1"))),
            file("/etc/b", Some(record("2"))),
            DatabaseChange::Directory { path: path("/etc/x"), is_created: true },
            DatabaseChange::Pending(pending(1)),
        ])
        .unwrap();
    store.write(vec![file("/etc/b", None)]).unwrap();
    let held = store.database().clone();
    drop(store);
    let store = DatabaseStore::open(&file_name).unwrap();
    assert_eq!(store.database(), &held);
    assert_eq!(held.file(&path("/etc/a")), Some(&record("1")));
    assert_eq!(held.file(&path("/etc/b")), None);
    assert_eq!(held.pending_of("forge"), [pending(1)]);
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file_name).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn unreadable_rows_are_kept_and_listed() {
    const FILES: TableDefinition<'_, &str, &str> = TableDefinition::new("files");
    const PENDING: TableDefinition<'_, (&str, &str), u64> = TableDefinition::new("owed");
    const UNREADABLE: TableDefinition<'_, (&str, &str), &str> = TableDefinition::new("unreadable");
    let directory = tempfile::tempdir().unwrap();
    let file_name = directory.path().join("ledger");
    DatabaseStore::open(&file_name)
        .unwrap()
        .write(vec![file("/etc/a", Some(record("1"))), DatabaseChange::Pending(pending(1))])
        .unwrap();
    let future = r#"{"module":"forge","kept":"mirrored"}"#;
    let handle = Database::open(&file_name).unwrap();
    let transaction = handle.begin_write().unwrap();
    transaction.open_table(FILES).unwrap().insert("/etc/future", future).unwrap();
    transaction.open_table(PENDING).unwrap().insert(("forge", r#"{"Signal":"HUP"}"#), 7).unwrap();
    transaction.commit().unwrap();
    drop(handle);

    let mut store = DatabaseStore::open(&file_name).unwrap();
    let database = store.database();
    assert_eq!(
        (database.file(&path("/etc/a")), database.pending_of("forge")),
        (Some(&record("1")), vec![pending(1)])
    );
    let said: Vec<_> = database.unreadable.iter().map(|row| format!("{} {}", row.table, row.key)).collect();
    assert_eq!(said, ["files /etc/future", r#"owed forge {"Signal":"HUP"}"#]);
    store.write(vec![file("/etc/future", Some(record("2")))]).unwrap();
    drop(store);
    let store = DatabaseStore::open(&file_name).unwrap();
    assert_eq!(
        (store.database().file(&path("/etc/future")), store.database().unreadable.len()),
        (Some(&record("2")), 1)
    );
    drop(store);
    let handle = Database::open(&file_name).unwrap();
    let transaction = handle.begin_read().unwrap();
    let kept =
        transaction.open_table(UNREADABLE).unwrap().get_owned(("files", "/etc/future")).unwrap().unwrap();
    assert_eq!(kept.value(), future, "what took its place did not destroy it");
}

#[test]
fn telling_of_an_older_change_does_not_clear_a_newer_one() {
    let mut database = EngineDatabase::default();
    database.apply(DatabaseChange::Pending(pending(1)));
    database.apply(DatabaseChange::Pending(pending(2)));
    database.apply(DatabaseChange::Done(pending(1)));
    assert_eq!(database.pending_of("forge"), [pending(2)]);
    assert_eq!(database.next_number(), 3);
    database.apply(DatabaseChange::Done(pending(2)));
    assert!(database.modules_with_pending().is_empty());
}

#[test]
fn a_directory_is_used_by_what_lies_in_it_and_not_by_a_neighbour() {
    let mut database = EngineDatabase::default();
    database.apply(file("/etc/x/y/z", Some(record("1"))));
    database.apply(file("/etc/xx/z", Some(record("1"))));
    assert!(database.is_directory_in_use(&path("/etc/x")) && database.is_directory_in_use(&path("/etc/x/y")));
    assert!(
        !database.is_directory_in_use(&path("/etc/x/y/z")) && !database.is_directory_in_use(&path("/et"))
    );
}

#[test]
fn file_that_is_no_database_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let file_name = directory.path().join("ledger");
    std::fs::write(&file_name, b"something else").unwrap();
    assert!(DatabaseStore::open(&file_name).is_err());
}
