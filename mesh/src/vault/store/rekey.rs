//! Encrypts the vault's store with another key.
//!
//! It writes a new file and renames it over the old one, because the database keeps old rows in its free
//! pages.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, fchown};

use quartermaster_common::durable;
use redb::{
    Builder, Key, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition, TableError,
    Value, WriteTransaction,
};
use tempfile::NamedTempFile;

use super::{META, OUTBOX, RowSum, SecretStore, StorageError, UNREADABLE, VALUES, row_error, write_head};
use crate::vault::key::{self, StoreKey};

/// Copies a table unchanged, if it exists.
fn copy_table<K: Key, V: Value>(
    from: &ReadTransaction,
    to: &WriteTransaction,
    table: TableDefinition<'_, K, V>,
) -> Result<(), StorageError> {
    let rows = match from.open_table(table) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(()),
        rows => rows?,
    };

    let mut copies = to.open_table(table)?;
    for row in rows.iter()? {
        let (key, value) = row?;
        copies.insert(key.value(), value.value())?;
    }
    Ok(())
}

impl SecretStore {
    /// Encrypts all values with `key`. Versions don't change. After an error before the rename, the store is
    /// as it was.
    pub(crate) fn rekey(&mut self, key: StoreKey) -> Result<(), StorageError> {
        let failed = |source| StorageError::File { path: self.path.display().to_string(), source };
        let path = fs::canonicalize(&self.path).map_err(failed)?;
        let old = fs::metadata(&path).map_err(failed)?;
        let directory = path.with_file_name(".");

        let file = NamedTempFile::new_in(&directory).map_err(failed)?;

        // The command may run as root, but the vault's user must still be able to open the store.
        fchown(&file, Some(old.uid()), Some(old.gid())).map_err(failed)?;
        let database = Builder::new().create(file.path())?;

        let from = self.database()?.begin_read()?;
        let to = database.begin_write()?;

        // The format's version and the pending announcements aren't encrypted. The saved rows of a newer
        // release can't be decrypted here.
        copy_table(&from, &to, META)?;
        copy_table(&from, &to, OUTBOX)?;
        copy_table(&from, &to, UNREADABLE)?;

        // A deleted value keeps its row and its version, without content.
        for (name, state) in &self.rows {
            let sealed = self.get(name)?.map(|value| key::seal(&key, name, state.version, value.expose()));
            let sealed = sealed.transpose().map_err(row_error(name))?;
            to.open_table(VALUES)?.insert(name.as_str(), (state.version, sealed.as_deref()))?;
        }

        // The head row, a checksum that reveals missing or replaced rows, depends on the key too.
        let sum = RowSum::of(&key, &self.rows);
        write_head(&to, &key, self.changes, sum)?;
        to.commit()?;
        drop(from);

        file.persist(&path).map_err(|error| failed(error.error))?;
        let synced = durable::sync_parent(&path).map_err(failed);

        // The new file is in place now, even if the directory could not be synced.
        self.database = Some(database);
        self.key = key;
        self.sum = sum;
        synced
    }
}
