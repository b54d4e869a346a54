//! Removes files that no module declares any more.

use std::sync::Arc;

use super::declaration::Declarations;
use super::disk::{
    ExistingFile, FilePath, OpenFolder, RemoveEffect, UnsyncedFile, remove_file, remove_folder,
};
use super::ledger::{FileRecord, LedgerChange, LedgerError};
use super::shared::damaged;
use super::writer::{FileWriter, digest};
use crate::managed;
use crate::wire::fill::FileFailure;
use crate::wire::plan::WriteMode;

/// Result for a file that is no longer declared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovedFile {
    pub path: String,
    pub module: String,
    pub result: Result<RemovalOutcome, FileFailure>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalOutcome {
    Removed,
    /// The engine's part was removed from the file.
    Withdrawn,
    /// The same, but the file has a copy of a value that may be secret, so it keeps its owner and mode.
    StillPrivate,
    /// The seed file was changed by its program, so it was kept.
    Left,
    /// The file no longer existed.
    Absent,
}

impl FileWriter {
    /// Removes files that are no longer declared, then the engine's empty folders. Programs are not notified. Files of
    /// modules with an unreadable plan are kept.
    ///
    /// # Errors
    /// [`LedgerError`]. The removal is then repeated the next time, which is harmless.
    pub(crate) fn remove_undeclared(
        &mut self,
        declarations: &Declarations,
    ) -> Result<Vec<RemovedFile>, LedgerError> {
        let (mut removed, mut changes) = (Vec::new(), Vec::new());
        for (path, record) in self.ledger().files() {
            let owner = declarations.owner(path);
            let is_managed = matches!(record.write, WriteMode::Managed(_));
            // If another module declares the path now, only the previous module's part of a managed file is removed.
            let is_kept = owner.is_some_and(|(owner, _)| owner.module == record.module || !is_managed);
            if is_kept || declarations.get(&record.module).is_some_and(|module| module.files.is_none()) {
                continue;
            }
            let result = self.remove(path, record, owner.is_some());
            if result.is_ok() {
                changes.push(LedgerChange::File { path: path.clone(), record: None });
            }
            removed.push(RemovedFile { path: path.to_string(), module: record.module.clone(), result });
        }
        for module in self.ledger().modules_with_pending() {
            if declarations.get(module).is_none() {
                changes.extend(self.ledger().pending_of(module).into_iter().map(LedgerChange::Done));
            }
        }
        self.store.write(changes)?;
        if !removed.is_empty() {
            self.remove_folders()?;
        }
        Ok(removed)
    }

    fn remove(
        &self,
        path: &FilePath,
        record: &FileRecord,
        has_new_owner: bool,
    ) -> Result<RemovalOutcome, FileFailure> {
        self.roots.admit(path)?;
        if record.write == WriteMode::Owned {
            return remove_whole(path);
        }
        let Some(folder) = OpenFolder::open(path)?.map(Arc::new) else { return Ok(RemovalOutcome::Absent) };
        let Some(file) = ExistingFile::open(&folder, path.name())? else { return Ok(RemovalOutcome::Absent) };
        let (had, links, content) = (file.attributes, file.links, file.read(path.name())?);
        let WriteMode::Managed(managed) = &record.write else {
            let is_unchanged_seed = digest(&content) == record.sha256;
            return if is_unchanged_seed { remove_whole(path) } else { Ok(RemovalOutcome::Left) };
        };
        let rest = managed::withdraw(managed, &record.module, &content, &record.claims())
            .map_err(|error| damaged(&error))?;
        if record.created && !has_new_owner && managed::is_blank(managed.format, &rest) {
            return remove_whole(path);
        }
        let restored = record.replaced.restore(had);
        let stays_private =
            restored != had && record.is_private && record.claims().has_trace(managed.format, &rest, b"");
        let attributes = if stays_private { had } else { restored };
        if rest != content || attributes != had {
            // As when writing: a user with access to the folder could have put another's file here.
            let attributes = if had.user == record.attributes.user && links == 1 { attributes } else { had };
            UnsyncedFile::write(&folder, path, &rest, attributes)?.sync()?.replace()?;
            folder.sync()?;
        }
        Ok(if stays_private { RemovalOutcome::StillPrivate } else { RemovalOutcome::Withdrawn })
    }

    fn remove_folders(&mut self) -> Result<(), LedgerError> {
        let mut changes = Vec::new();
        let unused = self.ledger().folders().filter(|folder| !self.ledger().is_used(folder));
        for folder in unused {
            match remove_folder(folder) {
                Ok(RemoveEffect::Removed | RemoveEffect::Absent) => {
                    changes.push(LedgerChange::Folder { path: folder.clone(), is_ours: false });
                }
                Ok(RemoveEffect::NotEmpty) => {}
                Err(error) => {
                    tracing::warn!(%folder, %error, "could not remove a folder that the engine created");
                }
            }
        }
        self.store.write(changes)
    }
}

fn remove_whole(path: &FilePath) -> Result<RemovalOutcome, FileFailure> {
    Ok(match remove_file(path)? {
        RemoveEffect::Absent => RemovalOutcome::Absent,
        RemoveEffect::Removed | RemoveEffect::NotEmpty => RemovalOutcome::Removed,
    })
}
