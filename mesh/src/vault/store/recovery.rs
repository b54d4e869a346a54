//! Opens the store again after a failed write, such as on a full disk.

use std::io::Write as _;
use std::time::{Duration, Instant};

use quartermaster_runtime::text::causes;
use redb::{Database, WriteTransaction};

use super::{SecretStore, StorageError};

/// The time between two attempts.
const PAUSE: Duration = Duration::from_millis(200);
/// The room that opening needs, in bytes.
const ROOM: usize = 1 << 20;

impl SecretStore {
    pub(super) fn database(&self) -> Result<&Database, StorageError> {
        self.database
            .as_ref()
            .ok_or_else(|| StorageError::Unwritable(self.fault().unwrap_or_default().to_owned()))
    }

    /// Why nothing can be stored at the moment.
    pub(crate) fn fault(&self) -> Option<&str> {
        self.fault.as_ref().map(|(cause, _)| cause.as_str())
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
            self.fault = Some((causes(error), Instant::now()));
        }
        result
    }

    /// Opens the database again if a write has failed and the disk has room. Until then the old handle stays, because values can
    /// still be read through it.
    pub(crate) fn recover(&mut self) {
        if self.fault.as_ref().is_none_or(|(_, since)| since.elapsed() < PAUSE) {
            return;
        }
        let probe = tempfile::tempfile_in(self.path.with_file_name("."));
        let has_room =
            probe.and_then(|mut file| file.write_all(&vec![1; ROOM]).and_then(|()| file.sync_all()));
        let opened = has_room.map_err(|error| error.to_string()).and_then(|()| {
            self.database = None;
            Self::open(&self.path, self.key.clone()).map_err(|error| causes(&error))
        });
        match opened {
            Ok(store) => {
                tracing::info!("the vault's store can be written again");
                *self = store;
            }
            Err(cause) => self.fault = Some((cause, Instant::now())),
        }
    }
}
