//! Runs the write transactions of the vault's store, and recovers from one that fails, such as on a full
//! disk.
//!
//! After a failed write, the database refuses all further ones until it is opened again.

use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use quartermaster_common::text::causes;
use redb::{Database, WriteTransaction};

use super::{SecretStore, StorageError};

/// The time between two attempts to open the database again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The free space that opening needs, in bytes.
const REQUIRED_SPACE: usize = 1 << 20;

/// The last failure to write to the database or to open it again.
pub(super) struct StoreWriteFault {
    cause: String,
    at: Instant,
}

impl StoreWriteFault {
    fn new(cause: String) -> Self {
        Self { cause, at: Instant::now() }
    }
}

impl SecretStore {
    pub(super) fn database(&self) -> Result<&Database, StorageError> {
        self.database
            .as_ref()
            .ok_or_else(|| StorageError::Unwritable(self.fault().unwrap_or_default().to_owned()))
    }

    /// Why nothing can be stored at the moment.
    pub(crate) fn fault(&self) -> Option<&str> {
        self.fault.as_ref().map(|fault| fault.cause.as_str())
    }

    /// Makes changes in one transaction.
    pub(super) fn write(
        &mut self,
        change: impl FnOnce(&Self, &WriteTransaction) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if let Some(cause) = self.fault() {
            return Err(StorageError::Unwritable(cause.to_owned()));
        }

        let commit = || {
            let transaction = self.database()?.begin_write()?;
            change(self, &transaction)?;
            Ok(transaction.commit()?)
        };
        let result = commit();

        if let Err(StorageError::Store(error)) = &result {
            self.fault = Some(StoreWriteFault::new(causes(error)));
        }
        result
    }

    /// Opens the database again if a write has failed and the disk has room. Until then the old handle stays,
    /// because values can still be read through it.
    pub(crate) fn recover(&mut self) {
        let is_due = self.fault.as_ref().is_some_and(|fault| fault.at.elapsed() >= RETRY_DELAY);
        if !is_due {
            return;
        }

        if let Err(error) = self.check_free_space() {
            self.fault = Some(StoreWriteFault::new(error.to_string()));
            return;
        }

        // The file can only be open once, so the old handle is closed first.
        self.database = None;
        match Self::open(&self.path, self.key.clone()) {
            Ok(store) => {
                tracing::info!("the vault's store can be written again");
                *self = store;
            }
            Err(error) => self.fault = Some(StoreWriteFault::new(causes(&error))),
        }
    }

    /// Tries to write a temporary file next to the store.
    fn check_free_space(&self) -> io::Result<()> {
        let mut probe = tempfile::tempfile_in(self.path.with_file_name("."))?;
        probe.write_all(&vec![1; REQUIRED_SPACE])?;
        probe.sync_all()
    }
}
