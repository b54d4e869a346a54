//! Opens directories without following symbolic links anywhere in the path, and keeps those of a request open.
//!
//! The engine writes into directories that less privileged users can change. If it followed their links, they could
//! make it write anywhere.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use rustix::fs::{self, AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;

use super::{FileAttributes, FilePath};

/// Opens a directory only to reach what is in it.
const TRAVERSE: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// Opens a directory so that it can also be listed and synced.
const DIRECTORY: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// An open directory. Operations use its file descriptor, so renaming its parents has no effect on them.
#[derive(Debug)]
pub(crate) struct OpenDirectory {
    fd: OwnedFd,
    /// Directories that were created to open this one, outermost first.
    pub created_directories: Vec<String>,
}

impl AsFd for OpenDirectory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl OpenDirectory {
    /// Opens the directory that contains `path`, or returns `None` if it doesn't exist.
    ///
    /// # Errors
    /// [`FileCode::PathRefused`] if a part of the path is a symbolic link or not a directory.
    pub(crate) fn open(path: &FilePath) -> Result<Option<Self>, FileFailure> {
        let parts = path.directory_parts();
        match open_directly(&parts) {
            Ok(fd) => Ok(Some(Self { fd, created_directories: Vec::new() })),
            Err(Errno::NOENT) => Ok(None),
            // Walk the path to find out which part to name in the error, or because `openat2` is not
            // available.
            Err(Errno::LOOP | Errno::NOTDIR | Errno::NOSYS | Errno::PERM) => walk(&parts, None),
            Err(error) => Err(system_error(&format!("opening the directory of {path}"), error)),
        }
    }

    /// Opens the directory that contains `path` and creates missing directories with these attributes.
    ///
    /// # Errors
    /// Like [`OpenDirectory::open`], or if a directory can't be created.
    pub(crate) fn open_or_make(path: &FilePath, new: FileAttributes) -> Result<Self, FileFailure> {
        if let Some(directory) = Self::open(path)? {
            return Ok(directory);
        }

        let made = walk(&path.directory_parts(), Some(new))?;
        made.ok_or_else(|| system_error(&format!("opening the directory of {path}"), Errno::NOENT))
    }

    /// Opens the directory at `path` itself, or returns `None` if it doesn't exist.
    pub(crate) fn at(path: &FilePath) -> Result<Option<Self>, FileFailure> {
        let mut parts = path.directory_parts();
        parts.push(path.name());
        walk(&parts, None)
    }

    /// Like [`Self::at`], but creates the directory with these attributes, and missing parents with the
    /// default ones.
    pub(crate) fn make_at(path: &FilePath, new: FileAttributes) -> Result<Self, FileFailure> {
        let Self { fd: parent, created_directories: mut made } =
            Self::open_or_make(path, FileAttributes::of_new_directory())?;
        let (fd, is_new) = make(&parent, path.name(), new)?;
        if is_new {
            made.push(path.to_string());
        }
        Ok(Self { fd, created_directories: made })
    }

    /// Changes the owner, group and mode of this directory alone, and waits until they are on disk.
    pub(crate) fn change_attributes(&self, new: FileAttributes) -> Result<(), FileFailure> {
        let fault = |error| system_error("setting the owner and mode of the directory", error);
        let old = self.attributes()?;
        if old == new {
            return Ok(());
        }

        // Meanwhile, neither the old owners nor the new ones get a permission that is only meant for the other.
        fs::fchmod(&self.fd, Mode::from_raw_mode(old.mode & new.mode)).map_err(fault)?;
        fs::fchown(&self.fd, Some(Uid::from_raw(new.user)), Some(Gid::from_raw(new.group))).map_err(fault)?;
        fs::fchmod(&self.fd, Mode::from_raw_mode(new.mode)).map_err(fault)?;
        self.sync()
    }

    pub(crate) fn attributes(&self) -> Result<FileAttributes, FileFailure> {
        let stat = fs::fstat(&self.fd).map_err(|error| system_error("checking a directory", error))?;
        Ok(FileAttributes { user: stat.st_uid, group: stat.st_gid, mode: stat.st_mode & 0o7777 })
    }

    /// Makes completed renames and links in the directory durable.
    pub(crate) fn sync(&self) -> Result<(), FileFailure> {
        fs::fsync(&self.fd).map_err(|error| system_error("syncing a directory", error))
    }
}

/// Opens the directory with `openat2`, which rejects symbolic links in the whole path.
fn open_directly(parts: &[&str]) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    fs::openat2(CWD, format!("/{}", parts.join("/")), DIRECTORY, Mode::empty(), resolve)
}

/// Opens the directory part by part. Needed on kernels without `openat2`, to create missing directories, and
/// to name the part that fails. Returns `None` if a directory is missing and there are no attributes for
/// `new` ones.
fn walk(parts: &[&str], new: Option<FileAttributes>) -> Result<Option<OpenDirectory>, FileFailure> {
    let fault = |error| system_error(&format!("opening /{}", parts.join("/")), error);
    let mut fd = fs::openat(CWD, "/", TRAVERSE, Mode::empty())
        .map_err(|error| system_error("opening the root directory", error))?;

    let mut path = String::new();
    let mut made = Vec::new();
    for part in parts {
        path.extend(["/", part]);
        let refuse = |what| FileFailure::new(FileCode::PathRefused, format!("{path} {what}"));
        fd = match fs::openat(&fd, *part, TRAVERSE, Mode::empty()) {
            Ok(next) => next,
            Err(Errno::NOENT) => {
                let Some(new) = new else { return Ok(None) };
                let (next, is_new) = make(&fd, part, new)?;
                if is_new {
                    made.push(path.clone());
                }
                next
            }
            Err(_) if kind(&fd, part) == Some(FileType::Symlink) => return Err(refuse("is a symbolic link")),
            Err(Errno::NOTDIR | Errno::LOOP) => return Err(refuse("is not a directory")),
            Err(error) => return Err(fault(error)),
        };
    }

    // Reopen the last directory: `O_PATH` descriptors can't be read or synced.
    let fd = fs::openat(&fd, ".", DIRECTORY, Mode::empty()).map_err(fault)?;
    Ok(Some(OpenDirectory { fd, created_directories: made }))
}

fn kind(directory: &OwnedFd, name: &str) -> Option<FileType> {
    let stat = fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some(FileType::from_raw_mode(stat.st_mode))
}

/// Creates a directory and opens it. Returns false if another process created it first.
fn make(parent: &OwnedFd, name: &str, new: FileAttributes) -> Result<(OwnedFd, bool), FileFailure> {
    let fault = |error| system_error(&format!("creating the directory {name}"), error);
    let is_new = match fs::mkdirat(parent, name, Mode::RWXU) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(fault(error)),
    };

    let fd = fs::openat(parent, name, DIRECTORY, Mode::empty()).map_err(fault)?;
    if is_new {
        set_attributes(&fd, name, new)?;
    }
    Ok((fd, is_new))
}

/// Sets the owner and permissions of a directory that was just created.
///
/// A process with write access to the parent could have replaced the directory before it was opened. A
/// directory that isn't empty, or doesn't have the owner and mode of a new one, is therefore rejected.
pub(super) fn set_attributes(
    directory: &OwnedFd,
    name: &str,
    new: FileAttributes,
) -> Result<(), FileFailure> {
    let fault = |error| system_error(&format!("creating the directory {name}"), error);
    let stat = fs::fstat(directory).map_err(fault)?;

    let is_owned_by_engine = stat.st_uid == rustix::process::geteuid().as_raw();
    // The mask leaves out the set-group-ID bit, which the directory may have inherited from its parent.
    let is_private = stat.st_mode & 0o5777 == 0o700;
    let mut entries = Dir::read_from(directory).map_err(fault)?;
    let is_empty =
        entries.all(|entry| entry.is_ok_and(|entry| matches!(entry.file_name().to_bytes(), b"." | b"..")));
    if !is_owned_by_engine || !is_private || !is_empty {
        let reason =
            format!("the directory {name} was replaced by another process while it was being created");
        return Err(FileFailure::new(FileCode::PathRefused, reason));
    }

    fs::fchown(directory, Some(Uid::from_raw(new.user)), Some(Gid::from_raw(new.group))).map_err(fault)?;
    fs::fchmod(directory, Mode::from_raw_mode(new.mode)).map_err(fault)
}

/// The error for a failed system call.
pub(super) fn system_error(doing: &str, error: Errno) -> FileFailure {
    let code = match error {
        Errno::NOSPC | Errno::DQUOT | Errno::FBIG => FileCode::NoSpace,
        Errno::LOOP => FileCode::PathRefused,
        _ => FileCode::Io,
    };
    FileFailure::new(code, format!("{doing}: {error}"))
}

/// Maximum number of directories kept open during a request.
const MAX_DIRECTORIES: usize = 64;

/// The directories of one request. A directory stays open, so renaming it has no effect on the request.
#[derive(Debug, Default)]
pub(crate) struct DirectoryCache(HashMap<String, Arc<OpenDirectory>>);

impl DirectoryCache {
    /// The directory that contains `path`, or `None` if it doesn't exist.
    pub(crate) fn open(&mut self, path: &FilePath) -> Result<Option<Arc<OpenDirectory>>, FileFailure> {
        if let Some(known) = self.0.get(path.directory()) {
            return Ok(Some(Arc::clone(known)));
        }
        Ok(OpenDirectory::open(path)?.map(|directory| self.keep(path, directory)))
    }

    /// The directory that contains `path`. Creates missing directories with these attributes.
    pub(crate) fn open_or_make(
        &mut self,
        path: &FilePath,
        new: FileAttributes,
    ) -> Result<Arc<OpenDirectory>, FileFailure> {
        if let Some(known) = self.0.get(path.directory()) {
            return Ok(Arc::clone(known));
        }

        let directory = OpenDirectory::open_or_make(path, new)?;
        Ok(self.keep(path, directory))
    }

    /// Closes a directory that was removed.
    pub(crate) fn forget(&mut self, directory: &FilePath) {
        self.0.remove(directory.as_str());
    }

    fn keep(&mut self, path: &FilePath, directory: OpenDirectory) -> Arc<OpenDirectory> {
        let directory = Arc::new(directory);
        // This bounds the number of open file descriptors. A directory that is needed later is opened again.
        if self.0.len() == MAX_DIRECTORIES {
            self.0.clear();
        }
        self.0.insert(path.directory().to_owned(), Arc::clone(&directory));
        directory
    }
}
