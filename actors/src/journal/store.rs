//! The file of the journal: its redb tables, and how rows are read and written.
//!
//! The file is read once at startup, into a [`Journal`] in memory. After that, `keeper.rs` writes batches of
//! [`RowChange`]s, and `reader.rs` reads the rows that don't stay in memory. Each batch is one transaction, so a
//! crash never leaves a part of a batch. A row that can't be parsed is copied and logged, and the other rows are
//! still used.

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

use quartermaster_proto::choria::identity::Identity;
use redb::{
    Builder, CompactionMode, Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    TableHandle as _,
};

use super::journal::{Journal, RowChange};
use super::secrets::decode_without_secrets;

/// Version of the file format, stored in the table `meta`. The entry also identifies the file as a journal.
pub(super) const FORMAT: u64 = 7;
/// Size of the database's page cache, in bytes. A small one is enough, because rows are rarely read twice.
const CACHE_BYTES: usize = 1 << 20;
/// Minimum file size for compacting the file when it is opened, in bytes.
const COMPACT_FROM_BYTES: u64 = 16 << 20;

pub(super) const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
/// The entries of running attempts, by attempt number and position.
pub(super) const ATTEMPT_ENTRIES: TableDefinition<'_, (u64, u32), &str> = TableDefinition::new("cycles");
/// The state of each server, by its name.
pub(super) const ROSTER: TableDefinition<'_, &str, &str> = TableDefinition::new("roster");
/// The host and the result of each finished attempt, by its number.
pub(super) const ATTEMPTS: TableDefinition<'_, u64, (&str, &str)> = TableDefinition::new("attempts");
/// Each host's encrypted configuration, while it may have to be sent again.
const MATERIALS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("materials");
/// Records of provider steps, which change other systems such as DNS, by host and position.
pub(super) const STEPS: TableDefinition<'_, (&str, u32), &str> = TableDefinition::new("steps");
/// What other modules store by key.
pub(super) const VALUES: TableDefinition<'_, &str, &str> = TableDefinition::new("values");
/// The encrypted facts of each server, by its name.
pub(super) const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
/// Has one row while provisioning is paused.
const PAUSE: TableDefinition<'_, (), &str> = TableDefinition::new("pause");
/// Copies of rows that can't be read, by table and key. They are kept even if the original row is
/// overwritten.
pub(super) const UNREADABLE: TableDefinition<'_, (&str, &str), &str> = TableDefinition::new("unreadable");

#[derive(Debug)]
pub(super) struct JournalFile {
    pub(super) database: Arc<Database>,
}

/// Calls `open` with a builder that checks the integrity of the whole file.
pub(super) fn open_database<T>(
    open: impl FnOnce(&Builder) -> Result<T, redb::Error>,
) -> Result<T, StoreError> {
    // The database library may panic if another program has written to the file. Nothing that `open` used is
    // used afterwards.
    let opened = std::panic::catch_unwind(AssertUnwindSafe(|| {
        open(Builder::new().set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true))
    }));
    match opened {
        Ok(opened) => Ok(opened?),
        Err(_) => Err(StoreError::Corrupt("the database could not interpret the file".to_owned())),
    }
}

/// The format of a journal; `None` for a new database. Returns an error if it is not a journal.
pub(super) fn format_of(database: &Database) -> Result<Option<u64>, redb::Error> {
    let transaction = database.begin_read()?;
    if transaction.list_tables()?.next().is_none() {
        return Ok(None);
    }

    let format = transaction.open_table(META)?.get("format")?.map(|format| format.value());
    match format {
        None | Some(0) => Err(redb::Error::TableDoesNotExist(META.name().to_owned())),
        Some(_) => Ok(format),
    }
}

impl JournalFile {
    /// Opens the file at `path`, which must exist and be empty or have the current format. Checks the integrity of
    /// the whole file.
    pub(super) fn open(path: &Path) -> Result<Self, StoreError> {
        open_database(|builder| {
            let database = builder.create(path)?;
            match format_of(&database)? {
                None | Some(FORMAT) => Self::from_database(database).map(Ok),
                Some(other) => Ok(Err(StoreError::Format(other))),
            }
        })?
    }

    /// Creates the tables in a new database. Returns an error if an existing one is not a journal.
    pub(super) fn from_database(mut database: Database) -> Result<Self, redb::Error> {
        if format_of(&database)?.is_none() {
            let transaction = database.begin_write()?;
            transaction.open_table(META)?.insert("format", FORMAT)?;
            transaction.open_table(ATTEMPT_ENTRIES)?;
            transaction.open_table(ROSTER)?;
            transaction.open_table(ATTEMPTS)?;
            transaction.open_table(MATERIALS)?;
            transaction.open_table(PAUSE)?;
            transaction.open_table(STEPS)?;
            transaction.commit()?;
        } else if Self::allocated_bytes(&database)? >= COMPACT_FROM_BYTES {
            database.compact(CompactionMode::Balanced)?;
        }
        Ok(Self { database: Arc::new(database) })
    }

    /// The size of the pages that are in use, in bytes.
    fn allocated_bytes(database: &Database) -> Result<u64, redb::Error> {
        let transaction = database.begin_write()?;
        let stats = transaction.stats()?;
        transaction.abort()?;
        Ok(stats.allocated_pages().saturating_mul(u64::try_from(stats.page_size()).unwrap_or(u64::MAX)))
    }

    /// Reads the rows into `journal`, except for the facts, which don't stay in memory. Unreadable rows are copied and
    /// logged.
    pub(super) fn read(&self, journal: &mut Journal) -> Result<(), redb::Error> {
        let transaction = self.database.begin_read()?;
        let mut unreadable = Vec::new();
        let restore = |table: &str, key: String, text: &str, write: Result<RowChange, String>| {
            if let Err(why) = write.and_then(|write| journal.restore(write)) {
                tracing::error!(
                    table,
                    key,
                    why,
                    "a row of the journal cannot be read; a copy of it is kept, and the other rows are used"
                );
                unreadable.push((table.to_owned(), key, text.to_owned()));
            }
        };
        Self::for_each_row(&transaction, restore)?;

        let mut copies = Vec::new();
        for (table, key, text) in &unreadable {
            // `None` if an earlier start has already made the same copy.
            if let Some(copy) = journal.keep_copy(table, key, text) {
                copies.push(copy);
            }
        }
        if copies.is_empty() { Ok(()) } else { self.write(&copies) }
    }

    /// Calls `restore` with each row's table, its key, the text to keep if it is unreadable, and either the
    /// row itself or the reason why it is invalid.
    fn for_each_row(
        transaction: &ReadTransaction,
        mut restore: impl FnMut(&str, String, &str, Result<RowChange, String>),
    ) -> Result<(), redb::Error> {
        for row in transaction.open_table(ATTEMPTS)?.iter()? {
            let (key, value) = row?;
            let attempt_id = key.value();
            let (host, text) = value.value();
            let write =
                parse_host(host).map(|host| RowChange::Attempt { attempt_id, host, text: text.to_owned() });
            restore("attempts", format!("{attempt_id} {host}"), text, write);
        }

        for row in transaction.open_table(ROSTER)?.iter()? {
            let (key, value) = row?;
            let host = key.value();
            let text = value.value();
            let write = parse_host(host).map(|host| RowChange::Server { host, text: Some(text.to_owned()) });
            restore("roster", host.to_owned(), text, write);
        }

        for row in transaction.open_table(ATTEMPT_ENTRIES)?.iter()? {
            let (key, value) = row?;
            let (attempt_id, number) = key.value();
            let text = value.value();
            let write = RowChange::Entry { attempt_id, number, text: text.to_owned() };
            restore("cycles", format!("{attempt_id} {number}"), text, Ok(write));
        }

        for row in transaction.open_table(MATERIALS)?.iter()? {
            let (key, value) = row?;
            let host = key.value();
            let write = parse_host(host)
                .map(|host| RowChange::Material { host, sealed: Some(value.value().to_vec()) });
            // The text to keep is empty, because the row is binary.
            restore("materials", host.to_owned(), "", write);
        }

        for row in transaction.open_table(STEPS)?.iter()? {
            let (key, value) = row?;
            let (host, number) = key.value();
            let text = value.value();
            let write = parse_host(host).map(|host| RowChange::Step { host, number, text: text.to_owned() });
            restore("steps", format!("{host} {number}"), text, write);

            // The journal accepts any text as a step, so that a damaged step keeps its position and counts as unknown.
            // The call above therefore can't fail for the text, and this second call logs the row and keeps a copy.
            if decode_without_secrets(text).is_none() {
                let why = "the row is not a valid record of a provider step".to_owned();
                restore("steps", format!("{host} {number}"), text, Err(why));
            }
        }

        if let Some(pause) = transaction.open_table(PAUSE)?.get(())? {
            let text = pause.value();
            restore("pause", String::new(), text, Ok(RowChange::Pause(Some(text.to_owned()))));
        }

        // `from_database` doesn't create `VALUES` and `UNREADABLE`, so they only exist after the first call of `write`.
        if transaction.list_tables()?.any(|table| table.name() == VALUES.name()) {
            for row in transaction.open_table(VALUES)?.iter()? {
                let (key, text) = row?;
                let value = RowChange::Value { key: key.value().to_owned(), text: Some(text.value().into()) };
                restore("values", key.value().to_owned(), "", Ok(value));
            }
        }

        if transaction.list_tables()?.any(|table| table.name() == UNREADABLE.name()) {
            for row in transaction.open_table(UNREADABLE)?.iter()? {
                let (key, text) = row?;
                let (table, key) = key.value();
                let text = text.value().to_owned();
                let copy = RowChange::Unreadable { table: table.to_owned(), key: key.to_owned(), text };
                restore(table, key.to_owned(), "", Ok(copy));
            }
        }

        Ok(())
    }

    /// Writes a batch. The batch is on disk when this function returns.
    pub(super) fn write(&self, writes: &[RowChange]) -> Result<(), redb::Error> {
        let transaction = self.database.begin_write()?;
        {
            let mut open_attempts = transaction.open_table(ATTEMPT_ENTRIES)?;
            let mut roster = transaction.open_table(ROSTER)?;
            let mut attempts = transaction.open_table(ATTEMPTS)?;
            let mut materials = transaction.open_table(MATERIALS)?;
            let mut values = transaction.open_table(VALUES)?;
            let mut facts = transaction.open_table(FACTS)?;
            let mut pauses = transaction.open_table(PAUSE)?;
            let mut steps = transaction.open_table(STEPS)?;
            let mut unreadable = transaction.open_table(UNREADABLE)?;

            for write in writes {
                match write {
                    RowChange::Entry { attempt_id, number, text } => {
                        open_attempts.insert((*attempt_id, *number), text.as_str())?;
                    }
                    RowChange::DropEntries { attempt_id, entries } => {
                        for number in 0..*entries {
                            open_attempts.remove((*attempt_id, number))?;
                        }
                    }
                    RowChange::Server { host, text } => {
                        insert_or_remove(&mut roster, &host.as_str(), text.as_deref())?;
                    }
                    RowChange::Attempt { attempt_id, host, text } => {
                        attempts.insert(attempt_id, (host.as_str(), text.as_str()))?;
                    }
                    RowChange::DropAttempt { attempt_id } => {
                        insert_or_remove(&mut attempts, attempt_id, None)?;
                    }
                    RowChange::Material { host, sealed } => {
                        insert_or_remove(&mut materials, &host.as_str(), sealed.as_deref())?;
                    }
                    RowChange::Step { host, number, text } => {
                        steps.insert((host.as_str(), *number), text.as_str())?;
                    }
                    RowChange::DropSteps { host, entries } => {
                        for number in 0..*entries {
                            steps.remove((host.as_str(), number))?;
                        }
                    }
                    RowChange::Value { key, text } => {
                        insert_or_remove(&mut values, &key.as_str(), text.as_deref())?;
                    }
                    RowChange::Facts { host, sealed } => {
                        insert_or_remove(&mut facts, &host.as_str(), sealed.as_deref())?;
                    }
                    RowChange::Pause(text) => insert_or_remove(&mut pauses, &(), text.as_deref())?,
                    RowChange::Unreadable { table, key, text } => {
                        unreadable.insert((table.as_str(), key.as_str()), text.as_str())?;
                    }
                }
            }
        }

        transaction.commit()?;
        Ok(())
    }
}

fn parse_host(text: &str) -> Result<Identity, String> {
    Identity::parse(text).map_err(|error| format!("invalid server name: {error}"))
}

/// Writes a row, or deletes it if there is no value.
fn insert_or_remove<K: redb::Key + 'static, V: redb::Value + 'static>(
    table: &mut redb::Table<'_, K, V>,
    key: &K::SelfType<'_>,
    value: Option<V::SelfType<'_>>,
) -> Result<(), redb::Error> {
    match value {
        Some(value) => table.insert(key, value)?,
        None => table.remove(key)?,
    };
    Ok(())
}

/// An error of the journal's file. A journal of another format stops the start. Otherwise the old file is
/// renamed if that helps, and provisioning continues with what discovery finds.
///
/// Two formats are involved. `OldStore` and `NewerStore` are about redb's own file format, and `Format` is about our
/// tables (`FORMAT`).
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the file is corrupted: {0}")]
    Corrupt(String),
    /// The database library needs a newer file format.
    #[error("the file has the old database format {0}")]
    OldStore(u8),
    /// The file format is newer than the database library.
    #[error("the file has a newer database format than this version supports")]
    NewerStore,
    #[error("the file has format {0}, and this version writes format {FORMAT}")]
    Format(u64),
    /// The file is a database of another program.
    #[error("the file is not a Quartermaster journal")]
    Foreign,
    #[error("another process has the file open")]
    Open,
    #[error("could not access the disk")]
    Io(#[source] io::Error),
    /// The database was closed because of an earlier disk error.
    #[error("the file was closed after an earlier disk error")]
    Closed,
}

impl From<redb::Error> for StoreError {
    fn from(error: redb::Error) -> Self {
        match error {
            redb::Error::Io(source) if source.kind() == io::ErrorKind::InvalidData => {
                Self::Corrupt(source.to_string())
            }
            redb::Error::Io(source) => Self::Io(source),
            redb::Error::PreviousIo | redb::Error::DatabaseClosed => Self::Closed,
            redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch => Self::Open,
            redb::Error::UpgradeRequired(version) => Self::OldStore(version),
            // The library has no error of its own for this.
            redb::Error::Corrupted(why) if why.starts_with("Expected file format version") => {
                Self::NewerStore
            }
            redb::Error::TableDoesNotExist(_) => Self::Foreign,
            other => Self::Corrupt(other.to_string()),
        }
    }
}
