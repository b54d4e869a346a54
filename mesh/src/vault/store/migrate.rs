//! Converts the vault's store from the format of an earlier release.
//!
//! No value changes. The head row gets its present form with the next change. `vault/migrate.rs` converts the
//! rows about changes of secrets.

use std::path::Path;

use redb::Database;
use sha2::{Digest as _, Sha256};

use super::{META, Rows, StorageError};
use crate::format::{self, MigrationCopy};

/// Raises the version `found` of the database at `path`. Call it after the key and all rows were verified.
pub(super) fn upgrade(database: &Database, path: &Path, found: u64) -> Result<(), StorageError> {
    let copy = MigrationCopy::of(path);
    if found < format::VAULT {
        // Keep a copy of the file until the conversion has succeeded.
        let failed = |source| StorageError::File { path: copy.path().display().to_string(), source };
        copy.write(path).map_err(failed)?;

        let transaction = database.begin_write()?;
        transaction.open_table(META)?.insert(format::MEMBER, format::VAULT)?;
        transaction.commit()?;
    }

    // Also without a conversion, because a crash may have left the copy, with its secrets, behind.
    copy.remove();
    Ok(())
}

/// The content of the head row up to format 2: the number of the last change, and one hash of all rows.
pub(super) fn hashed_head(changes: u64, rows: &Rows) -> Vec<u8> {
    let mut hash = Sha256::new();
    for (name, row) in rows {
        hash.update(row.encode(name));
    }

    let mut content = changes.to_be_bytes().to_vec();
    content.extend_from_slice(&hash.finalize());
    content
}
