//! The vault's store: encrypted values with their versions, and the pending announcements of changes.
//!
//! Every change has a number, which becomes the version of its row. The *head row* is an encrypted checksum
//! of all rows, which reveals a row that was removed or replaced by an older one. Each change is one
//! transaction, which also updates the head row. If it fails, nothing is changed.
//!
//! The announcements of a change are stored in the same transaction, so that a crash can't lose them. The
//! state in memory only follows once the transaction is committed.

mod migrate;
mod recovery;
mod rekey;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use quartermaster_common::durable;
use quartermaster_common::file::decode;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::signature::next_serial;
use redb::{
    Builder, Database, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _,
    TableDefinition, WriteTransaction,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use self::recovery::StoreWriteFault;
use self::summary::{RowSum, SecretSummary};
use crate::format::{self, NewerFormat};
use crate::vault::key;
use crate::vault::key::{SealError, StoreKey};

/// Size of the page cache.
const CACHE_BYTES: usize = 8 << 20;
/// The name that the head row is encrypted with. No value has an empty name.
const HEAD_NAME: &str = "";

/// The version of the store's format.
const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
/// The number of the last change, and the encrypted checksum.
const HEAD: TableDefinition<'_, (), (u64, &[u8])> = TableDefinition::new("head");
/// The version and the encrypted value, by name. A deleted value keeps its version.
const VALUES: TableDefinition<'_, &str, (u64, Option<&[u8]>)> = TableDefinition::new("values");
/// The change number and the payload of each pending announcement, by subject.
const OUTBOX: TableDefinition<'_, &str, (u64, &[u8])> = TableDefinition::new("outbox");
/// Copies of rows that this version can't read, by name and version. A row is copied here before it is
/// overwritten.
const UNREADABLE: TableDefinition<'_, (&str, u64), &[u8]> = TableDefinition::new("unreadable");

/// The metadata of a row, which is available without decrypting it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RowState {
    /// The number of the change that wrote the row.
    version: u64,
    /// False if the value was deleted. The version is kept, so that versions never decrease.
    exists: bool,
}

impl RowState {
    /// The bytes for hashes. They include the name's length, so that different rows never have the same.
    fn encode(self, name: &str) -> Vec<u8> {
        #[cfg(test)]
        tests::HASHED_ROWS.set(tests::HASHED_ROWS.get() + 1);

        let length = (name.len() as u64).to_be_bytes();
        [length.as_slice(), name.as_bytes(), &self.version.to_be_bytes(), &[u8::from(self.exists)]].concat()
    }
}

type Rows = BTreeMap<String, RowState>;

fn write_head(
    transaction: &WriteTransaction,
    key: &StoreKey,
    changes: u64,
    sum: RowSum,
) -> Result<(), StorageError> {
    let sealed = key::seal(key, HEAD_NAME, changes, &sum.head(changes))
        .map_err(|error| StorageError::sealing("the integrity record", error))?;
    transaction.open_table(HEAD)?.insert((), (changes, sealed.as_slice()))?;
    Ok(())
}

fn write_announcements(
    transaction: &WriteTransaction,
    change: u64,
    announcements: &[Announcement],
) -> Result<(), StorageError> {
    let mut outbox = transaction.open_table(OUTBOX)?;
    for Announcement { subject, payload } in announcements {
        outbox.insert(subject.as_str(), (change, payload.as_slice()))?;
    }
    Ok(())
}

/// Adds the name of the row to an error of encryption or decryption.
fn row_error(name: &str) -> impl FnOnce(SealError) -> StorageError {
    move |error| StorageError::sealing(&format!("the row of {name}"), error)
}

/// The open store. Values are only decrypted when they are read.
pub struct SecretStore {
    path: PathBuf,
    /// `None` while it can't be opened again.
    database: Option<Database>,
    /// Set after a failed write. The database refuses all further ones until it is opened again.
    fault: Option<StoreWriteFault>,
    key: StoreKey,
    /// The number of the last change.
    changes: u64,
    rows: Rows,
    sum: RowSum,
    secrets: SecretSummary,
    /// Names of values that this version can't read.
    unreadable: BTreeSet<String>,
}

impl SecretStore {
    /// Opens the store at `path`, or creates an empty one with mode 0600.
    ///
    /// All rows are decrypted once, to detect rows that were moved, modified or replaced by older ones. Rows
    /// in the format of a newer version are kept, but can't be read.
    pub fn open(path: &Path, key: StoreKey) -> Result<Self, StorageError> {
        let file = |source| StorageError::File { path: path.display().to_string(), source };
        durable::open_or_create(path, 0o600).map_err(file)?;

        let opened = std::panic::catch_unwind(|| {
            let mut builder = Builder::new();
            builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
            Self::from_database(builder.create(path)?, path, key)
        });
        // redb may panic if the file is damaged.
        opened.unwrap_or_else(|_| Err(StorageError::Corrupt("the file is not a valid database".to_owned())))
    }

    /// Creates the tables that are missing, verifies all rows, and converts an earlier format.
    fn from_database(database: Database, path: &Path, key: StoreKey) -> Result<Self, StorageError> {
        let transaction = database.begin_write()?;
        let found = transaction.open_table(META)?.get(format::MEMBER)?.map(|value| value.value());
        format::check_up_to(format::VAULT, path.display(), found)?;

        if found.is_none() {
            transaction.open_table(META)?.insert(format::MEMBER, format::VAULT)?;
            write_head(&transaction, &key, 0, RowSum::default())?;
        }

        // Opening a table for writing creates it.
        transaction.open_table(VALUES)?;
        transaction.open_table(OUTBOX)?;
        transaction.commit()?;

        let mut store = Self {
            path: path.to_owned(),
            database: Some(database),
            fault: None,
            key,
            changes: 0,
            rows: Rows::new(),
            sum: RowSum::default(),
            secrets: SecretSummary::default(),
            unreadable: BTreeSet::new(),
        };
        store.load()?;
        migrate::upgrade(store.database()?, path, found.unwrap_or(format::VAULT))?;

        if let Some(first) = store.unreadable.first() {
            tracing::error!(
                values = store.unreadable.len(),
                first,
                "some secrets cannot be read, because a newer version wrote them; they are kept, but requests \
                 for them get no response"
            );
        }
        Ok(store)
    }

    /// Decrypts all rows and compares them with the head row.
    fn load(&mut self) -> Result<(), StorageError> {
        let transaction = self.database()?.begin_read()?;
        let head = transaction.open_table(HEAD)?;
        let row = head.get(())?.ok_or_else(|| StorageError::tampered("the integrity record is missing"))?;
        let (changes, sealed) = row.value();
        let expected = key::open(&self.key, HEAD_NAME, changes, sealed)
            .map_err(|error| StorageError::sealing("the integrity record", error))?;
        self.changes = changes;

        for row in transaction.open_table(VALUES)?.iter()? {
            let (name, row) = row?;
            let name = name.value();
            let (version, sealed) = row.value();

            match sealed.map(|sealed| key::open(&self.key, name, version, sealed)) {
                None | Some(Ok(_)) => {}
                Some(Err(SealError::Format)) => {
                    self.unreadable.insert(name.to_owned());
                }
                Some(Err(error)) => return Err(row_error(name)(error)),
            }
            self.note_row(name, RowState { version, exists: sealed.is_some() });
        }

        self.sum = RowSum::of(&self.key, &self.rows);

        // A store of an earlier release has the old form of the checksum until its next change.
        let matches_checksum =
            *expected == self.sum.head(changes) || *expected == migrate::hashed_head(changes, &self.rows);
        if !matches_checksum {
            return Err(StorageError::tampered("a row is missing or was replaced by an older one"));
        }
        Ok(())
    }

    fn note_row(&mut self, name: &str, row: RowState) {
        let old = self.rows.insert(name.to_owned(), row);
        self.secrets.replace(name, old, row);
    }

    pub(crate) const fn secrets(&self) -> &SecretSummary {
        &self.secrets
    }

    /// Reads a value.
    ///
    /// # Errors
    /// [`StorageError::Tampered`] if the row was modified since the store was opened.
    pub fn get(&self, name: &str) -> Result<Option<SecretValue>, StorageError> {
        let Some(state) = self.rows.get(name).filter(|state| state.exists) else { return Ok(None) };

        let transaction = self.database()?.begin_read()?;
        let table = transaction.open_table(VALUES)?;
        let row = table.get(name)?;
        let sealed = row.as_ref().and_then(|row| row.value().1);
        let sealed = sealed.ok_or_else(|| StorageError::tampered(format!("the row of {name} is missing")))?;

        let value = key::open(&self.key, name, state.version, sealed).map_err(row_error(name))?;
        Ok(Some(SecretValue::new(value)))
    }

    /// Reads a row that holds JSON.
    pub(super) fn get_json<T: DeserializeOwned>(&self, row: &str) -> Result<Option<T>, StorageError> {
        let Some(text) = self.get(row)? else { return Ok(None) };

        // The parser's error is dropped, because it may quote a value.
        serde_json::from_slice(text.expose()).map_err(|_| StorageError::Newer(format!("the row of {row}")))
    }

    /// True if the name has a value, even if this version can't read it.
    pub fn has(&self, name: &str) -> bool {
        self.rows.get(name).is_some_and(|state| state.exists)
    }

    /// The number of values that this version can't read.
    pub(crate) fn count_unreadable(&self) -> usize {
        self.unreadable.len()
    }

    /// The highest change number of these names, including deletions.
    pub(crate) fn highest_version_of(&self, names: &[impl AsRef<str>]) -> u64 {
        let states = names.iter().filter_map(|name| self.rows.get(name.as_ref()));
        states.map(|state| state.version).max().unwrap_or(0)
    }

    pub const fn last_change(&self) -> u64 {
        self.changes
    }

    /// The number for the next change: the time in milliseconds, but always higher than the last number.
    ///
    /// In a store restored from a backup, new changes therefore get higher numbers than those lost since the
    /// backup.
    pub(crate) fn next_change(&self, now: WallClock) -> u64 {
        next_serial(self.changes, now)
    }

    /// All names that have a value, with their versions.
    pub fn list(&self) -> Vec<(String, u64)> {
        let existing = self.rows.iter().filter(|(_, state)| state.exists);
        existing.map(|(name, state)| (name.clone(), state.version)).collect()
    }

    /// Like [`Self::list`], for the names with this prefix, which is removed.
    pub(crate) fn list_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
        let rows = self
            .rows
            .range(prefix.to_owned()..)
            .map_while(move |(name, state)| Some((name.strip_prefix(prefix)?, state)));
        rows.filter(|(_, state)| state.exists).map(|(name, state)| (name, state.version))
    }

    /// The names with this prefix, including those that were deleted.
    pub(crate) fn rows_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a String> {
        self.rows
            .range(prefix.to_owned()..)
            .map(|(name, _)| name)
            .take_while(move |name| name.starts_with(prefix))
    }

    /// Stores a value and its announcements in one transaction. Returns the value's version.
    pub fn put(
        &mut self,
        name: &str,
        value: &SecretValue,
        now: WallClock,
        announcements: &[Announcement],
    ) -> Result<u64, StorageError> {
        self.change_all(&[(name.to_owned(), Some(value.clone()))], now, announcements)
    }

    /// Stores an empty row, of which only the existence or the version matters.
    pub(super) fn put_marker(&mut self, name: &str, now: WallClock) -> Result<(), StorageError> {
        self.put(name, &SecretValue::new(Vec::new()), now, &[])?;
        Ok(())
    }

    /// Deletes a value and stores the announcements. Returns false if there was no value.
    pub fn delete(
        &mut self,
        name: &str,
        now: WallClock,
        announcements: &[Announcement],
    ) -> Result<bool, StorageError> {
        if !self.has(name) {
            return Ok(false);
        }

        self.change_all(&[(name.to_owned(), None)], now, announcements)?;
        Ok(true)
    }

    /// Writes several different rows as one change, and returns its number. `None` deletes a row.
    pub(super) fn change_all(
        &mut self,
        rows: &[(String, Option<SecretValue>)],
        now: WallClock,
        announcements: &[Announcement],
    ) -> Result<u64, StorageError> {
        // If an earlier write has failed, this tries to open the database again.
        self.recover();
        let version = self.next_change(now);

        let mut sum = self.sum;
        let mut sealed_rows = Vec::new();
        for (name, value) in rows {
            if name == HEAD_NAME {
                return Err(StorageError::tampered("a value without a name"));
            }
            let sealed = value.as_ref().map(|value| key::seal(&self.key, name, version, value.expose()));
            let sealed = sealed.transpose().map_err(|error| StorageError::sealing(name, error))?;

            // The checksum is an XOR over all rows, so toggling the old state takes it out.
            let state = RowState { version, exists: sealed.is_some() };
            if let Some(old) = self.rows.get(name) {
                sum.toggle(&self.key, name, *old);
            }
            sum.toggle(&self.key, name, state);
            sealed_rows.push((name, state, sealed));
        }

        self.write(|store, transaction| {
            for (name, _, sealed) in &sealed_rows {
                store.write_value(transaction, name, version, sealed.as_deref())?;
            }
            write_announcements(transaction, version, announcements)?;
            write_head(transaction, &store.key, version, sum)
        })?;

        // The state in memory only follows once the transaction is committed.
        self.changes = version;
        self.sum = sum;
        for (name, state, _) in sealed_rows {
            self.note_row(name, state);
            self.unreadable.remove(name);
        }
        Ok(version)
    }

    /// Overwrites a row, and keeps a copy of the old one if this version can't read it.
    fn write_value(
        &self,
        transaction: &WriteTransaction,
        name: &str,
        version: u64,
        sealed: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let mut values = transaction.open_table(VALUES)?;
        let replaced = values.insert(name, (version, sealed))?;

        if let Some(row) = replaced
            && let (old_version, Some(old_value)) = row.value()
            && self.unreadable.contains(name)
        {
            transaction.open_table(UNREADABLE)?.insert((name, old_version), old_value)?;
        }
        Ok(())
    }

    /// Up to `limit` pending announcements for subjects with this prefix, with their change numbers.
    pub fn unsent(&self, prefix: &str, limit: usize) -> Result<Vec<(u64, Announcement)>, StorageError> {
        let transaction = self.database()?.begin_read()?;
        let table = transaction.open_table(OUTBOX)?;

        let mut unsent = Vec::new();
        for row in table.range(prefix..)?.take(limit) {
            let (subject, row) = row?;
            if !subject.value().starts_with(prefix) {
                break;
            }

            let (change, payload) = row.value();
            let announcement =
                Announcement { subject: subject.value().to_owned(), payload: payload.to_vec() };
            unsent.push((change, announcement));
        }
        Ok(unsent)
    }

    /// The number of pending announcements.
    pub(crate) fn count_unsent(&self) -> Result<u64, StorageError> {
        Ok(self.database()?.begin_read()?.open_table(OUTBOX)?.len()?)
    }

    /// Replaces the pending entry `subject` of a change with these announcements, in one transaction.
    /// Such an entry stands for a change that was made before its readers were known.
    ///
    /// An announcement is skipped if a newer one is already pending for its subject.
    pub(crate) fn replace_unsent(
        &mut self,
        subject: &str,
        change: u64,
        announcements: &[Announcement],
    ) -> Result<(), StorageError> {
        self.write(|_, transaction| {
            let mut outbox = transaction.open_table(OUTBOX)?;
            for Announcement { subject, payload } in announcements {
                let pending_change = outbox.get(subject.as_str())?.map(|row| row.value().0);
                if pending_change.is_none_or(|pending| pending <= change) {
                    outbox.insert(subject.as_str(), (change, payload.as_slice()))?;
                }
            }

            outbox.remove(subject)?;
            Ok(())
        })
    }

    /// Removes an announcement that was sent, unless a newer one is pending for the same subject.
    pub fn sent(&mut self, subject: &str, change: u64) -> Result<(), StorageError> {
        self.write(|_, transaction| {
            let mut outbox = transaction.open_table(OUTBOX)?;
            let pending_change = outbox.get(subject)?.map(|row| row.value().0);
            if pending_change.is_some_and(|pending| pending <= change) {
                outbox.remove(subject)?;
            }
            Ok(())
        })
    }
}

/// The bytes of a secret, as base64 in JSON. Wiped from memory when dropped, and never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretValue(Zeroizing<Vec<u8>>);

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue([redacted])")
    }
}

impl SecretValue {
    pub fn new(bytes: impl Into<Zeroizing<Vec<u8>>>) -> Self {
        Self(bytes.into())
    }

    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Whether it is empty or only white space, with or without a byte order mark.
    pub(crate) fn is_blank(&self) -> bool {
        decode(self.expose()).is_ok_and(|text| text.trim().is_empty())
    }
}

impl Serialize for SecretValue {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(&Base64Display::new(self.expose(), &STANDARD))
    }
}

impl<'de> Deserialize<'de> for SecretValue {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // Base64 needs no escapes in JSON, so the text can be borrowed without a copy.
        let text = <&str>::deserialize(from)?;
        let mut bytes = Zeroizing::new(Vec::with_capacity(text.len() / 4 * 3 + 3));
        STANDARD
            .decode_vec(text, &mut bytes)
            .map_err(|_| serde::de::Error::custom("the value is not valid base64"))?;
        Ok(Self(bytes))
    }
}

/// An announcement of a change. It is stored until NATS confirms it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announcement {
    /// The NATS subject. A newer announcement replaces a pending one for the same subject.
    pub subject: String,
    pub payload: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("the vault's store cannot be used")]
    Store(#[source] Box<redb::Error>),
    /// The cause of the last failed write, which may still hold.
    #[error("the vault's store cannot be written: {0}")]
    Unwritable(String),
    #[error("could not create the vault's store at {path}")]
    File { path: String, source: std::io::Error },
    #[error("the vault's store is encrypted with a different key")]
    OtherKey,
    /// A row was modified, moved, removed or replaced by an older one.
    #[error("the vault's store was modified outside the vault: {0}")]
    Tampered(String),
    /// The row's format is newer than this version.
    #[error("{0} was written by a newer version of quartermaster-mesh: upgrade to read it")]
    Newer(String),
    #[error(transparent)]
    Format(#[from] NewerFormat),
    /// The file is damaged.
    #[error("the vault's store is corrupted: {0}")]
    Corrupt(String),
    /// The values are in another location than the configured one.
    #[error("the vault's store does not match the vault's options: {0}")]
    Elsewhere(&'static str),
}

impl StorageError {
    fn tampered(detail: impl Into<String>) -> Self {
        Self::Tampered(detail.into())
    }

    fn sealing(what: &str, error: SealError) -> Self {
        match error {
            SealError::OtherKey => Self::OtherKey,
            SealError::Format => Self::Newer(what.to_owned()),
            SealError::Mismatch => Self::tampered(format!("{what}: {error}")),
        }
    }
}

impl<E: Into<redb::Error>> From<E> for StorageError {
    fn from(error: E) -> Self {
        Self::Store(Box::new(error.into()))
    }
}
