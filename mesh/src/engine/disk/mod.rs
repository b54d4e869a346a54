//! Writes files safely in directories that other users can change. Also validates paths.
//!
//! Directories are opened without following symbolic links, and all operations are relative to the open directory.
//! New content goes into a temporary file, which then atomically replaces the target.

mod accounts;
mod backup;
mod candidates;
mod directory;
mod exposure;
mod extended;
mod file;
mod link;

use std::fmt;

pub(crate) use accounts::Accounts;
pub(crate) use backup::{backup_path, chunks};
pub(crate) use candidates::{
    CandidateDirectory, directories_between, first_path_in_existing_directory, missing_directories,
};
pub(crate) use directory::{DirectoryCache, OpenDirectory};
pub(crate) use exposure::is_reachable_by_all;
pub(crate) use file::{
    ExistingFile, FileAttributes, RemoveEffect, StagedFile, UnsyncedFile, remove_directory, sweep, sync_all,
};
pub(crate) use link::ExistingLink;
use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};

/// `PATH_MAX` on Linux, in bytes, without the final NUL.
const MAX_PATH: usize = 4_095;
/// `NAME_MAX` on Linux, in bytes.
const MAX_NAME: usize = 255;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    #[error("the path is not absolute")]
    Relative,
    #[error("the path has an empty component, `.` or `..`")]
    Part,
    #[error("the path contains a control character")]
    Control,
    #[error("the path is too long")]
    TooLong,
}

/// An absolute, normalized path of a file: no empty parts, no `.` and no `..`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct FilePath(String);

impl TryFrom<String> for FilePath {
    type Error = PathError;

    fn try_from(path: String) -> Result<Self, PathError> {
        Self::parse(&path)
    }
}

impl fmt::Display for FilePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FilePath {
    pub(crate) fn parse(path: &str) -> Result<Self, PathError> {
        let rest = path.strip_prefix('/').ok_or(PathError::Relative)?;
        if path.len() > MAX_PATH || rest.split('/').any(|part| part.len() > MAX_NAME) {
            return Err(PathError::TooLong);
        }
        if path.chars().any(char::is_control) {
            return Err(PathError::Control);
        }
        if rest.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(PathError::Part);
        }

        Ok(Self(path.to_owned()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The path of the parent directory; empty for `/`.
    pub(crate) fn directory(&self) -> &str {
        self.0.rsplit_once('/').map_or("", |(directory, _)| directory)
    }

    /// The parts of the parent directory's path, starting at the root.
    pub(crate) fn directory_parts(&self) -> Vec<&str> {
        self.directory().split('/').filter(|part| !part.is_empty()).collect()
    }

    /// True if the path is in this directory or one of its subdirectories.
    pub(crate) fn is_below(&self, directory: &str) -> bool {
        self.0.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
    }

    pub(crate) fn name(&self) -> &str {
        self.0.rsplit_once('/').map_or(self.0.as_str(), |(_, name)| name)
    }
}

/// The directories that the engine may write to, including their subdirectories. Without any, it can't write
/// files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Roots(Vec<String>);

impl Roots {
    /// Adds a directory. `/` allows every path.
    pub(crate) fn add(&mut self, root: &str) -> Result<(), PathError> {
        let directory = if root == "/" {
            // Directories are stored without their final slash.
            String::new()
        } else {
            FilePath::parse(root.strip_suffix('/').unwrap_or(root))?.0
        };

        self.0.push(directory);
        Ok(())
    }

    /// Whether every path in this directory is allowed.
    pub(crate) fn contains(&self, directory: &str) -> bool {
        let is_within = |root: &String| {
            directory.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.0.iter().any(is_within)
    }

    /// Checks that a path is below one of the directories.
    ///
    /// # Errors
    /// [`FileCode::PathRefused`].
    pub(crate) fn admit(&self, path: &FilePath) -> Result<(), FileFailure> {
        if self.0.iter().any(|root| path.is_below(root)) {
            return Ok(());
        }

        let reason = if self.0.is_empty() {
            "the engine is not allowed to write any files: start it with --root".to_owned()
        } else {
            format!("{path} is outside the directories that the engine may write to (--root)")
        };
        Err(FileFailure::new(FileCode::PathRefused, reason))
    }
}

#[cfg(test)]
mod tests;
