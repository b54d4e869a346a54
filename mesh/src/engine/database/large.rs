//! Copies of files that are too large for memory. They are in a directory beside the database, encrypted in chunks,
//! and named by the SHA-256 of their content.
//!
//! The engine saves a file before it takes it over, so that it can give it back. The database holds small files
//! itself, and only the name of the copy for a large one.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_common::durable;
use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::vault::BOX_OVERHEAD;
use sha2::{Digest as _, Sha256};
use tempfile::NamedTempFile;

use super::taken::DatabaseKey;
use super::{DatabaseStore, EarlierFile, FileState};
use crate::engine::disk::{ExistingFile, FilePath, OpenDirectory, UnsyncedFile, chunks};
use crate::logged::OrLog as _;

pub(super) const CHUNK_BYTES: usize = 1 << 20;

impl DatabaseStore {
    fn large_directory(&self) -> PathBuf {
        self.path.with_added_extension("large")
    }

    /// Reads a file into memory, or copies it if it is too large for that.
    pub(crate) fn read_or_copy(&self, file: ExistingFile, name: &str) -> Result<FileState, FileFailure> {
        let attributes = file.attributes;
        if !file.is_too_large() {
            return Ok(FileState::new(file.read(name)?, attributes));
        }

        let sha256 = self.copy_large(&file.into_file()).map_err(|error| self.copy_failure(&error))?;
        Ok(FileState { content: Vec::new(), attributes, large: Some(sha256), is_link: false })
    }

    fn copy_failure(&self, error: &io::Error) -> FileFailure {
        let code = if error.kind() == io::ErrorKind::StorageFull { FileCode::NoSpace } else { FileCode::Io };
        let directory = self.large_directory();
        let reason = format!(
            "saving the file's previous content in {}: {error}; free up space there, or move the file elsewhere",
            directory.display()
        );
        FileFailure::new(code, reason)
    }

    /// Writes a file of any size, or a link, beside its target.
    pub(crate) fn stage_file(
        &self,
        directory: &Arc<OpenDirectory>,
        path: &FilePath,
        file: &FileState,
    ) -> Result<UnsyncedFile, FileFailure> {
        if file.is_link {
            return UnsyncedFile::symbolic_link(directory, path, &file.content, file.attributes);
        }
        let Some(sha256) = &file.large else {
            return UnsyncedFile::write(directory, path, &file.content, file.attributes);
        };

        let copy = self.large_directory().join(sha256);
        let unreadable = |error: io::Error| {
            let reason = format!(
                "the file's previous content in {} cannot be read: {error}; restore that copy and ledger.key \
                 from a backup",
                copy.display()
            );
            FileFailure::new(FileCode::Io, reason)
        };

        let source = File::open(&copy).map_err(unreadable)?;
        let mut key = DatabaseKey::beside(&self.path);
        let mut hash = Sha256::new();
        let opened = chunks(&source, CHUNK_BYTES + BOX_OVERHEAD).map(|sealed| {
            let chunk = sealed.and_then(|sealed| key.open_bytes(&sealed)).map_err(unreadable)?;
            hash.update(chunk.as_slice());
            Ok(chunk)
        });
        let staged = UnsyncedFile::write_chunks(directory, path, opened, file.attributes)?;

        // Each chunk is encrypted on its own, so only the hash shows that none is missing or out of order.
        if hex::encode(hash.finalize()) != *sha256 {
            return Err(unreadable(io::ErrorKind::InvalidData.into()));
        }
        Ok(staged)
    }

    /// Returns the name of the copy, once it is on disk.
    fn copy_large(&self, source: &File) -> io::Result<String> {
        if self.is_preview {
            let mut hash = Sha256::new();
            for chunk in chunks(source, CHUNK_BYTES) {
                hash.update(chunk?);
            }
            return Ok(hex::encode(hash.finalize()));
        }

        let directory = self.large_directory();
        let (copy, name) = self.encrypt_into(&directory, source)?;
        durable::persist(copy, &directory.join(&name))?;
        Ok(name)
    }

    /// Encrypts a file into a temporary one in `directory`. Also returns the SHA-256 of its content.
    pub(super) fn encrypt_into(
        &self,
        directory: &Path,
        source: &File,
    ) -> io::Result<(NamedTempFile, String)> {
        durable::create_private_folder(directory)?;

        let mut copy = NamedTempFile::new_in(directory)?;
        let mut key = DatabaseKey::beside(&self.path);
        let mut hash = Sha256::new();
        for chunk in chunks(source, CHUNK_BYTES) {
            let chunk = chunk?;
            hash.update(chunk.as_slice());
            let sealed = key.seal_bytes(&chunk).map_err(io::Error::other)?;
            copy.as_file_mut().write_all(&sealed)?;
        }

        Ok((copy, hex::encode(hash.finalize())))
    }

    /// Deletes the copies that the database doesn't refer to.
    pub(crate) fn remove_unused_large_copies(&self) {
        // A row that can't be read, or whose write has failed halfway, may refer to any of them.
        let is_certain = self.database.unreadable.is_empty() && self.handle.is_some();
        let directory = self.large_directory();
        if !is_certain || !directory.exists() {
            return;
        }

        // Histories have what single files replaced, and checkpoints a module's files for a rollback.
        let mut used = BTreeSet::new();
        for history in self.database.histories.values() {
            history.collect_large_copies(&mut used);
        }
        let checkpoints = self.database.checkpoints.values().flatten();
        for earlier in checkpoints.flat_map(|checkpoint| checkpoint.files.values()) {
            match earlier {
                EarlierFile::Saved { file, .. } => file.collect_large_copies(&mut used),
                EarlierFile::Empty(entry) => entry.history.collect_large_copies(&mut used),
                EarlierFile::Foreign | EarlierFile::Lost(_) => {}
            }
        }

        let Some(copies) = fs::read_dir(directory).or_log("list the copies of large files") else { return };
        for copy in copies.flatten() {
            if !used.contains(&*copy.file_name().to_string_lossy()) {
                fs::remove_file(copy.path()).or_log("remove the copy of a large file");
            }
        }
    }
}
