//! Encrypts what files had before the engine changed them, because it may be secret. The key is in a file beside
//! the database.
//!
//! One key encrypts both the old values of managed keys ([`Taken`]) and the saved contents of whole files.

use std::io;
use std::path::{Path, PathBuf};

use quartermaster_common::durable;
use quartermaster_common::file::{SMALL_FILE, read_bytes};
use quartermaster_kit::json::to_secret_bytes;
use quartermaster_mesh_render::managed::Taken;
use redb::TableDefinition;

use super::DatabaseError;
use crate::sealed::{BoxKey, seal};

/// The encrypted [`Taken`] of each file, by path.
pub(super) const TAKEN: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("taken");

/// The key is read when it is first needed.
pub(super) struct DatabaseKey {
    path: PathBuf,
    key: Option<BoxKey>,
}

impl DatabaseKey {
    pub(super) fn beside(database: &Path) -> Self {
        Self { path: database.with_added_extension("key"), key: None }
    }

    fn get(&mut self) -> io::Result<&BoxKey> {
        let key = match self.key.take() {
            Some(key) => key,
            None => self.read()?,
        };
        Ok(self.key.insert(key))
    }

    fn read(&self) -> io::Result<BoxKey> {
        let bytes = read_bytes(&self.path, SMALL_FILE)?;
        let wrong_length = |_| io::Error::from(io::ErrorKind::InvalidData);
        Ok(BoxKey::from_bytes(bytes.as_slice().try_into().map_err(wrong_length)?))
    }

    /// Creates a key if there is none, or only a damaged one.
    fn get_or_create(&mut self) -> io::Result<&BoxKey> {
        let failure = self.get().err().map(|error| error.kind());
        if matches!(failure, Some(io::ErrorKind::NotFound | io::ErrorKind::InvalidData)) {
            durable::replace(&self.path, BoxKey::generate().to_bytes().as_slice())?;
        }

        self.get()
    }

    pub(super) fn seal(&mut self, taken: &Taken) -> Result<Vec<u8>, DatabaseError> {
        self.seal_bytes(&to_secret_bytes(taken))
    }

    pub(crate) fn seal_bytes(&mut self, bytes: &[u8]) -> Result<Vec<u8>, DatabaseError> {
        let sealed =
            self.get_or_create().and_then(|key| seal(&key.public(), bytes).map_err(io::Error::other));
        sealed.map_err(|source| DatabaseError::File { path: self.path.display().to_string(), source })
    }

    pub(crate) fn open_bytes(&mut self, sealed: &[u8]) -> io::Result<Vec<u8>> {
        self.get()?.open(sealed).map_err(io::Error::other)
    }

    pub(super) fn open(&mut self, sealed: &[u8]) -> Result<Taken, DatabaseError> {
        let opened = self.open_bytes(sealed);
        // The parser's message is dropped, because it could quote a secret value.
        let taken = opened
            .and_then(|text| serde_json::from_slice(&text).map_err(|_| io::ErrorKind::InvalidData.into()));
        taken.map_err(|source| DatabaseError::Decrypt { key: self.path.clone(), source })
    }
}
