//! Where a backup goes: a file that is replaced atomically, or standard output.

use std::fmt;
use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _, Seek as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quartermaster_common::durable;
use rustix::fs::{AtFlags, CWD, linkat};
use tempfile::NamedTempFile;

use super::{BackupError, could_not};

#[derive(PartialEq, Eq)]
pub(super) enum Destination {
    File { path: PathBuf, directory: PathBuf },
    StandardOutput,
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, .. } => write!(f, "{}", path.display()),
            Self::StandardOutput => f.write_str("the archive for standard output"),
        }
    }
}

impl Destination {
    pub(super) fn new(path: &Path, state_dir: &Path) -> Result<Self, BackupError> {
        let refuse = |why: &str| Err(BackupError::Refused(format!("{} {why}", path.display())));

        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                return refuse("means standard output, which is a terminal: redirect it, or name a file");
            }
            return Ok(Self::StandardOutput);
        }

        // As root, the rename would replace even a device such as /dev/stdout.
        let is_other_kind = path.symlink_metadata().is_ok_and(|about| !about.is_file());
        if is_other_kind || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return refuse("is a directory, link or device: name a regular file, or `-` for standard output");
        }

        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let directory =
            parent.canonicalize().map_err(could_not(format!("use the directory {}", parent.display())))?;
        if state_dir.canonicalize().is_ok_and(|state_dir| directory.starts_with(state_dir)) {
            return refuse(
                "is inside the state directory: name a file elsewhere, or `-` for standard output",
            );
        }
        Ok(Self::File { path: path.to_owned(), directory })
    }

    /// Creates a private file without a name, on the destination's file system.
    pub(super) fn temporary_file(&self) -> Result<File, BackupError> {
        let directory = match self {
            Self::File { directory, .. } => directory.clone(),
            Self::StandardOutput => tempfile::env::temp_dir(),
        };
        let create = || {
            let file = tempfile::tempfile_in(&directory)?;
            file.set_permissions(Permissions::from_mode(0o600))?;
            Ok(file)
        };
        create().map_err(could_not(format!("create a file in {}", directory.display())))
    }

    /// Delivers a complete archive from [`Self::temporary_file`].
    pub(super) fn commit(&self, mut archive: File) -> Result<(), BackupError> {
        let committed = archive.rewind().and_then(|()| match self {
            Self::File { path, directory } => replace(path, directory, archive),
            Self::StandardOutput => {
                let mut output = io::stdout().lock();
                io::copy(&mut archive, &mut output)?;
                output.flush()
            }
        });
        committed.map_err(could_not(format!("write {self}")))
    }
}

fn replace(path: &Path, directory: &Path, mut archive: File) -> io::Result<()> {
    archive.sync_all()?;

    // A link can't replace a file, so the archive gets a temporary name first.
    let unnamed = format!("/proc/self/fd/{}", archive.as_raw_fd());
    let link = |name: &Path| Ok(linkat(CWD, &unnamed, CWD, name, AtFlags::SYMLINK_FOLLOW)?);
    if let Ok(named) = tempfile::Builder::new().make_in(directory, link) {
        named.persist(path)?;
        return durable::sync_parent(path);
    }

    // Some file systems, such as NFS, can't give a name to such a file.
    let mut named = NamedTempFile::new_in(directory)?;
    io::copy(&mut archive, &mut named)?;
    durable::persist(named, path)
}
