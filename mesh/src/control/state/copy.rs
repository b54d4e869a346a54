//! A directory with the newest state that a program has seen. It contains no secrets, and several programs can
//! share it.
//!
//! The original is on the broker. With this copy, a program notices that the broker has lost something, and
//! can write it back.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quartermaster_common::durable;
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::Digest;

use super::{Head, ProgressUpdate};
use crate::broker::entries::{EntryWrite, unpack};
use crate::error::MeshError;
use crate::format::{self, Version, check_readable};
use crate::logged::OrLog as _;

/// Another program may be about to use the file.
const KEEP_UNUSED_FOR: Duration = Duration::from_mins(1);

/// The file with the version of the directory. A directory without it has format 3.
const VERSION_FILE: &str = "format.json";
pub(super) const HEAD_FILE: &str = "head.json";
/// The directory with the progress of each module's rollout.
pub(super) const PROGRESS: &str = "progress";

#[derive(Debug)]
pub(crate) struct StateCopy {
    dir: PathBuf,
    is_read_only: bool,
    has_warned: AtomicBool,
}

impl StateCopy {
    /// The name of the directory in the operator's.
    pub(crate) const DIRECTORY: &str = "copy";
    pub(crate) const REGISTRY_FILE: &str = "registry.json";

    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), is_read_only: false, has_warned: AtomicBool::new(false) }
    }

    /// A copy that is neither updated nor written back to the broker.
    pub(crate) fn read_only(self) -> Self {
        Self { is_read_only: true, ..self }
    }

    pub(crate) const fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// Fails if the copy is damaged or has a newer format: nobody could tell whether the broker has lost
    /// something. Files that are named after their digests are checked when they are read.
    pub(crate) fn check(&self) -> Result<(), MeshError> {
        self.check_files().map_err(MeshError::read(&self.dir))
    }

    fn check_files(&self) -> io::Result<()> {
        const FIX: &str = "restore the file from a backup, or delete it if the broker has lost no data";
        type Registry = BTreeMap<String, (u64, EntryWrite)>;

        check_readable::<Version>(format::DECLARATION, &self.dir.join(VERSION_FILE), FIX)?;
        check_readable::<Head>(format::DECLARATION, &self.dir.join(HEAD_FILE), FIX)?;
        check_readable::<Registry>(format::DECLARATION, &self.dir.join(Self::REGISTRY_FILE), FIX)?;

        for entry in fs::read_dir(self.dir.join(PROGRESS)).into_iter().flatten() {
            let entry = entry?;
            let is_temporary = entry.file_name().as_encoded_bytes().starts_with(b".");
            if is_temporary {
                continue;
            }

            let packed = format::read_store(&entry.path())?;
            if unpack::<ProgressUpdate>(&packed, PROGRESS).is_err() {
                let message = format!("{} is damaged: {FIX}", entry.path().display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(())
    }

    pub(crate) fn read(&self, name: &str) -> Option<Vec<u8>> {
        match fs::read(self.dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => read.or_log("read the copy of the state"),
        }
    }

    /// Reads a file that is named after its digest.
    pub(crate) fn read_checked(&self, directory: &str, sha256: &str) -> Option<Vec<u8>> {
        self.read(&format!("{directory}/{sha256}")).filter(|bytes| Digest::of(bytes).hex() == sha256)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.dir.join(name).exists()
    }

    /// Writes a file if `is_wanted` agrees, while no other program does. The broker has the original, so a
    /// failure is only logged.
    pub(crate) fn write(&self, name: &str, bytes: &[u8], is_wanted: impl FnOnce() -> bool) {
        if self.is_read_only {
            return;
        }

        let path = self.dir.join(name);
        let write = || -> io::Result<()> {
            durable::create_private_folder(path.parent().unwrap_or(&self.dir))?;
            let lock = File::open(&self.dir)?;
            lock.lock()?;

            let version = self.read(VERSION_FILE).and_then(|text| decode::<Version>(&text).ok());
            if version.is_none_or(|version| version.format < format::DECLARATION) {
                durable::replace(
                    &self.dir.join(VERSION_FILE),
                    &encode(&Version { format: format::DECLARATION }),
                )?;
            }

            if is_wanted() { durable::replace(&path, bytes) } else { Ok(()) }
        };

        if let Err(error) = write()
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(component = "mesh", file = %path.display(), %error, "could not write the local copy of the broker's state");
        }
    }

    /// Deletes the files in a directory that are no longer used. A failure only wastes space.
    pub(crate) fn sweep(&self, directory: &str, is_used: impl Fn(&str) -> bool) {
        for entry in fs::read_dir(self.dir.join(directory)).into_iter().flatten().flatten() {
            let age =
                entry.metadata().and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
            let is_old = age.is_some_and(|age| age > KEEP_UNUSED_FOR);
            if is_old && !is_used(&entry.file_name().to_string_lossy()) {
                fs::remove_file(entry.path()).or_log("delete an unused copy");
            }
        }
    }
}
