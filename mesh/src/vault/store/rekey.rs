//! Encrypts the store with another key. It writes a new file, because the database keeps old rows in its free pages.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, fchown};

use redb::{
    Builder, Key, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition, TableError,
    Value, WriteTransaction,
};
use tempfile::NamedTempFile;

use super::{META, OUTBOX, SecretStore, StorageError, UNREADABLE, VALUES, in_row, write_head};
use crate::vault::key::{self, StoreKey};

fn copy<K: Key, V: Value>(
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
    /// Versions don't change. After an error, the store is as it was.
    pub(crate) fn rekey(&mut self, key: StoreKey) -> Result<(), StorageError> {
        let failed = |source| StorageError::File { path: self.path.display().to_string(), source };
        let path = fs::canonicalize(&self.path).map_err(failed)?;
        let (old, folder) = (fs::metadata(&path).map_err(failed)?, path.with_file_name("."));
        let file = NamedTempFile::new_in(&folder).map_err(failed)?;
        fchown(&file, Some(old.uid()), Some(old.gid())).map_err(failed)?;
        let database = Builder::new().create(file.path())?;
        let (from, to) = (self.database()?.begin_read()?, database.begin_write()?);
        copy(&from, &to, META)?;
        copy(&from, &to, OUTBOX)?;
        copy(&from, &to, UNREADABLE)?;
        for (name, state) in &self.rows {
            let sealed = self.get(name)?.map(|value| key::seal(&key, name, state.version, value.expose()));
            let sealed = sealed.transpose().map_err(in_row(name))?;
            to.open_table(VALUES)?.insert(name.as_str(), (state.version, sealed.as_deref()))?;
        }
        write_head(&to, &key, self.changes, &self.rows)?;
        to.commit()?;
        drop(from);
        file.persist(&path).map_err(|error| failed(error.error))?;
        let synced = File::open(folder).and_then(|folder| folder.sync_all()).map_err(failed);
        (self.database, self.key) = (Some(database), key);
        synced
    }
}
