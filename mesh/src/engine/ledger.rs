//! A database of what the engine did: the files it wrote, the folders it created, and the programs it still has to notify.

mod migrate;
mod taken;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use redb::{Builder, Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};
use serde::{Deserialize, Serialize};

use self::taken::{TAKEN, TakenKey};
use crate::engine::declaration::DeclaredAttributes;
use crate::engine::disk::{FileAttributes, FilePath};
use crate::format::NewerFormat;
use crate::managed::{FileClaims, Keys, Taken};
use crate::wire::plan::{Format, OnChange, WriteMode};

/// A file that the engine wrote, or that already had the requested content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRecord {
    pub module: String,
    pub write: WriteMode,
    /// The engine's keys in a managed file.
    #[serde(default, skip_serializing_if = "Keys::is_empty")]
    pub keys: Keys,
    /// SHA-256 of the content last requested, in hexadecimal. For a managed file, of the engine's part only.
    pub sha256: String,
    /// Owner, group and mode after the last write.
    pub attributes: FileAttributes,
    /// The engine created the file. False if it already existed.
    pub created: bool,
    /// Stored encrypted, in its own table.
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
    pub(crate) fn claims(&self) -> FileClaims {
        FileClaims { keys: self.keys.clone(), taken: self.taken.clone(), is_changed: false }
    }

    pub(crate) fn set_claims(&mut self, claims: FileClaims) {
        (self.keys, self.taken) = (claims.keys, claims.taken);
    }

    /// True if the file was written in this way. Only blocks have markers, and all dialects of INI have the same keys.
    pub(crate) fn is_written_as(&self, write: &WriteMode) -> bool {
        match (&self.write, write) {
            (WriteMode::Managed(was), WriteMode::Managed(is)) if was.format != Format::Block => {
                was.format == is.format && was.replaces() == is.replaces()
                    || was.format.is_ini() && is.format.is_ini()
            }
            (was, is) => was == is,
        }
    }
}

/// A program that still has to be notified of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingAction {
    /// The module whose files changed.
    pub module: String,
    pub action: OnChange,
    /// Increases with each change, so that completing an older action doesn't clear a newer one.
    pub number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LedgerChange {
    /// Sets the record of a file.
    File {
        path: FilePath,
        /// `None` deletes the record.
        record: Option<Box<FileRecord>>,
    },
    /// Adds or removes a folder that the engine created.
    Folder {
        path: FilePath,
        /// False if the folder was removed.
        is_ours: bool,
    },
    Pending(PendingAction),
    /// Completes this action, and older ones of the same module and program.
    Done(PendingAction),
}

/// A row that this version can't read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadableRow {
    pub table: &'static str,
    pub key: String,
    /// The module that the row belongs to, if that much can be read.
    pub module: Option<String>,
    pub text: String,
    pub why: String,
}

impl UnreadableRow {
    /// The path, if the row is the record of a file.
    pub fn file(&self) -> Option<&str> {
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

/// All records about files, folders and pending actions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineLedger {
    files: BTreeMap<FilePath, FileRecord>,
    folders: BTreeSet<FilePath>,
    pending: BTreeMap<(String, OnChange), u64>,
    /// Rows that couldn't be read when the ledger was opened.
    pub unreadable: Vec<UnreadableRow>,
}

impl EngineLedger {
    fn apply(&mut self, change: LedgerChange) {
        match change {
            LedgerChange::File { path, record: Some(record) } => {
                self.unreadable.retain(|row| row.file() != Some(path.as_str()));
                self.files.insert(path, *record);
            }
            LedgerChange::File { path, record: None } => {
                self.files.remove(&path);
            }
            LedgerChange::Folder { path, is_ours: true } => {
                self.folders.insert(path);
            }
            LedgerChange::Folder { path, is_ours: false } => {
                self.folders.remove(&path);
            }
            LedgerChange::Pending(PendingAction { module, action, number }) => {
                self.pending.insert((module, action), number);
            }
            LedgerChange::Done(PendingAction { module, action, number }) => {
                let key = (module, action);
                if self.pending.get(&key).is_some_and(|pending| *pending <= number) {
                    self.pending.remove(&key);
                }
            }
        }
    }

    pub fn file(&self, path: &FilePath) -> Option<&FileRecord> {
        self.files.get(path)
    }

    /// All files, sorted by path.
    pub fn files(&self) -> impl Iterator<Item = (&FilePath, &FileRecord)> {
        self.files.iter()
    }

    /// Folders that the engine created, deepest first.
    pub fn folders(&self) -> impl Iterator<Item = &FilePath> {
        self.folders.iter().rev()
    }

    /// True if a recorded file is in this folder or below it, even if its record can't be read.
    pub(crate) fn is_used(&self, folder: &FilePath) -> bool {
        let mut unreadable = self.unreadable.iter().filter_map(|row| FilePath::parse(row.file()?).ok());
        self.files.keys().any(|path| path.is_below(folder.as_str()))
            || unreadable.any(|path| path.is_below(folder.as_str()))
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

    /// The number for the next pending action.
    pub(crate) fn next_number(&self) -> u64 {
        self.pending.values().max().map_or(1, |number| number.saturating_add(1))
    }
}

/// Page cache size. Small, because the ledger is also held in memory.
const CACHE_BYTES: usize = 4 << 20;

const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const FILES: TableDefinition<'_, &str, &str> = TableDefinition::new("files");
const FOLDERS: TableDefinition<'_, &str, ()> = TableDefinition::new("folders");
/// Pending actions: the number by module and action.
const OWED: TableDefinition<'_, (&str, &str), u64> = TableDefinition::new("owed");
/// Copies of rows that this version can't read, by table and key. They are kept even if the original row is overwritten.
const UNREADABLE: TableDefinition<'_, (&str, &str), &str> = TableDefinition::new("unreadable");

#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    #[error("the engine's state file cannot be used")]
    Store(#[source] Box<redb::Error>),
    #[error("the engine's state file is corrupted: {detail}")]
    Corrupt {
        /// What is invalid, or the message of the JSON parser.
        detail: String,
    },
    #[error("could not create the engine's state file at {path}")]
    File { path: String, source: std::io::Error },
    #[error(transparent)]
    Newer(#[from] NewerFormat),
}

impl<E: Into<redb::Error>> From<E> for LedgerError {
    fn from(error: E) -> Self {
        Self::Store(Box::new(error.into()))
    }
}

/// The open database and the ledger in memory.
pub struct LedgerStore {
    path: PathBuf,
    /// `None` after a failed write. The database refuses all further writes until it is opened again.
    database: Option<Database>,
    ledger: EngineLedger,
}

impl LedgerStore {
    /// Opens the database at `path`, or creates it with mode 0600. Checks the integrity of the whole file.
    pub fn open(path: &Path) -> Result<Self, LedgerError> {
        let file = |source| LedgerError::File { path: path.display().to_string(), source };
        OpenOptions::new().create(true).append(true).mode(0o600).open(path).map_err(file)?;
        let opened = std::panic::catch_unwind(|| {
            let mut builder = Builder::new();
            builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
            Self::with(builder.create(path)?, path)
        });
        // The database library may panic if the file is damaged.
        let damaged =
            || LedgerError::Corrupt { detail: "the database could not interpret the file".to_owned() };
        opened.unwrap_or_else(|_| Err(damaged()))
    }

    fn with(database: Database, path: &Path) -> Result<Self, LedgerError> {
        migrate::upgrade(&database, path)?;
        let transaction = database.begin_write()?;
        transaction.open_table(FILES)?;
        transaction.open_table(FOLDERS)?;
        transaction.open_table(OWED)?;
        transaction.open_table(UNREADABLE)?;
        transaction.open_table(TAKEN)?;
        transaction.commit()?;
        let ledger = read(&database, path)?;
        Self::keep_unreadable(&database, &ledger.unreadable)?;
        Ok(Self { path: path.to_owned(), database: Some(database), ledger })
    }

    fn keep_unreadable(database: &Database, rows: &[UnreadableRow]) -> Result<(), LedgerError> {
        let Some(first) = rows.first() else { return Ok(()) };
        tracing::warn!(
            rows = rows.len(), %first,
            "some rows of the engine's state cannot be read; their files and programs stay unchanged until a plan lists them"
        );
        let transaction = database.begin_write()?;
        {
            let mut table = transaction.open_table(UNREADABLE)?;
            for row in rows {
                table.insert((row.table, row.key.as_str()), row.text.as_str())?;
            }
        }
        transaction.commit()?;
        Ok(())
    }

    pub const fn ledger(&self) -> &EngineLedger {
        &self.ledger
    }

    /// Writes changes in one transaction. When this returns, they are on disk.
    ///
    /// # Errors
    /// [`LedgerError`]. No change is applied then.
    pub fn write(&mut self, changes: Vec<LedgerChange>) -> Result<(), LedgerError> {
        if changes.is_empty() {
            return Ok(());
        }
        if self.database.is_none() {
            *self = Self::open(&self.path)?;
        }
        if let Some(database) = self.database.take() {
            self.commit(&database, &changes)?;
            self.database = Some(database);
        }
        for change in changes {
            self.ledger.apply(change);
        }
        Ok(())
    }

    fn commit(&self, database: &Database, changes: &[LedgerChange]) -> Result<(), LedgerError> {
        let transaction = database.begin_write()?;
        {
            let mut files = transaction.open_table(FILES)?;
            let mut folders = transaction.open_table(FOLDERS)?;
            let mut pending = transaction.open_table(OWED)?;
            let (mut taken, mut key) = (transaction.open_table(TAKEN)?, TakenKey::beside(&self.path));
            for change in changes {
                match change {
                    LedgerChange::File { path, record: Some(record) } => {
                        if record.taken == Taken::default() {
                            taken.remove(path.as_str())?;
                        } else {
                            taken.insert(path.as_str(), key.seal(&record.taken)?.as_slice())?;
                        }
                        files.insert(path.as_str(), json(record)?.as_str())?;
                    }
                    LedgerChange::File { path, record: None } => {
                        files.remove(path.as_str())?;
                        taken.remove(path.as_str())?;
                    }
                    LedgerChange::Folder { path, is_ours: true } => {
                        folders.insert(path.as_str(), ())?;
                    }
                    LedgerChange::Folder { path, is_ours: false } => {
                        folders.remove(path.as_str())?;
                    }
                    LedgerChange::Pending(PendingAction { module, action, number }) => {
                        pending.insert((module.as_str(), json(action)?.as_str()), number)?;
                    }
                    LedgerChange::Done(done) => {
                        let action = json(&done.action)?;
                        let key = (done.module.as_str(), action.as_str());
                        let number = pending.get(key)?.map(|number| number.value());
                        if number.is_some_and(|number| number <= done.number) {
                            pending.remove(key)?;
                        }
                    }
                }
            }
        }
        Ok(transaction.commit()?)
    }
}

fn json(value: &impl serde::Serialize) -> Result<String, LedgerError> {
    serde_json::to_string(value).map_err(|error| LedgerError::Corrupt { detail: error.to_string() })
}

fn read(database: &Database, file: &Path) -> Result<EngineLedger, LedgerError> {
    let mut ledger = EngineLedger::default();
    let transaction = database.begin_read()?;
    let mut enter =
        |table, key: String, module, text: String, change: Result<LedgerChange, String>| match change {
            Ok(change) => ledger.apply(change),
            Err(why) => ledger.unreadable.push(UnreadableRow { table, key, module, text, why }),
        };
    let (taken, mut key) = (transaction.open_table(TAKEN)?, TakenKey::beside(file));
    for row in transaction.open_table(FILES)?.iter()? {
        let (path, text) = row?;
        let (path, text) = (path.value(), text.value());
        let sealed = taken.get(path)?;
        let change = file_path(path).and_then(|path| {
            let mut record: Box<FileRecord> =
                serde_json::from_str(text).map_err(|error| error.to_string())?;
            record.taken = sealed.map(|sealed| key.open(sealed.value())).transpose()?.unwrap_or_default();
            Ok(LedgerChange::File { path, record: Some(record) })
        });
        let module = change.is_err().then(|| module_in(text)).flatten();
        enter("files", path.to_owned(), module, text.to_owned(), change);
    }
    for row in transaction.open_table(FOLDERS)?.iter()? {
        let (path, _) = row?;
        let change = file_path(path.value()).map(|path| LedgerChange::Folder { path, is_ours: true });
        enter("folders", path.value().to_owned(), None, String::new(), change);
    }
    for row in transaction.open_table(OWED)?.iter()? {
        let (key, number) = row?;
        let ((module, action), number) = (key.value(), number.value());
        let change = serde_json::from_str::<OnChange>(action)
            .map(|action| LedgerChange::Pending(PendingAction { module: module.to_owned(), action, number }))
            .map_err(|error| error.to_string());
        enter("owed", format!("{module} {action}"), Some(module.to_owned()), number.to_string(), change);
    }
    Ok(ledger)
}

fn module_in(record: &str) -> Option<String> {
    let record: serde_json::Value = serde_json::from_str(record).ok()?;
    record.get("module")?.as_str().map(str::to_owned)
}

fn file_path(text: &str) -> Result<FilePath, String> {
    FilePath::parse(text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
