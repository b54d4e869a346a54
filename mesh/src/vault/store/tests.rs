use std::cell::Cell;
use std::fs;
use std::path::PathBuf;

use quartermaster_kit::time::WallClock;
use redb::ReadableDatabase as _;

use super::{UNREADABLE, VALUES, *};
use crate::vault::key::StoreKey;

/// Early enough that changes are numbered from 1.
const NOW: WallClock = WallClock::from_seconds(0);

thread_local! {
    pub(super) static HASHED_ROWS: Cell<usize> = const { Cell::new(0) };
}

struct Place {
    directory: tempfile::TempDir,
}

impl Place {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("vault")
    }

    fn open(&self) -> SecretStore {
        self.open_with(1).unwrap()
    }

    fn open_with(&self, key: u8) -> Result<SecretStore, StorageError> {
        SecretStore::open(&self.file(), StoreKey::new([key; 32]))
    }
}

fn value(text: &str) -> SecretValue {
    SecretValue::new(text.as_bytes().to_vec())
}

fn text(store: &SecretStore, name: &str) -> Option<(String, u64)> {
    let held = store.get(name).unwrap()?;
    Some((String::from_utf8(held.expose().to_vec()).unwrap(), store.highest_version_of(&[name])))
}

fn notice(subject: &str, payload: &str) -> Announcement {
    Announcement { subject: subject.to_owned(), payload: payload.as_bytes().to_vec() }
}

#[test]
fn values_outlive_a_restart_and_are_nowhere_in_the_file() {
    let place = Place::new();
    let mut store = place.open();
    assert_eq!(store.put("own/a/x", &value("canary-one"), NOW, &[]).unwrap(), 1);
    assert_eq!(store.put("own/a/y", &value("canary-two"), NOW, &[]).unwrap(), 2);
    assert_eq!(store.put("own/a/x", &value("canary-three"), NOW, &[]).unwrap(), 3);
    drop(store);
    let bytes = fs::read(place.file()).unwrap();
    assert!(!bytes.windows(6).any(|part| part == b"canary"));
    let store = place.open();
    assert_eq!(text(&store, "own/a/x"), Some(("canary-three".to_owned(), 3)));
    assert_eq!(text(&store, "own/a/z"), None);
    assert_eq!(store.list(), [("own/a/x".to_owned(), 3), ("own/a/y".to_owned(), 2)]);
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(place.file()).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    assert_eq!(format!("{:?}", store.get("own/a/x").unwrap().unwrap()), "SecretValue([redacted])");
}

#[test]
fn versions_never_fall_also_over_a_deletion() {
    let place = Place::new();
    let mut store = place.open();
    store.put("a", &value("1"), NOW, &[]).unwrap();
    store.put("b", &value("2"), NOW, &[]).unwrap();
    assert!(store.delete("b", NOW, &[]).unwrap());
    assert!(!store.delete("b", NOW, &[]).unwrap());
    assert_eq!((store.highest_version_of(&["a", "b"]), store.highest_version_of(&["c"])), (3, 0));
    let mut store = {
        drop(store);
        place.open()
    };
    assert_eq!(text(&store, "b"), None);
    assert_eq!(store.put("b", &value("4"), NOW, &[]).unwrap(), 4);
}

#[test]
fn a_change_after_a_restore_has_a_higher_number_than_any_before() {
    let place = Place::new();
    let backup = place.directory.path().join("backup");
    let at = WallClock::from_seconds;
    place.open().put("a", &value("1"), at(100), &[]).unwrap();
    fs::copy(place.file(), &backup).unwrap();
    let lost = place.open().put("a", &value("2"), at(200), &[]).unwrap();
    fs::copy(&backup, place.file()).unwrap();
    let mut store = place.open();
    assert_eq!(text(&store, "a"), Some(("1".to_owned(), 100_000)));
    assert!(store.put("a", &value("3"), at(201), &[]).unwrap() > lost);
}

#[test]
fn a_new_key_seals_everything_anew() {
    let place = Place::new();
    let mut store = place.open();
    store.put("a", &value("1"), NOW, &[]).unwrap();
    store.put("b", &value("2"), NOW, &[]).unwrap();
    store.delete("b", NOW, &[]).unwrap();
    let transaction = store.database().unwrap().begin_read().unwrap();
    let old = transaction.open_table(VALUES).unwrap().get("a").unwrap().unwrap().value().1.unwrap().to_vec();
    drop(transaction);
    let has_old = || fs::read(place.file()).unwrap().windows(old.len()).any(|part| part == old);
    assert!(has_old());
    store.rekey(StoreKey::new([2; 32])).unwrap();
    assert!(!has_old());
    assert_eq!(text(&store, "a"), Some(("1".to_owned(), 1)));
    drop(store);
    assert!(matches!(place.open_with(1), Err(StorageError::OtherKey)));
    let store = place.open_with(2).unwrap();
    assert_eq!((text(&store, "a"), store.next_change(NOW)), (Some(("1".to_owned(), 1)), 4));
}

/// Modifies rows directly in the database.
fn meddle(
    store: &SecretStore,
    act: impl Fn(&mut redb::Table<'_, &'static str, (u64, Option<&'static [u8]>)>),
) {
    let transaction = store.database().unwrap().begin_write().unwrap();
    act(&mut transaction.open_table(VALUES).unwrap());
    transaction.commit().unwrap();
}

fn row(store: &SecretStore, name: &str) -> (u64, Vec<u8>) {
    let transaction = store.database().unwrap().begin_read().unwrap();
    let table = transaction.open_table(VALUES).unwrap();
    let row = table.get(name).unwrap().unwrap();
    (row.value().0, row.value().1.unwrap().to_vec())
}

#[test]
fn a_row_that_was_moved_set_back_or_taken_out_is_found() {
    for what in ["moved", "set back", "taken out"] {
        let place = Place::new();
        let mut store = place.open();
        store.put("a", &value("old"), NOW, &[]).unwrap();
        store.put("b", &value("b"), NOW, &[]).unwrap();
        let (old, other) = (row(&store, "a"), row(&store, "b"));
        store.put("a", &value("new"), NOW, &[]).unwrap();
        meddle(&store, |table| {
            let before = match what {
                "moved" => table.insert("a", (other.0, Some(other.1.as_slice()))),
                "set back" => table.insert("a", (old.0, Some(old.1.as_slice()))),
                _ => table.remove("a"),
            };
            drop(before.unwrap());
        });
        assert!(matches!(store.get("a"), Err(StorageError::Tampered { .. })), "{what}, while it is open");
        drop(store);
        assert!(matches!(place.open_with(1), Err(StorageError::Tampered { .. })), "{what}");
    }
}

#[test]
fn a_value_of_a_newer_version_is_kept_and_not_handed_out_and_the_rest_is_served() {
    let place = Place::new();
    let mut store = place.open();
    store.put("a", &value("1"), NOW, &[]).unwrap();
    store.put("new", &value("2"), NOW, &[]).unwrap();
    let (version, mut sealed) = row(&store, "new");
    sealed[0] = 2;
    meddle(&store, |table| drop(table.insert("new", (version, Some(sealed.as_slice()))).unwrap()));
    drop(store);
    let mut store = place.open();
    assert_eq!((text(&store, "a"), store.count_unreadable()), (Some(("1".to_owned(), 1)), 1));
    assert!(matches!(store.get("new"), Err(StorageError::Newer { .. })), "which is not the same as absent");
    assert!(matches!(store.rekey(StoreKey::new([2; 32])), Err(StorageError::Newer { .. })));
    assert_eq!(row(&store, "new"), (version, sealed.clone()));
    store.put("new", &value("3"), NOW, &[]).unwrap();
    assert_eq!((text(&store, "new"), store.count_unreadable()), (Some(("3".to_owned(), 3)), 0));
    let transaction = store.database().unwrap().begin_read().unwrap();
    let kept = transaction.open_table(UNREADABLE).unwrap().get_owned(("new", version)).unwrap().unwrap();
    assert_eq!(kept.value(), sealed, "what took its place did not destroy it");
}

#[test]
fn what_is_to_be_said_goes_with_its_change_and_leaves_when_it_was_said() {
    let place = Place::new();
    let mut store = place.open();
    store.put("a", &value("1"), NOW, &[notice("s.one", "1"), notice("s.two", "1")]).unwrap();
    store.put("a", &value("2"), NOW, &[notice("s.one", "2")]).unwrap();
    drop(store);
    let mut store = place.open();
    let unsent = store.unsent("", 10).unwrap();
    assert_eq!(unsent, [(2, notice("s.one", "2")), (1, notice("s.two", "1"))]);
    assert_eq!(store.unsent("", 1).unwrap().len(), 1);
    store.sent("s.one", 1).unwrap();
    assert_eq!(store.unsent("", 10).unwrap().len(), 2, "an older one was said, the newer one was not");
    store.sent("s.one", 2).unwrap();
    store.sent("s.two", 1).unwrap();
    assert_eq!(store.unsent("", 10).unwrap(), []);
}

#[test]
fn a_file_that_is_no_store_is_refused() {
    let place = Place::new();
    fs::write(place.file(), b"something else").unwrap();
    assert!(place.open_with(1).is_err());
}

#[test]
fn write_hashes_no_other_rows() {
    let place = Place::new();
    let mut store = place.open();

    for number in 0..30 {
        HASHED_ROWS.set(0);
        store.put(&format!("own/app/key/web{number}"), &value("1"), NOW, &[]).unwrap();
        assert!((1..=2).contains(&HASHED_ROWS.get()), "{} with {number} rows", HASHED_ROWS.get());
    }
}

/// A deletion has no encrypted value, so only the head row protects it.
#[test]
fn forged_deletions_are_found() {
    for (name, forged) in [("kept", Some(1)), ("new", Some(1)), ("deleted", Some(2)), ("deleted", None)] {
        let place = Place::new();
        let mut store = place.open();
        store.put("kept", &value("1"), NOW, &[]).unwrap();
        store.put("deleted", &value("2"), NOW, &[]).unwrap();
        store.delete("deleted", NOW, &[]).unwrap();

        meddle(&store, |table| match forged {
            Some(version) => drop(table.insert(name, (version, None)).unwrap()),
            None => drop(table.remove(name).unwrap()),
        });
        store.put("later", &value("3"), NOW, &[]).unwrap();
        drop(store);
        assert!(matches!(place.open_with(1), Err(StorageError::Tampered(_))), "{name} {forged:?}");
    }
}

#[test]
fn summary_survives_rekey_and_restart() {
    let place = Place::new();
    let mut store = place.open();
    let mut ids = BTreeSet::new();
    for name in ["own/a/x", "own/a/x", "pair/db/db/web1/a", "pair/db/db/web1/b", "pair/db/db/web10/a"] {
        store.put(name, &value("1"), NOW, &[]).unwrap();
        assert!(ids.insert(store.secrets().id()));
    }
    store.delete("pair/db/db/web1/b", NOW, &[]).unwrap();
    let id = store.secrets().id();

    store.rekey(StoreKey::new([2; 32])).unwrap();
    store.put("key/web1", &value("no secret"), NOW, &[]).unwrap();

    let check = |store: SecretStore| {
        assert_eq!((store.secrets().count, store.secrets().id()), (3, id));
        assert_eq!(store.secrets().credentials_of("web1"), ["pair/db/db/web1/a"]);
    };
    check(store);
    check(place.open_with(2).unwrap());
}
