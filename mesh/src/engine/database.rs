//! A database of what the engine did: the files it wrote, the directories it created, and the programs it still has
//! to notify.
//!
//! [`EngineDatabase`] has all of it in memory, and [`DatabaseStore`] commits each change to disk before it
//! applies it there. A row that can't be read is set aside, and doesn't keep the engine from starting.

mod changes;
mod checkpoints;
mod edits;
mod history;
mod large;
mod migrate;
mod taken;
mod units;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

pub(crate) use changes::{ChangeRecord, StartedCommand, UndoStep, UnnotifiedFile};
pub(crate) use checkpoints::{Checkpoint, EarlierFile};
pub(crate) use edits::read_edit;
pub(crate) use history::{DatabaseBatch, DisplacedFile, FileEntry, FileHistory, FileState, Original};
use quartermaster_common::durable;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::plan::{Format, Managed, OnChange, WriteMode};
use quartermaster_mesh_render::managed::{FileClaims, Keys, Taken};
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition,
    WriteTransaction,
};
use serde::{Deserialize, Serialize};
pub(crate) use units::{ExpectedUnit, SentJob, UnitFault, UnitMark, UnitRecord, UnitRole, UnitWatch};

use self::changes::{CHANGES, write_change};
use self::checkpoints::CHECKPOINTS;
use self::history::HISTORIES;
use self::taken::{DatabaseKey, TAKEN};
use self::units::{UNITS, write_units};
use crate::engine::disk::{FileAttributes, FilePath};
use crate::engine::module_plan::DeclaredAttributes;
use crate::format::NewerFormat;

/// A file that the engine wrote, or that already had the requested content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRecord {
    pub module: String,
    pub write: WriteMode,
    /// The engine's keys in a managed file.
    #[serde(default, skip_serializing_if = "Keys::is_empty")]
    pub keys: Keys,
    /// SHA-256 of the content last requested, in hexadecimal. For a managed file, of the engine's part only.
    pub sha256: String,
    /// Owner, group and mode after the last write. For an absent file or a link: those of the last regular file.
    pub attributes: FileAttributes,
    /// The engine created the file. False if it already existed. For an absent file or a link: there has
    /// never been a regular one.
    pub created: bool,
    /// What a managed file had where the engine's part is now. It is stored encrypted, in its own table.
    #[serde(skip)]
    pub taken: Taken,
    /// The owner, group and mode that a managed file had, as far as the engine changed them.
    #[serde(default)]
    pub replaced: DeclaredAttributes,
    /// The engine's part has a secret.
    #[serde(default)]
    pub is_private: bool,
}

impl FileRecord {
    /// The engine's keys and their old values, as a merge into a managed file needs them.
    pub(crate) fn claims(&self) -> FileClaims {
        FileClaims { keys: self.keys.clone(), taken: self.taken.clone(), is_changed: false }
    }

    pub(crate) fn set_claims(&mut self, claims: FileClaims) {
        self.keys = claims.keys;
        self.taken = claims.taken;
    }

    /// The attributes that the file had last; `None` if there has never been one.
    pub(crate) fn last_attributes(&self) -> Option<FileAttributes> {
        (!self.has_no_regular_file() || !self.created).then_some(self.attributes)
    }

    /// Whether the path is declared absent or a link. Only then may the engine delete or replace a link there.
    pub(crate) const fn has_no_regular_file(&self) -> bool {
        matches!(self.write, WriteMode::Absent | WriteMode::Link(_))
    }

    pub(crate) const fn is_block(&self) -> bool {
        matches!(self.write, WriteMode::Managed(Managed { format: Format::Block, .. }))
    }

    /// True if the file was written in this way, so that the record still describes the engine's part of it.
    /// A block is found by its marker comments, so all of its settings must match. For keys, only the format
    /// counts, and whether a top-level key `replaces` all below it. All dialects of INI have the same keys.
    pub(crate) fn is_written_as(&self, write: &WriteMode) -> bool {
        match (&self.write, write) {
            (WriteMode::Managed(old), WriteMode::Managed(new)) if old.format != Format::Block => {
                let is_same = old.format == new.format && old.replaces() == new.replaces();
                let are_both_ini = old.format.is_ini() && new.format.is_ini();
                is_same || are_both_ini
            }
            (old, new) => old == new,
        }
    }
}

/// A program that still has to be notified of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingAction {
    /// The module whose files changed.
    pub module: String,
    pub action: OnChange,
    /// Increases with each change, so that completing an older action doesn't clear a newer one.
    pub number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DatabaseChange {
    /// Sets the record of a file.
    File {
        path: FilePath,
        /// `None` deletes the record.
        record: Option<Box<FileRecord>>,
    },
    /// Adds or removes a directory that the engine created.
    Directory {
        path: FilePath,
        /// False if the directory was removed.
        is_created: bool,
    },
    Pending(PendingAction),
    /// Completes this action, and older ones of the same module and program.
    Done(PendingAction),
}

/// A row that this version can't read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnreadableRow {
    pub table: &'static str,
    pub key: String,
    /// The module that the row belongs to, if that much can be read.
    pub module: Option<String>,
    pub text: String,
    pub why: String,
}

impl UnreadableRow {
    /// The path, if the row is the record of a file.
    pub(crate) fn file(&self) -> Option<&str> {
        (self.table == "files").then_some(&self.key)
    }

    /// True if the row is a pending action.
    pub(crate) fn is_pending(&self) -> bool {
        self.table == "owed"
    }
}

impl fmt::Display for UnreadableRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.table, self.key.escape_debug(), self.why)
    }
}

/// All records about files, directories and pending actions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EngineDatabase {
    files: BTreeMap<FilePath, FileRecord>,
    /// What is needed to take each file back, such as the original that it replaced.
    histories: BTreeMap<FilePath, FileHistory>,
    /// By module: the files as they were while it had a version that could not be written, for example for
    /// lack of a value. A rollback to that version can't render them, so it takes them from here.
    checkpoints: BTreeMap<String, Vec<Checkpoint>>,
    /// By module: the change that is under way.
    changes: BTreeMap<String, ChangeRecord>,
    directories: BTreeSet<FilePath>,
    pending: BTreeMap<(String, OnChange), u64>,
    /// By the unit in an `on-change` action: its state before the last action, and that action's job.
    units: BTreeMap<String, UnitRecord>,
    /// Rows that couldn't be read when the database was opened.
    pub unreadable: Vec<UnreadableRow>,
}

impl EngineDatabase {
    fn apply(&mut self, change: DatabaseChange) {
        match change {
            DatabaseChange::File { path, record: Some(record) } => {
                self.unreadable.retain(|row| row.file() != Some(path.as_str()));
                self.files.insert(path, *record);
            }
            DatabaseChange::File { path, record: None } => {
                self.files.remove(&path);
            }
            DatabaseChange::Directory { path, is_created: true } => {
                self.directories.insert(path);
            }
            DatabaseChange::Directory { path, is_created: false } => {
                self.directories.remove(&path);
            }
            DatabaseChange::Pending(PendingAction { module, action, number }) => {
                self.pending.insert((module, action), number);
            }
            DatabaseChange::Done(PendingAction { module, action, number }) => {
                let key = (module, action);
                if self.pending.get(&key).is_some_and(|pending| *pending <= number) {
                    self.pending.remove(&key);
                }
            }
        }
    }

    pub(crate) fn file(&self, path: &FilePath) -> Option<&FileRecord> {
        self.files.get(path)
    }

    /// All files, sorted by path.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&FilePath, &FileRecord)> {
        self.files.iter()
    }

    /// Directories that the engine created, deepest first.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &FilePath> {
        self.directories.iter().rev()
    }

    /// True if the directory is declared, or a recorded file is below it, even if its record can't be read.
    pub(crate) fn is_directory_in_use(&self, directory: &FilePath) -> bool {
        let mut unreadable = self.unreadable.iter().filter_map(|row| FilePath::parse(row.file()?).ok());
        self.file(directory).is_some_and(|record| record.write == WriteMode::Directory)
            || self.files.keys().any(|path| path.is_below(directory.as_str()))
            || unreadable.any(|path| path.is_below(directory.as_str()))
    }

    pub(crate) fn pending_of(&self, module: &str) -> Vec<PendingAction> {
        let pending = self.pending.iter().filter(|((owner, _), _)| owner == module);
        pending
            .map(|((module, action), number)| PendingAction {
                module: module.clone(),
                action: action.clone(),
                number: *number,
            })
            .collect()
    }

    pub(crate) fn modules_with_pending(&self) -> BTreeSet<&str> {
        self.pending.keys().map(|(module, _)| module.as_str()).collect()
    }

    pub(crate) fn all_pending(&self) -> impl Iterator<Item = PendingAction> {
        self.modules_with_pending().into_iter().flat_map(|module| self.pending_of(module))
    }

    /// The number for the next pending action. It is higher than that of any job or command that was started.
    pub(crate) fn next_number(&self) -> u64 {
        let sent = self.units.values().flat_map(UnitRecord::numbers);
        let started = self.changes.values().flat_map(|change| &change.started).map(|one| &one.number);
        self.pending.values().chain(sent).chain(started).max().map_or(1, |number| number.saturating_add(1))
    }
}

/// Page cache size. Small, because the database is also held in memory.
const CACHE_BYTES: usize = 4 << 20;

const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const FILES: TableDefinition<'_, &str, &str> = TableDefinition::new("files");
const DIRECTORIES: TableDefinition<'_, &str, ()> = TableDefinition::new("folders");
/// Pending actions: the number by module and action.
const PENDING: TableDefinition<'_, (&str, &str), u64> = TableDefinition::new("owed");
/// Copies of rows that this version can't read, by table and key. They are kept even if the original row is
/// overwritten.
const UNREADABLE: TableDefinition<'_, (&str, &str), &str> = TableDefinition::new("unreadable");

#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    #[error("the engine's database cannot be used")]
    Store(#[source] Box<redb::Error>),
    #[error("the engine's database is corrupted: {detail}")]
    Corrupt {
        /// What is invalid, or the message of the JSON parser.
        detail: String,
    },
    #[error("could not create the engine's database at {path}")]
    File { path: String, source: std::io::Error },
    #[error("the file's previous values cannot be decrypted with {}", key.display())]
    Decrypt { key: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    #[error("the operation failed unexpectedly")]
    Panicked,
    #[error(transparent)]
    Canceled(tokio::task::JoinError),
}

impl<E: Into<redb::Error>> From<E> for DatabaseError {
    fn from(error: E) -> Self {
        Self::Store(Box::new(error.into()))
    }
}

/// The open file, and its whole content in memory.
pub(crate) struct DatabaseStore {
    path: PathBuf,
    /// `None` after a failed write. The database refuses all further writes until it is opened again.
    handle: Option<Database>,
    database: EngineDatabase,
    /// It only serves to plan a change that is not carried out, so it saves no file and creates no key.
    is_preview: bool,
}

impl DatabaseStore {
    /// A copy in memory with which planning leaves no trace on disk.
    pub(crate) fn for_preview(&self) -> Self {
        Self { path: self.path.clone(), handle: None, database: self.database.clone(), is_preview: true }
    }

    /// Opens the database at `path`, or creates it with mode 0600. Checks the integrity of the whole file.
    pub(crate) fn open(path: &Path) -> Result<Self, DatabaseError> {
        let file = |source| DatabaseError::File { path: path.display().to_string(), source };
        durable::open_or_create(path, 0o600).map_err(file)?;

        let opened = std::panic::catch_unwind(|| {
            let mut builder = Builder::new();
            builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
            Self::from_handle(builder.create(path)?, path)
        });

        // The database library may panic if the file is damaged.
        let damaged = || DatabaseError::Corrupt { detail: "the file is not a valid database".to_owned() };
        opened.unwrap_or_else(|_| Err(damaged()))
    }

    fn from_handle(handle: Database, path: &Path) -> Result<Self, DatabaseError> {
        migrate::upgrade(&handle, path)?;

        // Opening a table for writing creates it if it is missing.
        let transaction = handle.begin_write()?;
        transaction.open_table(FILES)?;
        transaction.open_table(DIRECTORIES)?;
        transaction.open_table(PENDING)?;
        transaction.open_table(UNREADABLE)?;
        transaction.open_table(TAKEN)?;
        transaction.open_table(HISTORIES)?;
        transaction.open_table(CHECKPOINTS)?;
        transaction.open_table(UNITS)?;
        transaction.open_table(CHANGES)?;
        transaction.commit()?;

        let database = read(&handle, path)?;
        Self::keep_unreadable(&handle, &database.unreadable)?;
        Ok(Self { path: path.to_owned(), handle: Some(handle), database, is_preview: false })
    }

    fn keep_unreadable(handle: &Database, rows: &[UnreadableRow]) -> Result<(), DatabaseError> {
        let Some(first) = rows.first() else { return Ok(()) };
        tracing::warn!(
            rows = rows.len(), %first,
            "some rows of the engine's database cannot be read; the files and services that they describe \
             stay unchanged until a module's plan lists them"
        );

        let transaction = handle.begin_write()?;
        {
            let mut table = transaction.open_table(UNREADABLE)?;
            for row in rows {
                table.insert((row.table, row.key.as_str()), row.text.as_str())?;
            }
        }
        transaction.commit()?;
        Ok(())
    }

    pub(crate) const fn database(&self) -> &EngineDatabase {
        &self.database
    }

    /// Writes changes in one transaction. When this returns, they are on disk.
    ///
    /// # Errors
    /// [`DatabaseError`]. No change is applied then.
    pub(crate) fn write(&mut self, changes: Vec<DatabaseChange>) -> Result<(), DatabaseError> {
        self.write_batch(DatabaseBatch { changes, ..DatabaseBatch::default() })
    }

    /// Like [`Self::write`], with the histories of files.
    pub(crate) fn write_batch(&mut self, batch: DatabaseBatch) -> Result<(), DatabaseError> {
        if batch.is_empty() {
            return Ok(());
        }

        if self.handle.is_none() {
            *self = Self::open(&self.path)?;
        }
        // If the commit fails, the database stays closed until the next write.
        if let Some(handle) = self.handle.take() {
            self.commit(&handle, &batch)?;
            self.handle = Some(handle);
        }

        for change in batch.changes {
            self.database.apply(change);
        }
        if let Some((module, record)) = batch.change {
            self.database.apply_change(module, record);
        }
        for (name, record) in batch.units {
            self.database.apply_unit(name, record);
        }
        self.database.checkpoints.extend(batch.checkpoints);
        self.database.checkpoints.retain(|_, all| !all.is_empty());
        for (path, history) in batch.histories {
            match history {
                Some(history) => self.database.histories.insert(path, history),
                None => self.database.histories.remove(&path),
            };
        }
        Ok(())
    }

    fn commit(&self, handle: &Database, batch: &DatabaseBatch) -> Result<(), DatabaseError> {
        let transaction = handle.begin_write()?;
        if let Some((module, all)) = &batch.checkpoints {
            let mut table = transaction.open_table(CHECKPOINTS)?;
            if all.is_empty() {
                table.remove(module.as_str())?;
            } else {
                table.insert(module.as_str(), json(all)?.as_str())?;
            }
        }

        if let Some((module, record)) = &batch.change {
            write_change(&transaction, module, record)?;
        }

        write_units(&transaction, &batch.units)?;
        write_histories(&transaction, &batch.histories)?;
        self.write_changes(&transaction, &batch.changes)?;
        Ok(transaction.commit()?)
    }

    fn write_changes(
        &self,
        transaction: &WriteTransaction,
        changes: &[DatabaseChange],
    ) -> Result<(), DatabaseError> {
        let mut files = transaction.open_table(FILES)?;
        let mut directories = transaction.open_table(DIRECTORIES)?;
        let mut pending = transaction.open_table(PENDING)?;
        let mut taken = transaction.open_table(TAKEN)?;
        let mut key = DatabaseKey::beside(&self.path);

        for change in changes {
            match change {
                DatabaseChange::File { path, record: Some(record) } => {
                    if record.taken == Taken::default() {
                        taken.remove(path.as_str())?;
                    } else {
                        taken.insert(path.as_str(), key.seal(&record.taken)?.as_slice())?;
                    }
                    files.insert(path.as_str(), json(record)?.as_str())?;
                }
                DatabaseChange::File { path, record: None } => {
                    files.remove(path.as_str())?;
                    taken.remove(path.as_str())?;
                }
                DatabaseChange::Directory { path, is_created: true } => {
                    directories.insert(path.as_str(), ())?;
                }
                DatabaseChange::Directory { path, is_created: false } => {
                    directories.remove(path.as_str())?;
                }
                DatabaseChange::Pending(PendingAction { module, action, number }) => {
                    pending.insert((module.as_str(), json(action)?.as_str()), number)?;
                }
                DatabaseChange::Done(done) => {
                    let action = json(&done.action)?;
                    let row = (done.module.as_str(), action.as_str());
                    let number = pending.get(row)?.map(|number| number.value());
                    if number.is_some_and(|number| number <= done.number) {
                        pending.remove(row)?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn write_histories(
    transaction: &WriteTransaction,
    histories: &[(FilePath, Option<FileHistory>)],
) -> Result<(), DatabaseError> {
    let mut table = transaction.open_table(HISTORIES)?;
    for (path, history) in histories {
        match history {
            Some(history) => table.insert(path.as_str(), json(history)?.as_str())?,
            None => table.remove(path.as_str())?,
        };
    }
    Ok(())
}

fn json(value: &impl serde::Serialize) -> Result<String, DatabaseError> {
    serde_json::to_string(value).map_err(|error| DatabaseError::Corrupt { detail: error.to_string() })
}

/// Loads all tables of the database at `file` into memory.
fn read(handle: &Database, file: &Path) -> Result<EngineDatabase, DatabaseError> {
    let transaction = handle.begin_read()?;

    let mut database = EngineDatabase::default();
    database.read_files(&transaction, file)?;
    database.read_directories(&transaction)?;
    database.read_pending(&transaction)?;
    database.read_histories(&transaction)?;
    database.read_checkpoints(&transaction)?;
    database.read_changes(&transaction)?;
    database.read_units(&transaction)?;
    Ok(database)
}

impl EngineDatabase {
    fn read_files(&mut self, transaction: &ReadTransaction, file: &Path) -> Result<(), DatabaseError> {
        let taken = transaction.open_table(TAKEN)?;
        let mut key = DatabaseKey::beside(file);

        for row in transaction.open_table(FILES)?.iter()? {
            let (path, text) = row?;
            let path = path.value();
            let text = text.value();
            let sealed = taken.get(path)?;

            let change = file_path(path).and_then(|path| {
                let mut record: Box<FileRecord> =
                    serde_json::from_str(text).map_err(|error| error.to_string())?;
                if let Some(sealed) = sealed {
                    record.taken = key.open(sealed.value()).map_err(|error| causes(&error))?;
                }
                Ok(DatabaseChange::File { path, record: Some(record) })
            });
            match change {
                Ok(change) => self.apply(change),
                Err(why) => self.unreadable.push(UnreadableRow {
                    table: "files",
                    key: path.to_owned(),
                    module: module_in(text),
                    text: text.to_owned(),
                    why,
                }),
            }
        }
        Ok(())
    }

    fn read_directories(&mut self, transaction: &ReadTransaction) -> Result<(), DatabaseError> {
        for row in transaction.open_table(DIRECTORIES)?.iter()? {
            let (key, _) = row?;
            match file_path(key.value()) {
                Ok(path) => self.apply(DatabaseChange::Directory { path, is_created: true }),
                Err(why) => self.unreadable.push(UnreadableRow {
                    table: "folders",
                    key: key.value().to_owned(),
                    module: None,
                    text: String::new(),
                    why,
                }),
            }
        }
        Ok(())
    }

    fn read_pending(&mut self, transaction: &ReadTransaction) -> Result<(), DatabaseError> {
        for row in transaction.open_table(PENDING)?.iter()? {
            let (key, number) = row?;
            let (module, action) = key.value();
            let number = number.value();

            match serde_json::from_str::<OnChange>(action) {
                Ok(action) => {
                    let pending = PendingAction { module: module.to_owned(), action, number };
                    self.apply(DatabaseChange::Pending(pending));
                }
                Err(error) => self.unreadable.push(UnreadableRow {
                    table: "owed",
                    key: format!("{module} {action}"),
                    module: Some(module.to_owned()),
                    text: number.to_string(),
                    why: error.to_string(),
                }),
            }
        }
        Ok(())
    }

    fn read_histories(&mut self, transaction: &ReadTransaction) -> Result<(), DatabaseError> {
        for row in transaction.open_table(HISTORIES)?.iter()? {
            let (key, text) = row?;
            let history =
                serde_json::from_str::<FileHistory>(text.value()).map_err(|error| error.to_string());

            match (file_path(key.value()), history) {
                (Ok(path), Ok(history)) => {
                    self.histories.insert(path, history);
                }
                (Err(why), _) | (_, Err(why)) => self.unreadable.push(UnreadableRow {
                    table: "histories",
                    key: key.value().to_owned(),
                    module: None,
                    text: text.value().to_owned(),
                    why,
                }),
            }
        }
        Ok(())
    }
}

/// Finds the module in a record that can't be read as a whole.
fn module_in(record: &str) -> Option<String> {
    let record: serde_json::Value = serde_json::from_str(record).ok()?;
    record.get("module")?.as_str().map(str::to_owned)
}

fn file_path(text: &str) -> Result<FilePath, String> {
    FilePath::parse(text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
