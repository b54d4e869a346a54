//! Keeps the old file under a hidden name while a change is under way, so that it can be restored.
//!
//! A backup is a hard link, or the file itself if it is being deleted. So it needs no space, and what returns
//! is the same file, with its times and extended attributes.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use rustix::fs::{self, AtFlags};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};
use sha2::{Digest as _, Sha256};

use super::directory::system_error;
use super::file::temporary_name;
use super::{
    DirectoryCache, ExistingFile, ExistingLink, FileAttributes, FilePath, OpenDirectory, UnsyncedFile,
};

const CHUNK_BYTES: usize = 64 * 1024;

/// Tells one version of a file from another.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub sha256: String,
    attributes: FileAttributes,
}

/// A new path in the directory of `beside`. It is not that of a temporary file, so `sweep` leaves it alone.
pub(crate) fn backup_path(beside: &FilePath) -> Result<FilePath, FileFailure> {
    let path = format!("{}/{}.old", beside.directory(), temporary_name(beside.name()));
    FilePath::parse(&path).map_err(|error| FileFailure::new(FileCode::PathRefused, error.to_string()))
}

impl DirectoryCache {
    /// Gives a file a second name in its directory.
    pub(crate) fn back_up(&mut self, path: &FilePath, backup: &FilePath) -> Result<(), FileFailure> {
        let Some(directory) = self.open(path)? else { return Ok(()) };

        match fs::linkat(&*directory, path.name(), &*directory, backup.name(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            // Not all file systems have hard links, and only root may link to the files of other users.
            Err(_) => copy_to_backup(&directory, path, backup),
        }
    }

    /// Moves a file to a path whose directory exists.
    fn rename(&mut self, from: &FilePath, to: &FilePath) -> Result<(), Errno> {
        let (Ok(Some(source)), Ok(Some(target))) = (self.open(from), self.open(to)) else {
            return Err(Errno::NOTDIR);
        };
        fs::renameat(&*source, from.name(), &*target, to.name())
    }

    /// Deletes a file by moving it to its backup.
    pub(crate) fn move_to_backup(&mut self, path: &FilePath, backup: &FilePath) -> Result<(), FileFailure> {
        match self.rename(path, backup) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(system_error(&format!("removing {path}"), error)),
        }
    }

    pub(crate) fn restore_backup(&mut self, backup: &FilePath, path: &FilePath) -> Result<(), FileFailure> {
        self.rename(backup, path).map_err(|error| system_error(&format!("moving {backup} to {path}"), error))
    }

    /// Deletes a file, if there is one.
    pub(crate) fn unlink(&mut self, path: &FilePath) -> Result<(), FileFailure> {
        let Some(directory) = self.open(path)? else { return Ok(()) };

        match fs::unlinkat(&*directory, path.name(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT | Errno::ISDIR) => Ok(()),
            // A file system that is read-only says so even if there is no such file.
            Err(_) if matches!(ExistingFile::open(&directory, path.name()), Ok(None)) => Ok(()),
            Err(error) => Err(system_error(&format!("removing {path}"), error)),
        }
    }

    /// Returns `None` if there is neither a regular file nor a symbolic link at the path.
    pub(crate) fn fingerprint(&mut self, path: &FilePath) -> Result<Option<Fingerprint>, FileFailure> {
        match self.link(path) {
            Ok(Some(ExistingLink { target, attributes })) => {
                return Ok(Some(Fingerprint { sha256: ExistingLink::sha256_of(&target), attributes }));
            }
            Err(failure) if failure.code != FileCode::PathRefused => return Err(failure),
            Ok(None) | Err(_) => {}
        }

        let file = match self.existing(path) {
            Ok(Some(file)) => file,
            Err(failure) if failure.code != FileCode::PathRefused => return Err(failure),
            Ok(None) | Err(_) => return Ok(None),
        };

        let attributes = file.attributes;
        let mut hash = Sha256::new();
        for chunk in chunks(&file.into_file(), CHUNK_BYTES) {
            hash.update(chunk.map_err(|error| unreadable(path, &error))?.as_slice());
        }
        Ok(Some(Fingerprint { sha256: hex::encode(hash.finalize()), attributes }))
    }

    pub(crate) fn existing(&mut self, path: &FilePath) -> Result<Option<ExistingFile>, FileFailure> {
        let Some(directory) = self.open(path)? else { return Ok(None) };
        ExistingFile::open(&directory, path.name())
    }
}

/// The copy only gets its name when it is complete.
fn copy_to_backup(
    directory: &Arc<OpenDirectory>,
    path: &FilePath,
    backup: &FilePath,
) -> Result<(), FileFailure> {
    if let Some(link) = ExistingLink::read(directory, path.name())? {
        let copy = UnsyncedFile::symbolic_link(directory, path, &link.target, for_copy(link.attributes))?;
        return copy.sync()?.keep_as(backup.name());
    }
    let Some(file) = ExistingFile::open(directory, path.name())? else { return Ok(()) };

    let attributes = for_copy(file.attributes);
    let source = file.into_file();
    let content = chunks(&source, CHUNK_BYTES).map(|chunk| chunk.map_err(|error| unreadable(path, &error)));
    UnsyncedFile::write_chunks(directory, path, content, attributes)?.sync()?.keep_as(backup.name())
}

/// Only root can give a copy to another user.
fn for_copy(attributes: FileAttributes) -> FileAttributes {
    if geteuid().is_root() || attributes.user == geteuid().as_raw() {
        return attributes;
    }
    FileAttributes { user: geteuid().as_raw(), group: getegid().as_raw(), ..attributes }
}

fn unreadable(path: &FilePath, error: &io::Error) -> FileFailure {
    FileFailure::new(FileCode::Io, format!("reading {path}: {error}"))
}

/// Reads a file in chunks of `size` bytes. Only the last one can be shorter.
pub(crate) fn chunks(source: &File, size: usize) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(size);
        match source.take(size as u64).read_to_end(&mut chunk) {
            Ok(0) => None,
            Ok(_) => Some(Ok(chunk)),
            Err(error) => Some(Err(error)),
        }
    })
}
