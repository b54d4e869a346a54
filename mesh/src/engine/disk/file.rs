//! Reads and replaces files. New content goes into a temporary file, which then atomically replaces
//! the target.
//!
//! A temporary file is first an [`UnsyncedFile`], and becomes a [`StagedFile`] when it is synced. Where the
//! file system allows it, it has no name until it needs one, so that a crash rarely leaves one behind.

use std::io::Read as _;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use rustix::fs::{self, AtFlags, CWD, Dir, FileType, Gid, IFlags, Mode, OFlags, Uid};
use rustix::io::Errno;

use super::candidates::is_candidate_directory;
use super::directory::system_error;
use super::link::{STAGED_NAME, create_link, set_link_owner};
use super::{ExistingLink, FilePath, OpenDirectory, extended};
use crate::logged::OrLog as _;

/// Largest file that is read into memory.
// limit: a file that the engine writes or edits: {bytes} to read
pub(crate) const MAX_FILE_BYTES: usize = 8 * 1024 * 1024;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct FileAttributes {
    pub user: u32,
    pub group: u32,
    /// Permission bits, including set-ID and sticky bits.
    pub mode: u32,
}

impl FileAttributes {
    /// The attributes of a directory that the engine creates, as far as no module declares others.
    pub(crate) fn of_new_directory() -> Self {
        Self {
            user: rustix::process::geteuid().as_raw(),
            group: rustix::process::getegid().as_raw(),
            mode: 0o755,
        }
    }

    /// Takes back the changes since the file had the `recorded` attributes, but adds no permission.
    pub(crate) const fn without_drift(self, recorded: Self) -> Self {
        Self { mode: self.mode & recorded.mode, ..recorded }
    }
}

/// An existing regular file, opened for reading.
#[derive(Debug)]
pub(crate) struct ExistingFile {
    fd: OwnedFd,
    pub attributes: FileAttributes,
    size: u64,
    /// Number of hard links.
    pub links: u64,
}

impl ExistingFile {
    /// Opens a file in a directory, or returns `None` if it doesn't exist.
    ///
    /// # Errors
    /// [`FileCode::PathRefused`] if it is not a regular file.
    pub(crate) fn open(directory: &OpenDirectory, name: &str) -> Result<Option<Self>, FileFailure> {
        let fault = |error| system_error(&format!("checking {name}"), error);

        // Check the type before opening: opening a device may have side effects.
        let stat = match fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(None),
            other => other.map_err(fault)?,
        };
        require_regular(name, &stat)?;

        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let fd = match fs::openat(directory, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(None),
            Err(Errno::LOOP) => return Err(not_regular(name, FileType::Symlink)),
            other => other.map_err(fault)?,
        };

        // The file may have been replaced since the first check.
        let stat = fs::fstat(&fd).map_err(fault)?;
        require_regular(name, &stat)?;

        #[expect(clippy::useless_conversion, reason = "the field's width depends on the machine")]
        let links = u64::from(stat.st_nlink);
        let size = u64::try_from(stat.st_size).unwrap_or(0);
        let attributes =
            FileAttributes { user: stat.st_uid, group: stat.st_gid, mode: stat.st_mode & 0o7777 };
        Ok(Some(Self { fd, attributes, size, links }))
    }

    /// Reads the whole file.
    ///
    /// # Errors
    /// [`FileCode::Io`] if it is larger than `MAX_FILE_BYTES` or can't be read.
    pub(crate) fn read(self, name: &str) -> Result<Vec<u8>, FileFailure> {
        let too_large =
            || FileFailure::new(FileCode::Io, format!("{name} is larger than {MAX_FILE_BYTES} bytes"));
        if self.is_too_large() {
            return Err(too_large());
        }

        let mut content = Vec::with_capacity(usize::try_from(self.size).unwrap_or(0));
        let limit = MAX_FILE_BYTES as u64 + 1;
        std::fs::File::from(self.fd)
            .take(limit)
            .read_to_end(&mut content)
            .map_err(|error| FileFailure::new(FileCode::Io, format!("reading {name}: {error}")))?;

        // The file may have grown since it was opened.
        if content.len() > MAX_FILE_BYTES {
            return Err(too_large());
        }
        Ok(content)
    }

    pub(crate) fn into_file(self) -> std::fs::File {
        self.fd.into()
    }

    /// Whether `chattr` forbids replacing it. File systems without such flags have no locked files.
    pub(crate) fn is_locked(&self) -> bool {
        fs::ioctl_getflags(&self.fd).is_ok_and(|flags| flags.intersects(IFlags::IMMUTABLE | IFlags::APPEND))
    }

    pub(crate) const fn is_too_large(&self) -> bool {
        self.size > MAX_FILE_BYTES as u64
    }
}

fn require_regular(name: &str, stat: &fs::Stat) -> Result<(), FileFailure> {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Ok(()),
        kind => Err(not_regular(name, kind)),
    }
}

fn not_regular(name: &str, kind: FileType) -> FileFailure {
    let what = match kind {
        FileType::Symlink => "a symbolic link",
        FileType::Directory => "a directory",
        FileType::Fifo => "a FIFO",
        FileType::Socket => "a socket",
        _ => "not a regular file",
    };
    FileFailure::new(FileCode::PathRefused, format!("{name} is {what}"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemoveEffect {
    Removed,
    Absent,
    NotEmpty,
}

/// Removes a directory if it is empty.
///
/// # Errors
/// If a part of the path is a symbolic link or not a directory, or the directory can't be removed.
pub(crate) fn remove_directory(path: &FilePath) -> Result<RemoveEffect, FileFailure> {
    let Some(parent) = OpenDirectory::open(path)? else { return Ok(RemoveEffect::Absent) };
    match fs::unlinkat(&parent, path.name(), AtFlags::REMOVEDIR) {
        Ok(()) => Ok(RemoveEffect::Removed),
        Err(Errno::NOENT) => Ok(RemoveEffect::Absent),
        Err(Errno::NOTEMPTY | Errno::EXIST | Errno::BUSY | Errno::NOTDIR) => Ok(RemoveEffect::NotEmpty),
        Err(error) => Err(system_error(&format!("removing the directory {path}"), error)),
    }
}

/// True for names of the engine's temporary files: `.<target>.qm-<8 hex digits>`.
pub(super) fn is_temporary(name: &[u8]) -> bool {
    const MARKER: &[u8] = b".qm-";
    let Some(at) = name.windows(MARKER.len()).rposition(|part| part == MARKER) else { return false };

    let digits = name.get(at + MARKER.len()..).unwrap_or_default();
    let has_random_suffix =
        digits.len() == 8 && digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    name.starts_with(b".") && at > 0 && has_random_suffix
}

/// Removes leftover temporary files and candidates from the directory that contains `path`. Returns their
/// number.
pub(crate) fn sweep(path: &FilePath) -> Result<usize, FileFailure> {
    let fault = |error| system_error(&format!("cleaning up the directory of {path}"), error);
    let Some(directory) = OpenDirectory::open(path)? else { return Ok(0) };

    let mut names = Vec::new();
    for entry in Dir::read_from(&directory).map_err(fault)? {
        let entry = entry.map_err(fault)?;
        if is_temporary(entry.file_name().to_bytes()) {
            names.push(entry.file_name().to_owned());
        }
    }

    let mut swept = 0;
    for name in names {
        let Ok(stat) = fs::statat(&directory, &name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
        let is_owned_by_engine = stat.st_uid == rustix::process::geteuid().as_raw();

        let is_removed = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => fs::unlinkat(&directory, &name, AtFlags::empty()).is_ok(),
            FileType::Symlink if name.to_bytes().starts_with(format!(".{STAGED_NAME}.").as_bytes()) => {
                fs::unlinkat(&directory, &name, AtFlags::empty()).is_ok()
            }
            FileType::Directory if is_owned_by_engine && is_candidate_directory(name.to_bytes()) => {
                std::fs::remove_dir_all(format!("{}/{}", path.directory(), name.to_string_lossy())).is_ok()
            }
            _ => false,
        };
        swept += usize::from(is_removed);
    }
    Ok(swept)
}

/// Attempts to find an unused name for a temporary file.
const NAME_TRIES: usize = 16;
/// Number of threads that sync files in parallel.
const SYNCED_AT_ONCE: usize = 4;
/// Maximum number of bytes of the target's name to include in the temporary name.
const MAX_TARGET_NAME_BYTES: usize = 200;

/// A temporary file that isn't synced yet. It must be synced before it replaces the target.
#[derive(Debug)]
pub(crate) struct UnsyncedFile(StagedFile);

impl UnsyncedFile {
    /// Writes a temporary file with these attributes to `directory`, the directory of `path`. It gets the
    /// ACL, the labels and the other extended attributes of the file that it will replace.
    ///
    /// # Errors
    /// [`FileCode::NoSpace`], or another code if the file can't be written.
    pub(crate) fn write(
        directory: &Arc<OpenDirectory>,
        path: &FilePath,
        content: &[u8],
        attributes: FileAttributes,
    ) -> Result<Self, FileFailure> {
        Self::write_chunks(directory, path, [Ok(content)], attributes)
    }

    /// Like [`Self::write`], for content that needn't fit into memory.
    pub(crate) fn write_chunks(
        directory: &Arc<OpenDirectory>,
        path: &FilePath,
        chunks: impl IntoIterator<Item = Result<impl AsRef<[u8]>, FileFailure>>,
        attributes: FileAttributes,
    ) -> Result<Self, FileFailure> {
        let fault = |error| system_error(&format!("writing {path}"), error);
        let mut staged = StagedFile::empty(directory, path.name()).map_err(fault)?;
        for chunk in chunks {
            staged.append(chunk?.as_ref()).map_err(fault)?;
        }

        let user = Uid::from_raw(attributes.user);
        let group = Gid::from_raw(attributes.group);
        fs::fchown(&staged.fd, Some(user), Some(group)).map_err(fault)?;

        let replaces_link = ExistingLink::read(directory, path.name())?.is_some();
        if !replaces_link && let Some(old) = ExistingFile::open(directory, path.name())? {
            let has_same_owner =
                old.attributes.user == attributes.user && old.attributes.group == attributes.group;
            let copied = extended::copy_attributes(&old.fd, &staged.fd, has_same_owner);
            copied.map_err(|extended::XattrFailure { name, error }| {
                system_error(&format!("keeping the extended attribute {name} of {path}"), error)
            })?;
        }

        // The mode comes last, because setting the owner or the ACL changes it.
        fs::fchmod(&staged.fd, Mode::from_raw_mode(attributes.mode)).map_err(fault)?;
        Ok(Self(staged))
    }

    /// Like [`Self::write`], for a symbolic link to `target`.
    pub(crate) fn symbolic_link(
        directory: &Arc<OpenDirectory>,
        path: &FilePath,
        target: &[u8],
        attributes: FileAttributes,
    ) -> Result<Self, FileFailure> {
        let fault = |error| system_error(&format!("creating the link {path}"), error);
        let (name, fd) =
            with_unused_name(STAGED_NAME, |name| create_link(directory, name, target)).map_err(fault)?;
        let staged = StagedFile {
            directory: Arc::clone(directory),
            fd,
            target: path.name().to_owned(),
            temporary: Some(name),
            is_link: true,
        };

        set_link_owner(&staged.fd, attributes).map_err(fault)?;
        Ok(Self(staged))
    }

    /// Syncs the file to disk.
    ///
    /// # Errors
    /// [`FileCode::NoSpace`], or another code if `fsync` fails.
    pub(crate) fn sync(self) -> Result<StagedFile, FileFailure> {
        let synced = self.flush();
        self.synced(synced)
    }

    /// Creates the target without syncing it, for a file that needn't survive a crash.
    pub(crate) fn replace_without_sync(self) -> Result<(), FileFailure> {
        self.0.replace()
    }

    fn flush(&self) -> Result<(), Errno> {
        // A link can't be opened for syncing. It becomes durable with its directory.
        if self.0.is_link { fs::fsync(&*self.0.directory) } else { fs::fsync(&self.0.fd) }
    }

    fn synced(self, synced: Result<(), Errno>) -> Result<StagedFile, FileFailure> {
        match synced {
            Ok(()) => Ok(self.0),
            Err(error) => Err(system_error(&format!("writing {}", self.0.target), error)),
        }
    }
}

/// Syncs the files in parallel and returns the results in the same order. Parallel syncs are faster, because
/// journaling file systems combine them into one commit.
pub(crate) fn sync_all(files: Vec<UnsyncedFile>) -> Vec<Result<StagedFile, FileFailure>> {
    let flush = |batch: &[UnsyncedFile]| -> Vec<_> { batch.iter().map(UnsyncedFile::flush).collect() };
    let mut batches = files.chunks(files.len().div_ceil(SYNCED_AT_ONCE).max(1));
    let own = batches.next().unwrap_or_default();

    let synced: Vec<Result<(), Errno>> = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for batch in batches {
            let thread = std::thread::Builder::new().name("sync".to_owned());
            // If no thread can be started, sync in this one.
            let started = thread.spawn_scoped(scope, move || flush(batch)).map_err(|_| flush(batch));
            threads.push((batch.len(), started));
        }

        let mut synced = flush(own);
        for (count, started) in threads {
            let results = match started {
                // Files of a thread that panicked count as failed.
                Ok(thread) => thread.join().unwrap_or_else(|_| vec![Err(Errno::IO); count]),
                Err(synced_here) => synced_here,
            };
            synced.extend(results);
        }
        synced
    });

    files.into_iter().zip(synced).map(|(file, synced)| file.synced(synced)).collect()
}

/// A synced temporary file, with or without a name. Dropping it removes it.
#[derive(Debug)]
pub(crate) struct StagedFile {
    directory: Arc<OpenDirectory>,
    fd: OwnedFd,
    target: String,
    temporary: Option<String>,
    is_link: bool,
}

impl StagedFile {
    /// Creates an empty file that only its owner can read. It has a name only if `O_TMPFILE` isn't supported.
    fn empty(directory: &Arc<OpenDirectory>, target: &str) -> Result<Self, Errno> {
        let private = Mode::RUSR | Mode::WUSR;
        let nameless = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let named = OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::WRONLY | OFlags::CLOEXEC;

        let (fd, temporary) = match fs::openat(&**directory, ".", nameless, private) {
            Ok(fd) => (fd, None),
            Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::NOENT | Errno::INVAL) => {
                let create = |name: &str| fs::openat(&**directory, name, named, private);
                let (name, fd) = with_unused_name(target, create)?;
                (fd, Some(name))
            }
            Err(error) => return Err(error),
        };
        Ok(Self {
            directory: Arc::clone(directory),
            fd,
            target: target.to_owned(),
            temporary,
            is_link: false,
        })
    }

    fn append(&mut self, content: &[u8]) -> Result<(), Errno> {
        let mut rest = content;
        while !rest.is_empty() {
            let written = match rustix::io::write(&self.fd, rest) {
                Err(Errno::INTR) => continue,
                other => other?,
            };
            rest = rest.get(written..).unwrap_or_default();
        }
        Ok(())
    }

    /// Replaces the target, or creates it.
    ///
    /// # Errors
    /// If the rename fails. The target is then unchanged.
    pub(crate) fn replace(mut self) -> Result<(), FileFailure> {
        let name = self.ensure_name().map_err(|error| self.fault(error))?;
        match fs::renameat(&*self.directory, &name, &*self.directory, &self.target) {
            Ok(()) => {
                self.temporary = None;
                Ok(())
            }
            Err(Errno::BUSY) => {
                let reason = format!(
                    "{} is a mount point, so it cannot be replaced; mount its directory instead",
                    self.target
                );
                Err(FileFailure::new(FileCode::Io, reason))
            }
            Err(Errno::ISDIR) => {
                Err(FileFailure::new(FileCode::PathRefused, format!("{} is a directory", self.target)))
            }
            Err(error) => Err(self.fault(error)),
        }
    }

    /// Gives the file this name, instead of that of its target.
    pub(super) fn keep_as(mut self, name: &str) -> Result<(), FileFailure> {
        name.clone_into(&mut self.target);
        self.replace()
    }

    /// Creates the target. Returns false if it already exists.
    pub(crate) fn create(self) -> Result<bool, FileFailure> {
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
    fn ensure_name(&mut self) -> Result<String, Errno> {
        if let Some(name) = &self.temporary {
            return Ok(name.clone());
        }

        let (name, ()) = with_unused_name(&self.target, |name| self.link(name))?;
        Ok(self.temporary.insert(name).clone())
    }

    /// Gives the file another name in its directory. Fails if that name exists.
    fn link(&self, name: &str) -> Result<(), Errno> {
        if let Some(temporary) = &self.temporary {
            return fs::linkat(&*self.directory, temporary, &*self.directory, name, AtFlags::empty());
        }

        let own = format!("/proc/self/fd/{}", self.fd.as_raw_fd());
        match fs::linkat(CWD, own, &*self.directory, name, AtFlags::SYMLINK_FOLLOW) {
            // `/proc` is not mounted. `AT_EMPTY_PATH` requires root, or kernel 6.10 or later.
            Err(Errno::NOENT | Errno::NOTDIR) => {
                fs::linkat(&self.fd, "", &*self.directory, name, AtFlags::EMPTY_PATH)
            }
            other => other,
        }
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if let Some(name) = self.temporary.take() {
            // If this fails, the next start of the engine removes the file.
            fs::unlinkat(&*self.directory, name, AtFlags::empty()).or_log("remove a temporary file");
        }
    }
}

pub(super) fn temporary_name(target: &str) -> String {
    let (kept, _) = target.split_at(target.floor_char_boundary(MAX_TARGET_NAME_BYTES));
    format!(".{kept}.qm-{:08x}", rand::random::<u32>())
}

/// Calls `create` with random temporary names for `target` until one doesn't exist yet.
fn with_unused_name<T>(
    target: &str,
    create: impl Fn(&str) -> Result<T, Errno>,
) -> Result<(String, T), Errno> {
    for _ in 0..NAME_TRIES {
        let name = temporary_name(target);
        match create(&name) {
            Err(Errno::EXIST) => {}
            created => return Ok((name, created?)),
        }
    }
    Err(Errno::EXIST)
}
