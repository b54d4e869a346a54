//! A hidden directory in which `validate` commands see new files under their real names.
//!
//! It is inside the target's directory, and has links to that directory's other entries. So a program finds what
//! its file includes by a relative path, and sees the module's other new files there. A subdirectory with new files
//! has a hidden directory of its own, which keeps them as private as that subdirectory is.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use rustix::fs::{self, Dir};
use rustix::io::Errno;

use super::directory::system_error;
use super::file::{is_temporary, temporary_name};
use super::{FileAttributes, FilePath, OpenDirectory};
use crate::logged::OrLog as _;

/// The hidden directory is named like a temporary file for a target with this name.
const NAME: &str = "candidates";
/// Maximum number of links. A directory with more entries is not one of configuration files.
const MAX_LINKS: usize = 10_000;

/// The directory and its contents are removed on drop.
#[derive(Debug)]
pub(crate) struct CandidateDirectory {
    /// The directory that it stands for, without a final slash.
    pub real: String,
    pub path: String,
}

/// The path itself, or else its nearest ancestor whose parent directory exists.
pub(crate) fn first_path_in_existing_directory(path: &FilePath) -> FilePath {
    let mut entry = path.clone();
    while !matches!(OpenDirectory::open(&entry), Ok(Some(_)))
        && let Ok(directory) = FilePath::parse(entry.directory())
    {
        entry = directory;
    }
    entry
}

/// The directories of a path that don't exist yet, deepest first.
pub(crate) fn missing_directories(path: &FilePath) -> Vec<FilePath> {
    let first = first_path_in_existing_directory(path);
    let parent = |entry: &FilePath| FilePath::parse(entry.directory()).ok().filter(|_| *entry != first);
    std::iter::successors(parent(path), parent).collect()
}

/// The subdirectories that lead from the directory of one of these paths to that of another.
pub(crate) fn directories_between(entries: &[FilePath]) -> BTreeSet<FilePath> {
    let directories: BTreeSet<_> = entries.iter().map(|entry| format!("{}/", entry.directory())).collect();
    let mut between = BTreeSet::new();

    for entry in entries {
        let mut next = FilePath::parse(entry.directory());
        while let Ok(subdirectory) = next
            && directories.iter().any(|directory| subdirectory.as_str().starts_with(directory))
        {
            next = FilePath::parse(subdirectory.directory());
            between.insert(subdirectory);
        }
    }
    between
}

pub(super) fn is_candidate_directory(name: &[u8]) -> bool {
    is_temporary(name) && name.starts_with(format!(".{NAME}.").as_bytes())
}

impl CandidateDirectory {
    /// Chooses a name in an existing directory. It is created with its first candidate.
    pub(crate) fn new(real: &str) -> Self {
        Self { real: real.to_owned(), path: format!("{real}/{}", temporary_name(NAME)) }
    }

    /// The path that stands for a target, and its directory, which is created.
    pub(crate) fn prepare(&self, target: &str) -> Result<(FilePath, Arc<OpenDirectory>), FileFailure> {
        let rest = target.strip_prefix(&self.real).unwrap_or(target);
        let path = FilePath::parse(&format!("{}{rest}", self.path)).map_err(|error| {
            FileFailure::new(FileCode::PathRefused, format!("validating the file: {error}"))
        })?;

        // A command may give up its privileges before it reads the file, which has its own mode.
        let directory = OpenDirectory::open_or_make(&path, FileAttributes::of_new_directory())?;
        Ok((path, Arc::new(directory)))
    }

    /// Like [`Self::prepare`], for a second candidate of a target. Its name is hidden from patterns such as `*`.
    pub(crate) fn prepare_hidden(
        &self,
        target: &FilePath,
    ) -> Result<(FilePath, Arc<OpenDirectory>), FileFailure> {
        self.prepare(&format!("{}/{}", self.real, temporary_name(target.name())))
    }

    /// The path that stands for one in the real directory or below it, or for that directory itself.
    pub(crate) fn path_for(&self, path: &str) -> Option<String> {
        let rest = path.strip_prefix(&self.real).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        Some(format!("{}{rest}", self.path))
    }

    /// Links to the entries of the real directory that have no candidate and are not `deleted`, or to the hidden
    /// directories that stand for them.
    pub(crate) fn link_unchanged_entries(
        &self,
        deleted: &BTreeSet<&str>,
        hidden_by_real_path: &BTreeMap<String, Self>,
    ) -> Result<(), FileFailure> {
        let fault = |error| system_error(&format!("preparing {} for validation", self.path), error);
        let (_, hidden) = self.prepare(&format!("{}/{NAME}", self.real))?;
        let Ok(path) = FilePath::parse(&self.path) else { return Ok(()) };
        let Some(real) = OpenDirectory::open(&path)? else { return Ok(()) };

        for entry in Dir::read_from(&real).map_err(fault)?.take(MAX_LINKS) {
            let entry = entry.map_err(fault)?;
            let name = entry.file_name();
            let path = format!("{}/{}", self.real, name.to_string_lossy());
            if deleted.contains(path.as_str()) || is_temporary(name.to_bytes()) {
                continue;
            }

            let inner = hidden_by_real_path
                .get(&path)
                .and_then(|hidden| hidden.path.strip_prefix(&path))
                .unwrap_or_default();
            let target =
                CString::new([b"../", name.to_bytes(), inner.as_bytes()].concat()).unwrap_or_default();
            match fs::symlinkat(&target, &*hidden, name) {
                // These are the candidates, `.` and `..`.
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(fault(error)),
            }
        }
        Ok(())
    }
}

impl Drop for CandidateDirectory {
    fn drop(&mut self) {
        // If this fails, the next start of the engine removes the directory.
        std::fs::remove_dir_all(&self.path).or_log("remove the temporary files of a validation");
    }
}
