//! Converts a store of an earlier release. Both wrote version 1. Format 2 only added kinds of rows, so no row changes.

use std::path::Path;

use redb::Database;

use super::{META, StorageError};
use crate::format::{self, MigrationCopy};

/// Raises the version `found` of the database at `path`. Call it after the key and all rows were verified.
pub(super) fn upgrade(database: &Database, path: &Path, found: u64) -> Result<(), StorageError> {
    let copy = MigrationCopy::of(path);
    if found < format::CURRENT {
        let failed = |source| StorageError::File { path: copy.path().display().to_string(), source };
        copy.write(path).map_err(failed)?;
        let transaction = database.begin_write()?;
        transaction.open_table(META)?.insert(format::MEMBER, format::CURRENT)?;
        transaction.commit()?;
    }
    copy.remove();
    Ok(())
}
