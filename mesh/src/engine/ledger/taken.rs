//! Encrypts what managed files had before the engine changed them, because it may be secret. The key is in a file beside the ledger.

use std::io;
use std::path::{Path, PathBuf};

use quartermaster_kit::json::to_secret_bytes;
use quartermaster_runtime::file::{SMALL_FILE, read_bytes};
use redb::TableDefinition;

use super::LedgerError;
use crate::files;
use crate::managed::Taken;
use crate::sealed::{BoxKey, seal};

/// By path.
pub(super) const TAKEN: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("taken");

/// The key is read when it is first needed.
pub(super) struct TakenKey {
    path: PathBuf,
    key: Option<BoxKey>,
}

impl TakenKey {
    pub fn beside(ledger: &Path) -> Self {
        Self { path: ledger.with_added_extension("key"), key: None }
    }

    fn get(&mut self) -> io::Result<&BoxKey> {
        let key = if let Some(key) = self.key.take() {
            key
        } else {
            let bytes = read_bytes(&self.path, SMALL_FILE)?;
            BoxKey::from_bytes(
                bytes.as_slice().try_into().map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?,
            )
        };
        Ok(self.key.insert(key))
    }

    /// Creates a key if there is none, or a damaged one.
    pub fn seal(&mut self, taken: &Taken) -> Result<Vec<u8>, LedgerError> {
        let mut sealed = || {
            if self.get().is_err_and(|error| {
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
            }) {
                files::replace(&self.path, BoxKey::generate().to_bytes().as_slice())?;
                std::fs::File::open(self.path.with_file_name("."))?.sync_all()?;
            }
            seal(&self.get()?.public(), &to_secret_bytes(taken)).map_err(io::Error::other)
        };
        sealed().map_err(|source| LedgerError::File { path: self.path.display().to_string(), source })
    }

    pub fn open(&mut self, sealed: &[u8]) -> Result<Taken, String> {
        let opened = self.get().and_then(|key| key.open(sealed).map_err(io::Error::other));
        let taken = opened
            .and_then(|text| serde_json::from_slice(&text).map_err(|_| io::ErrorKind::InvalidData.into()));
        taken.map_err(|error| format!("its old values cannot be read with {}: {error}", self.path.display()))
    }
}
