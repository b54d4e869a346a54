//! Manages the state directory (`state_dir`): its lock, the journal's file, and the key that encrypts the secrets
//! in that file. `JournalHandle::open` acquires the directory at startup, and the lock keeps a second instance out.
//!
//! A damaged journal or a full disk must not stop provisioning. The file is then *set aside* under another name,
//! and the instance works from memory until it can write a new file. A new file replaces the old one by an atomic
//! rename.

use std::fs::{File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use quartermaster_common::durable;
use quartermaster_common::utc::format_utc;
use rustix::fs::{Access, access};

use super::attempts::HistoryLimits;
use super::facts::SplitSnapshot;
use super::journal::{Journal, RowChange};
use super::reader::JournalReader;
use super::secrets::{KEY_BYTES, Seal};
use super::store::{FORMAT, JournalFile, StoreError};
use super::{inspect, migrate, origin};

pub const FILE: &str = "journal.redb";
/// The new journal while it is being written.
const NEW_FILE: &str = "journal.redb.new";
/// Prefix of the name of a renamed, unusable journal. The time follows.
const ASIDE_PREFIX: &str = "journal.redb.aside-";
/// Locked by the instance that uses the directory.
const LOCK_FILE: &str = "lock";
/// The key that encrypts secrets in the journal.
pub const KEY_FILE: &str = "journal.key";
/// The socket through which a running instance provides backups.
pub const BACKUP_SOCKET: &str = "backup.sock";
/// Maximum number of unusable journals to keep. The oldest ones are deleted.
const MAX_FILES_ASIDE: usize = 5;

/// Why the state directory can't be used. The daemon does not start in this case.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    #[error("another instance uses the state directory {}: give each instance its own `state_dir`", path.display())]
    Taken { path: PathBuf },
    /// The directory can't be created or accessed.
    #[error("cannot use the state directory {}", path.display())]
    Unusable {
        /// The directory, or the file in it that can't be accessed.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The journal is left as it is.
    #[error(
        "a newer version of Quartermaster wrote the journal {} ({found}): run that version, or move the file away, \
         which discards the known servers, any pause, and the provider steps that still have to be undone",
        path.display()
    )]
    Newer { path: PathBuf, found: StoreError },
    /// The journal is left as it is.
    #[error(
        "could not convert the journal {} from an earlier version's format; the file is unchanged; check that there \
         is enough disk space for a copy of it",
        path.display()
    )]
    Conversion {
        path: PathBuf,
        #[source]
        source: StoreError,
    },
}

/// The format of the journal in this directory, without changing it. `None` if there is no usable journal, and an
/// error if a newer version wrote it.
pub(super) fn journal_format(directory: &Path) -> Result<Option<u64>, StateDirError> {
    let path = directory.join(FILE);
    match inspect::format(&path) {
        Ok(Some(format)) if format > FORMAT => {
            Err(StateDirError::Newer { path, found: StoreError::Format(format) })
        }
        Ok(format) => Ok(format),
        Err(found @ StoreError::NewerStore) => Err(StateDirError::Newer { path, found }),
        // Opening the file reports the error.
        Err(_) => Ok(None),
    }
}

/// A state directory that is locked for this instance until this value is dropped.
#[derive(Debug)]
pub(super) struct StateDirectory {
    pub(super) path: PathBuf,
    /// `None` if the encryption key could not be saved.
    pub(super) seal: Option<Seal>,
    /// `None` if the disk was too full to create the lock file. The directory is then not locked.
    _lock: Option<File>,
}

impl StateDirectory {
    /// Creates the directory if it is missing, and locks it.
    pub(super) fn acquire(path: &Path) -> Result<Self, StateDirError> {
        let unusable_error = |path: &Path| {
            let path = path.to_owned();
            |source| StateDirError::Unusable { path, source }
        };
        if !path.is_dir() {
            durable::create_private_folder(path).map_err(unusable_error(path))?;
        }

        let lock_path = path.join(LOCK_FILE);
        let lock = match private_file_options().create(true).truncate(false).open(&lock_path) {
            Ok(lock) => Some(lock),
            // Start even if the disk is full.
            Err(source) if is_full(&source) => None,
            Err(source) => return Err(unusable_error(&lock_path)(source)),
        };
        match lock.as_ref().map(File::try_lock) {
            None | Some(Ok(())) => {}
            Some(Err(TryLockError::WouldBlock)) => {
                return Err(StateDirError::Taken { path: path.to_owned() });
            }
            Some(Err(TryLockError::Error(source))) => return Err(unusable_error(&lock_path)(source)),
        }

        let seal = match read_key(&path.join(KEY_FILE)) {
            Ok(seal) => seal,
            Err(source) if is_full(&source) => None,
            Err(source) => return Err(unusable_error(&path.join(KEY_FILE))(source)),
        };

        Ok(Self { path: path.to_owned(), seal, _lock: lock })
    }

    /// Opens the journal, or creates it if it is missing.
    pub(super) fn open(&self) -> Result<JournalFile, StoreError> {
        let path = self.path.join(FILE);
        let file = private_file_options().create(true).truncate(false).open(&path).map_err(StoreError::Io)?;

        // A file restored from a backup may be readable by others.
        if file.metadata().is_ok_and(|meta| meta.permissions().mode() & 0o077 != 0) {
            file.set_permissions(Permissions::from_mode(0o600)).map_err(StoreError::Io)?;
        }
        drop(file);

        JournalFile::open(&path)
    }

    /// Writes a new journal with these rows, and replaces the old one. Facts are not kept in memory, so they are
    /// copied from `old`.
    pub(super) fn rewrite(
        &self,
        writes: &[RowChange],
        old: &JournalReader,
    ) -> Result<JournalFile, StoreError> {
        self.replace(|file, path| {
            drop(file);
            let store = JournalFile::open(path)?;
            old.copy_facts(&store, writes)?;
            store.write(writes)?;
            // Store the identity of the new file, or the next start would take it for a restored backup and pause.
            store.write(&[origin::stamp_change(path)])?;
            Ok(store)
        })
    }

    /// Lets `change` work on a copy of the journal, which then replaces it.
    pub(super) fn replace_by_copy(
        &self,
        change: impl FnOnce(&Path) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.replace(|mut copy, path| {
            let copied = File::open(self.path.join(FILE)).and_then(|mut old| io::copy(&mut old, &mut copy));
            copied.map_err(StoreError::Io)?;
            change(path)?;
            copy.sync_all().map_err(StoreError::Io)
        })
    }

    /// Lets `fill` write an empty file, which then replaces the journal.
    fn replace<T>(&self, fill: impl FnOnce(File, &Path) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let new = self.path.join(NEW_FILE);
        let result =
            private_file_options().create(true).truncate(true).open(&new).map_err(StoreError::Io).and_then(
                |file| {
                    let filled = fill(file, &new)?;
                    durable::rename(&new, &self.path.join(FILE)).map_err(StoreError::Io)?;
                    Ok(filled)
                },
            );
        if result.is_err() {
            // Free the disk space.
            drop(std::fs::remove_file(&new));
        }
        result
    }

    /// Renames the journal so that a new one can be created. Returns a text for the log that says what happened to
    /// the file.
    pub(super) fn set_aside(&self, now_ms: i64) -> String {
        match self.rename_aside(now_ms) {
            Ok(Some(aside)) => format!("the old file is kept as {}", aside.display()),
            Ok(None) => "there is no old file".to_owned(),
            Err(error) => format!("the old file could not be renamed: {error}"),
        }
    }

    /// Renames the journal. Returns its new name, or `None` if there is no journal. Deletes the oldest
    /// renamed ones.
    pub(super) fn rename_aside(&self, now_ms: i64) -> io::Result<Option<PathBuf>> {
        let file = self.path.join(FILE);
        if !file.exists() {
            return Ok(None);
        }

        let aside = self.path.join(format!("{ASIDE_PREFIX}{}", file_name_time(now_ms)));
        durable::rename(&file, &aside)?;

        let kept = self.files_aside()?;
        let surplus = kept.len().saturating_sub(MAX_FILES_ASIDE);
        for oldest in kept.into_iter().take(surplus) {
            std::fs::remove_file(oldest)?;
        }
        Ok(Some(aside))
    }

    /// The files that were set aside, oldest first.
    fn files_aside(&self) -> io::Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(&self.path)?.flatten();
        let aside = entries
            .filter(|entry| entry.file_name().to_str().is_some_and(|name| name.starts_with(ASIDE_PREFIX)));
        let mut files: Vec<_> = aside.map(|entry| entry.path()).collect();
        files.sort();
        Ok(files)
    }

    /// Whether the journal has lost its content without an error: its file is empty, or was set aside and not replaced.
    pub(super) fn has_lost_journal(&self) -> bool {
        match self.path.join(FILE).metadata() {
            Ok(file) => file.len() == 0,
            Err(_) => self.files_aside().is_ok_and(|files| !files.is_empty()),
        }
    }

    /// Opens the journal, or else the last file that was set aside, only for reading.
    pub(super) fn open_latest_read_only(&self) -> JournalReader {
        let journal = Some(self.path.join(FILE)).filter(|file| file.exists());
        let last = journal.or_else(|| self.files_aside().ok()?.pop());
        JournalReader::of(last.and_then(|path| inspect::read_only(&path).ok()).as_ref())
    }

    /// Reads the last file that was set aside, if no new one could be written since. That file is out of date, but
    /// still says when the credentials of servers expire and whether the instance was paused.
    ///
    /// A file of an earlier format is converted first, for which `split` moves the facts out of its snapshots.
    pub(super) fn read_set_aside(&self, limits: HistoryLimits, split: SplitSnapshot) -> Option<Journal> {
        let last = self.files_aside().ok()?.pop()?;
        if self.path.join(FILE).exists() {
            return None;
        }

        match inspect::format(&last).ok()?? {
            FORMAT => {}
            old @ ..FORMAT => migrate::convert_file(self, &last, old, split).ok()?,
            _ => return None,
        }
        inspect::contents(&last, limits).ok()
    }
}

/// Checks whether an instance could use this directory, without changing anything.
pub fn examine(path: &Path) -> Result<(), StateDirError> {
    let check_access = |path: &Path, wanted| {
        let path = path.to_owned();
        access(&path, wanted).map_err(|source| StateDirError::Unusable { path, source: source.into() })
    };

    if !path.is_dir() {
        // The directory will be created below the nearest existing one.
        let above = path.ancestors().find(|above| above.exists()).unwrap_or(path);
        return check_access(above, Access::WRITE_OK | Access::EXEC_OK);
    }

    check_access(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)?;
    for name in [LOCK_FILE, KEY_FILE, FILE] {
        let file = path.join(name);
        if file.exists() {
            check_access(&file, Access::READ_OK | Access::WRITE_OK)?;
        }
    }

    journal_format(path).map(drop)
}

/// True if an instance is using this directory.
pub fn is_in_use(path: &Path) -> bool {
    File::open(path.join(LOCK_FILE))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Whether this is one of our files in a state directory that a backup doesn't need.
pub fn is_transient_file(name: &str) -> bool {
    [LOCK_FILE, NEW_FILE, BACKUP_SOCKET, origin::RESTORED_FILE, origin::MOVED_FILE].contains(&name)
        || name.starts_with(ASIDE_PREFIX)
}

/// Options for a file that only its owner can access.
fn private_file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

/// True if the disk is full or a quota or size limit is reached.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}

/// Reads a key file. Creates a new key if the file is missing or invalid; `None` if the system provides no
/// random bytes.
pub fn read_key(path: &Path) -> io::Result<Option<Seal>> {
    let mut file = private_file_options().create(true).truncate(false).open(path)?;
    // Another process may be creating the key.
    file.lock()?;

    // Read one byte more than a key has, so that a longer file counts as invalid.
    let mut key = zeroize::Zeroizing::new(Vec::with_capacity(KEY_BYTES + 1));
    let limit = u64::try_from(KEY_BYTES + 1).unwrap_or(u64::MAX);
    (&mut file).take(limit).read_to_end(&mut key)?;
    if let Some(seal) = Seal::new(&key) {
        return Ok(Some(seal));
    }

    let Some(key) = Seal::make_key() else { return Ok(None) };
    file.set_len(0)?;
    file.rewind()?;
    file.write_all(&key)?;
    file.sync_all()?;
    durable::sync_parent(path)?;
    Ok(Seal::new(&key))
}

/// The key in this state directory, if it has one that we may read.
pub fn existing_key(directory: &Path) -> Option<Seal> {
    Seal::new(&quartermaster_common::file::read_bytes(directory.join(KEY_FILE), KEY_BYTES as u64).ok()?)
}

/// Formats a UTC time for a file name. The names sort by time.
fn file_name_time(now_ms: i64) -> String {
    match format_utc(now_ms.div_euclid(1000), "%Y%m%dT%H%M%S") {
        Some(second) => format!("{second}.{:03}Z", now_ms.rem_euclid(1000)),
        None => now_ms.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::file_name_time;

    #[test]
    fn file_names_always_have_milliseconds() {
        let cases = [
            (1_700_000_000_000, "20231114T221320.000Z"),
            (1_700_000_000_050, "20231114T221320.050Z"),
            (-1, "19691231T235959.999Z"),
            (253_402_300_800_000, "253402300800000"),
        ];
        for (now_ms, expected) in cases {
            assert_eq!(file_name_time(now_ms), expected);
        }
    }
}
