//! What the database keeps in order to take the changes of a file back.
//!
//! A [`FileHistory`] has what was at the path before, and the state before a change of mode or module. Saved
//! contents may be secret, and are encrypted.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_common::text::causes;
use quartermaster_kit::json::to_secret_bytes;
use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::plan::{Digest, OnChange, WriteMode};
use redb::TableDefinition;
use serde::{Deserialize, Serialize};

use super::taken::DatabaseKey;
use super::{
    ChangeRecord, Checkpoint, DatabaseChange, DatabaseStore, EngineDatabase, FileRecord, UnitRecord,
};
use crate::engine::disk::{ExistingLink, FileAttributes, FilePath};
use crate::engine::module_plan::DeclaredAttributes;

/// By path. A row without the record of a file either has the original of a file that was deleted, or is
/// empty. An empty one says that its directory may have candidates for `validate` commands, which must be
/// removed after a crash.
pub(super) const HISTORIES: TableDefinition<'_, &str, &str> = TableDefinition::new("histories");

/// All that the database has about a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileEntry {
    /// The last write: the module, the write mode and the hash.
    pub record: FileRecord,
    pub history: FileHistory,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FileHistory {
    pub original: Original,
    /// The restart, reload or command that its module last declared for changes of the file.
    pub on_change: Option<OnChange>,
    /// The `validate` command that its module last declared. It is also asked when the file leaves the plan.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub validate: Vec<String>,
    /// The unit of that action was not running before the action started it.
    pub was_stopped: bool,
    /// The value that each attribute, such as owner or permissions, had before the module declared it.
    pub undeclared: DeclaredAttributes,
    /// The attributes that the plan declared at the last write. It is `None` if that write was by an earlier
    /// release, which let the others drift, so the record's attributes are no baseline yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub declared: Option<DeclaredAttributes>,
    /// The names of the secrets in the file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// For a managed file that was a seed: the SHA-256 in its record then. If it becomes a seed again, this
    /// shows whether it is still unedited.
    pub seed_sha256: Option<String>,
    /// For a managed file that was owned: the SHA-256 of all of it, as long as only the engine has changed
    /// it. Only then can the original return without losing the edits of others. Also for a file that was
    /// left with `--keep-files`.
    pub whole_sha256: Option<String>,
    /// For an owned file, an absent one or a link: its last state in another write mode or another module.
    pub displaced: Option<Box<DisplacedFile>>,
    /// Only written by earlier releases, while a managed file changed its format or its markers: its state
    /// before that.
    pub converted: Option<Box<DisplacedFile>>,
    /// For a path without a record: the module whose removal with `--restore` brings the original back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_by: Option<String>,
}

/// What was at a path before the engine first wrote it as an owned file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Original {
    /// It has never been an owned file.
    #[default]
    Intact,
    Absent,
    Saved(SavedFile),
    /// There was a file, but its record is unreadable, or an earlier release replaced it.
    Unknown,
}

/// The content and attributes of a file or a symbolic link.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct FileState {
    pub content: Vec<u8>,
    pub attributes: FileAttributes,
    /// For a file that is too large for memory: its SHA-256, which names its copy. `content` is then empty.
    pub large: Option<String>,
    /// It is a symbolic link, and `content` is its target.
    pub is_link: bool,
}

impl From<ExistingLink> for FileState {
    fn from(ExistingLink { target, attributes }: ExistingLink) -> Self {
        Self { is_link: true, ..Self::new(target, attributes) }
    }
}

impl FileState {
    pub(crate) const fn new(content: Vec<u8>, attributes: FileAttributes) -> Self {
        Self { content, attributes, large: None, is_link: false }
    }

    pub(crate) fn sha256(&self) -> String {
        if self.is_link {
            return ExistingLink::sha256_of(&self.content);
        }
        self.large.clone().unwrap_or_else(|| Digest::of(&self.content).hex())
    }

    /// The content of a managed file.
    pub(crate) fn editable(&self) -> Result<&[u8], FileFailure> {
        if self.large.is_some() {
            return Err(FileFailure::new(
                FileCode::Io,
                "the file is too large to be edited as a `managed` file",
            ));
        }
        Ok(&self.content)
    }
}

/// A [`FileState`] with its content encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedFile {
    content: SealedBytes,
    attributes: FileAttributes,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    large: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_link: bool,
}

/// An earlier state of a file, together with the entry that the database had for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DisplacedFile {
    /// Without `record.taken`, the values that the keys of a managed file had before the engine set them.
    /// They may be secret, so they are encrypted in `taken`.
    pub entry: FileEntry,
    taken: SealedBytes,
    file: SavedFile,
}

impl FileHistory {
    /// Adds the names of the large copies that it refers to.
    pub(super) fn collect_large_copies<'a>(&'a self, names: &mut BTreeSet<&'a str>) {
        if let Original::Saved(saved) = &self.original {
            names.extend(saved.large.as_deref());
        }
        for displaced in self.displaced.iter().chain(&self.converted) {
            displaced.collect_large_copies(names);
        }
    }
}

impl DisplacedFile {
    pub(super) fn collect_large_copies<'a>(&'a self, names: &mut BTreeSet<&'a str>) {
        names.extend(self.file.large.as_deref());
        self.entry.history.collect_large_copies(names);
    }
}

/// Encrypted with the database's key, in base64. It is shared, because entries are copied for each request.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
struct SealedBytes(Arc<String>);

impl From<String> for SealedBytes {
    fn from(text: String) -> Self {
        Self(Arc::new(text))
    }
}

impl From<SealedBytes> for String {
    fn from(sealed: SealedBytes) -> Self {
        Arc::unwrap_or_clone(sealed.0)
    }
}

impl fmt::Debug for SealedBytes {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("[encrypted]")
    }
}

/// The changes of one transaction.
#[derive(Default)]
pub(crate) struct DatabaseBatch {
    pub changes: Vec<DatabaseChange>,
    /// `None` deletes a history.
    pub histories: Vec<(FilePath, Option<FileHistory>)>,
    /// A module with all its checkpoints: the saved files for rollbacks to versions of the module that could
    /// not be written.
    pub checkpoints: Option<(String, Vec<Checkpoint>)>,
    /// A module with the record of its current change.
    pub change: Option<(String, ChangeRecord)>,
    pub units: Vec<(String, UnitRecord)>,
}

impl DatabaseBatch {
    pub(super) const fn is_empty(&self) -> bool {
        self.changes.is_empty()
            && self.histories.is_empty()
            && self.checkpoints.is_none()
            && self.change.is_none()
            && self.units.is_empty()
    }

    /// Sets the entry of a file, or replaces it by its leftover original, if any. Parts that the database
    /// already has are left out of the batch.
    pub(crate) fn set(
        &mut self,
        database: &EngineDatabase,
        path: &FilePath,
        entry: Option<&FileEntry>,
        leftover_original: Option<&FileHistory>,
    ) {
        let record = entry.map(|entry| &entry.record);
        if database.file(path) != record {
            let record = record.cloned().map(Box::new);
            self.changes.push(DatabaseChange::File { path: path.clone(), record });
        }

        let history = entry.map(|entry| &entry.history).or(leftover_original);
        if database.history(path) != history {
            self.histories.push((path.clone(), history.cloned()));
        }
    }
}

impl EngineDatabase {
    pub(crate) fn history(&self, path: &FilePath) -> Option<&FileHistory> {
        self.histories.get(path)
    }

    pub(crate) fn entry(&self, path: &FilePath) -> Option<FileEntry> {
        let record = self.file(path)?.clone();
        let mut history = self.history(path).cloned().unwrap_or_default();

        // Earlier formats only say whether there was a file.
        if record.write == WriteMode::Owned && history.original == Original::Intact {
            history.original = if record.created { Original::Absent } else { Original::Unknown };
        }
        Some(FileEntry { record, history })
    }

    pub(crate) fn is_unreadable(&self, path: &FilePath) -> bool {
        self.unreadable.iter().any(|row| row.file() == Some(path.as_str()))
    }

    /// The history of a path whose file is gone, if it has a saved original.
    pub(crate) fn leftover_original(&self, path: &FilePath) -> Option<&FileHistory> {
        let history = self.history(path).filter(|history| matches!(history.original, Original::Saved(_)))?;
        (self.file(path).is_none() && !self.is_unreadable(path)).then_some(history)
    }

    /// The paths that have a history, but no record.
    pub(crate) fn paths_without_record(&self) -> impl Iterator<Item = &FilePath> {
        self.histories.keys().filter(|path| self.file(path).is_none() && !self.is_unreadable(path))
    }
}

impl DatabaseStore {
    /// Encrypts a file for a history. It is stored when that history is written.
    pub(crate) fn save(&self, file: &FileState) -> Result<SavedFile, FileFailure> {
        Ok(SavedFile {
            content: self.seal(&file.content)?,
            attributes: file.attributes,
            large: file.large.clone(),
            is_link: file.is_link,
        })
    }

    pub(crate) fn load(&self, saved: &SavedFile) -> Result<FileState, FileFailure> {
        Ok(FileState {
            content: self.unseal(&saved.content)?,
            attributes: saved.attributes,
            large: saved.large.clone(),
            is_link: saved.is_link,
        })
    }

    /// Packs a file and its entry, so that [`Self::load_with_entry`] can bring both back.
    pub(crate) fn save_with_entry(
        &self,
        mut entry: FileEntry,
        file: &FileState,
    ) -> Result<DisplacedFile, FileFailure> {
        // Only one earlier state is kept, so that entries don't nest without end.
        entry.history.displaced = None;

        let taken = to_secret_bytes(&std::mem::take(&mut entry.record.taken));
        Ok(DisplacedFile { entry, taken: self.seal(&taken)?, file: self.save(file)? })
    }

    pub(crate) fn load_with_entry(
        &self,
        displaced: &DisplacedFile,
    ) -> Result<(FileEntry, FileState), FileFailure> {
        let mut entry = displaced.entry.clone();
        let taken = self.unseal(&displaced.taken)?;

        // The parser's message is dropped, because it could quote a secret value.
        entry.record.taken = serde_json::from_slice(&taken).map_err(|_| damaged())?;
        Ok((entry, self.load(&displaced.file)?))
    }

    /// After an earlier release has crashed during a change of format, goes back to the old entry if the file
    /// is still the old one.
    pub(crate) fn revert_interrupted_conversion(
        &self,
        entry: &mut FileEntry,
        found: Option<&FileState>,
    ) -> Result<(), FileFailure> {
        let Some(converted) = entry.history.converted.take() else { return Ok(()) };

        let (old_entry, old_file) = self.load_with_entry(&converted)?;
        if found == Some(&old_file) {
            *entry = old_entry;
        }
        Ok(())
    }

    fn seal(&self, bytes: &[u8]) -> Result<SealedBytes, FileFailure> {
        if self.is_preview {
            return Ok(String::new().into());
        }

        let sealed = DatabaseKey::beside(&self.path).seal_bytes(bytes).map_err(|error| {
            FileFailure::new(FileCode::Io, format!("saving the file's previous content: {}", causes(&error)))
        })?;
        Ok(STANDARD.encode(sealed).into())
    }

    fn unseal(&self, sealed: &SealedBytes) -> Result<Vec<u8>, FileFailure> {
        let sealed = STANDARD.decode(sealed.0.as_bytes()).map_err(|_| damaged())?;
        DatabaseKey::beside(&self.path).open_bytes(&sealed).map_err(|error| {
            let reason = format!(
                "the file's previous content cannot be decrypted: {error}; restore the \
                engine's ledger.key from a backup"
            );
            FileFailure::new(FileCode::Io, reason)
        })
    }
}

fn damaged() -> FileFailure {
    FileFailure::new(
        FileCode::Io,
        "the saved copy of the file's previous content is corrupted: restore the \
        engine's database (the file `ledger`) from a backup",
    )
}
