//! Reads a journal without changing its file. This is used to check the format at startup, to read from a full
//! disk, and to read a file that was set aside after an error. A journal of a newer release must be rejected
//! untouched, so that the newer release can still use it.
//!
//! Opening a redb database writes to it, and a database that was not closed cleanly can't be opened read-only.
//! [`Overlay`] therefore keeps these writes in memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};

use super::attempts::HistoryLimits;
use super::journal::Journal;
use super::store::{JournalFile, StoreError, format_of, open_database};

/// The format of the journal at `path`; `None` if it is empty.
pub(super) fn format(path: &Path) -> Result<Option<u64>, StoreError> {
    let overlay = Overlay::of(path).map_err(StoreError::Io)?;
    open_database(|builder| format_of(&builder.create_with_backend(overlay)?))
}

/// Checks the integrity of a journal of any format, without changing it.
pub fn verify_copy(file: &File) -> Result<(), StoreError> {
    let overlay = file.try_clone().and_then(Overlay::new).map_err(StoreError::Io)?;
    let format = open_database(|builder| format_of(&builder.create_with_backend(overlay)?))?;
    format.map(drop).ok_or_else(|| StoreError::Corrupt("it is empty".to_owned()))
}

/// The state in a journal of the current format. Reading works on a full disk too.
pub(super) fn contents(path: &Path, limits: HistoryLimits) -> Result<Journal, StoreError> {
    let mut journal = Journal::new(limits);
    read_only(path)?.read(&mut journal)?;
    Ok(journal)
}

/// Opens the journal at `path` through an `Overlay`, so that whatever redb writes is discarded.
pub(super) fn read_only(path: &Path) -> Result<JournalFile, StoreError> {
    let overlay = Overlay::of(path).map_err(StoreError::Io)?;
    let database = open_database(|builder| Ok(builder.create_with_backend(overlay)?))?;
    Ok(JournalFile { database: database.into() })
}

/// A storage backend that never writes to its file. Reads see the file as it would be after the changes.
#[derive(Debug)]
struct Overlay {
    file: File,
    changes: Mutex<Changes>,
}

#[derive(Debug)]
struct Changes {
    len: u64,
    /// How many bytes at the start of the real file are still valid. `set_len` only ever lowers this, so a part that
    /// was truncated and then added again reads as zeros.
    valid_file_len: u64,
    /// Offsets and data, oldest first.
    writes: Vec<(u64, Vec<u8>)>,
}

impl Overlay {
    fn of(path: &Path) -> io::Result<Self> {
        Self::new(File::open(path)?)
    }

    fn new(file: File) -> io::Result<Self> {
        let len = file.metadata()?.len();
        Ok(Self { file, changes: Mutex::new(Changes { len, valid_file_len: len, writes: Vec::new() }) })
    }

    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock()
    }
}

/// Number of bytes from one offset to another; 0 if `to` comes first.
fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX)
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changes = self.changes();
        if out.len() > distance(offset, changes.len) {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }

        let (from_file, beyond_file) =
            out.split_at_mut(distance(offset, changes.valid_file_len).min(out.len()));
        self.file.read_exact_at(from_file, offset)?;
        beyond_file.fill(0);

        // Replay the writes on top. Both slices begin where the write and the read start to overlap.
        for (start, data) in &changes.writes {
            let target = out.get_mut(distance(offset, *start)..).unwrap_or_default();
            let written = data.get(distance(*start, offset)..).unwrap_or_default();
            for (to, from) in target.iter_mut().zip(written) {
                *to = *from;
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut changes = self.changes();
        changes.len = len;
        changes.valid_file_len = changes.valid_file_len.min(len);

        for (start, data) in &mut changes.writes {
            data.truncate(distance(*start, len));
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.changes().writes.push((offset, data.to_vec()));
        Ok(())
    }
}
