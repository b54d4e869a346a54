//! Writes content to a temporary file, which then atomically replaces the target.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;

use quartermaster_proto::mesh::fill::{FileCode, FileFailure};
use rustix::fs::{self, AtFlags, CWD, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use super::folder::system_error;
use super::{FileAttributes, FilePath, OpenFolder};

/// Attempts to find an unused name for a temporary file.
const NAME_TRIES: usize = 16;
/// Number of threads that sync files in parallel.
const SYNCED_AT_ONCE: usize = 4;
/// Maximum number of bytes of the target's name to include in the temporary name.
const NAME_KEPT: usize = 200;

/// A temporary file that isn't synced yet. It must be synced before it replaces the target.
#[derive(Debug)]
pub struct UnsyncedFile(StagedFile);

impl UnsyncedFile {
    /// Writes a temporary file with these attributes to `folder`, the folder of `path`.
    ///
    /// # Errors
    /// [`FileCode::NoSpace`], or another code if the file can't be written.
    pub fn write(
        folder: &Arc<OpenFolder>,
        path: &FilePath,
        content: &[u8],
        attributes: FileAttributes,
    ) -> Result<Self, FileFailure> {
        let fault = |error| system_error(&format!("writing {path}"), error);
        let target = path.name().to_owned();
        let private = Mode::RUSR | Mode::WUSR;
        let nameless = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let mut staged = match fs::openat(&**folder, ".", nameless, private) {
            Ok(fd) => StagedFile { folder: Arc::clone(folder), fd, target, temporary: None },
            Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::NOENT | Errno::INVAL) => {
                StagedFile::with_name(folder, target).map_err(fault)?
            }
            Err(error) => return Err(fault(error)),
        };
        staged.fill(content, attributes).map_err(fault)?;
        Ok(Self(staged))
    }

    /// Syncs the file to disk.
    ///
    /// # Errors
    /// [`FileCode::NoSpace`], or another code if `fsync` fails.
    pub fn sync(self) -> Result<StagedFile, FileFailure> {
        let synced = self.flush();
        self.synced(synced)
    }

    fn flush(&self) -> Result<(), Errno> {
        fs::fsync(&self.0.fd)
    }

    fn synced(self, synced: Result<(), Errno>) -> Result<StagedFile, FileFailure> {
        match synced {
            Ok(()) => Ok(self.0),
            Err(error) => Err(system_error(&format!("writing {}", self.0.target), error)),
        }
    }
}

/// Syncs the files in parallel and returns the results in the same order. Parallel syncs are faster, because journaling file
/// systems combine them into one commit.
pub fn sync_all(files: Vec<UnsyncedFile>) -> Vec<Result<StagedFile, FileFailure>> {
    let flush = |batch: &[UnsyncedFile]| -> Vec<_> { batch.iter().map(UnsyncedFile::flush).collect() };
    let mut batches = files.chunks(files.len().div_ceil(SYNCED_AT_ONCE).max(1));
    let own = batches.next().unwrap_or_default();
    let synced: Vec<Result<(), Errno>> = std::thread::scope(|scope| {
        let others: Vec<_> = batches
            .map(|batch| {
                let thread = std::thread::Builder::new().name("sync".to_owned());
                // If no thread can be started, sync in this one.
                (batch.len(), thread.spawn_scoped(scope, move || flush(batch)).map_err(|_| flush(batch)))
            })
            .collect();
        let mut synced = flush(own);
        for (count, other) in others {
            // Files of a thread that panicked count as failed.
            let lost = |_| vec![Err(Errno::IO); count];
            synced.extend(other.map_or_else(|done| done, |thread| thread.join().unwrap_or_else(lost)));
        }
        synced
    });
    files.into_iter().zip(synced).map(|(file, synced)| file.synced(synced)).collect()
}

/// A synced temporary file, with or without a name. Dropping it removes it.
#[derive(Debug)]
pub struct StagedFile {
    folder: Arc<OpenFolder>,
    fd: OwnedFd,
    target: String,
    temporary: Option<String>,
}

impl StagedFile {
    fn with_name(folder: &Arc<OpenFolder>, target: String) -> Result<Self, Errno> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::WRONLY | OFlags::CLOEXEC;
        for _ in 0..NAME_TRIES {
            let name = temporary_name(&target);
            match fs::openat(&**folder, &name, flags, Mode::RUSR | Mode::WUSR) {
                Ok(fd) => return Ok(Self { folder: Arc::clone(folder), fd, target, temporary: Some(name) }),
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Errno::EXIST)
    }

    fn fill(&mut self, content: &[u8], attributes: FileAttributes) -> Result<(), Errno> {
        let mut rest = content;
        while !rest.is_empty() {
            let written = match rustix::io::write(&self.fd, rest) {
                Err(Errno::INTR) => continue,
                other => other?,
            };
            rest = rest.get(written..).unwrap_or_default();
        }
        let (user, group) = (Uid::from_raw(attributes.user), Gid::from_raw(attributes.group));
        fs::fchown(&self.fd, Some(user), Some(group))?;
        // Set the mode after the owner, because `fchown` clears the set-ID bits.
        fs::fchmod(&self.fd, Mode::from_raw_mode(attributes.mode))
    }

    /// Replaces the target, or creates it.
    ///
    /// # Errors
    /// If the rename fails. The target is then unchanged.
    pub fn replace(mut self) -> Result<(), FileFailure> {
        let name = self.named().map_err(|error| self.fault(error))?;
        match fs::renameat(&*self.folder, &name, &*self.folder, &self.target) {
            Ok(()) => {
                self.temporary = None;
                Ok(())
            }
            Err(Errno::BUSY) => {
                let reason = format!(
                    "{} is a mount point, so it cannot be replaced; mount its folder instead",
                    self.target
                );
                Err(FileFailure::new(FileCode::Io, reason))
            }
            Err(Errno::ISDIR) => {
                Err(FileFailure::new(FileCode::PathRefused, format!("{} is a folder", self.target)))
            }
            Err(error) => Err(self.fault(error)),
        }
    }

    /// Creates the target. Returns false if it already exists.
    pub fn create(self) -> Result<bool, FileFailure> {
        match self.link(&self.target) {
            Ok(()) => Ok(true),
            Err(Errno::EXIST) => Ok(false),
            Err(error) => Err(self.fault(error)),
        }
    }

    fn fault(&self, error: Errno) -> FileFailure {
        system_error(&format!("replacing {}", self.target), error)
    }

    /// The temporary file's name. A file without a name gets one.
    fn named(&mut self) -> Result<String, Errno> {
        if let Some(name) = &self.temporary {
            return Ok(name.clone());
        }
        for _ in 0..NAME_TRIES {
            let name = temporary_name(&self.target);
            match self.link(&name) {
                Ok(()) => {
                    self.temporary = Some(name.clone());
                    return Ok(name);
                }
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Errno::EXIST)
    }

    fn link(&self, name: &str) -> Result<(), Errno> {
        if let Some(temporary) = &self.temporary {
            return fs::linkat(&*self.folder, temporary, &*self.folder, name, AtFlags::empty());
        }
        let own = format!("/proc/self/fd/{}", self.fd.as_raw_fd());
        match fs::linkat(CWD, own, &*self.folder, name, AtFlags::SYMLINK_FOLLOW) {
            // `/proc` is not mounted. `AT_EMPTY_PATH` requires root, or kernel 6.10 or later.
            Err(Errno::NOENT | Errno::NOTDIR) => {
                fs::linkat(&self.fd, "", &*self.folder, name, AtFlags::EMPTY_PATH)
            }
            other => other,
        }
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if let Some(name) = self.temporary.take() {
            // If this fails, the next start of the engine removes the file.
            let _ = fs::unlinkat(&*self.folder, name, AtFlags::empty());
        }
    }
}

fn temporary_name(target: &str) -> String {
    let kept: String =
        target.char_indices().take_while(|(at, c)| at + c.len_utf8() <= NAME_KEPT).map(|(_, c)| c).collect();
    format!(".{kept}.qm-{:08x}", rand::random::<u32>())
}
