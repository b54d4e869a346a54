//! The format version of everything that the mesh stores: in files, in databases and on the broker.
//!
//! Each store writes its version and refuses a higher one. Its `migrate` module converts older data, which it recognises by its
//! shape, because the first two releases didn't raise the version.

use std::path::{Path, PathBuf};
use std::{fs, io};

use async_nats::HeaderMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::wire::key;

/// The version that this program writes.
pub(crate) const CURRENT: u64 = 2;
/// The version of the engine's ledger, which has the old values of managed keys since 3.
pub(crate) const LEDGER: u64 = 3;
/// The version of the state of a mesh with its own broker, and of its operator's folder. Since 3, the broker has the revocations,
/// and the declaration and the rollouts are one record with its parts.
pub(crate) const STATE: u64 = 3;
/// The version of the files of members, which state it since 2.
pub(crate) const MEMBERS: u64 = 2;
/// The member of a JSON file, or the key in a database's table `meta`, that has the version.
pub(crate) const MEMBER: &str = "format";
/// The header with the version of an entry on the broker. Entries without it have format 1 or 2, which differ only in their
/// signatures.
pub(crate) const HEADER: &str = "Mesh-Format";

/// Data that a newer version wrote. It is left unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{what} has format {found}, but this version of quartermaster-mesh reads formats up to {known}: \
     install the newer version again, or restore a backup from before the upgrade"
)]
pub struct NewerFormat {
    /// The path of a file, or the name of an entry.
    pub what: String,
    pub found: u64,
    pub known: u64,
}

/// Only the version of a JSON object.
#[derive(Serialize, Deserialize)]
pub(crate) struct Version {
    pub format: u64,
}

/// A JSON object as it is written: with its version.
#[derive(Serialize)]
pub(crate) struct Versioned<'a, T> {
    pub format: u64,
    #[serde(flatten)]
    pub content: &'a T,
}

/// Checks that a JSON file, if it exists, has a version up to `known` and can be read. `remedy` says what to
/// do about damage.
pub(crate) fn check_readable<T: DeserializeOwned>(known: u64, file: &Path, remedy: &str) -> io::Result<()> {
    if !file.exists() {
        return Ok(());
    }
    check_file_up_to(known, file, MEMBER).map_err(io::Error::other)?;

    let text = fs::read(file)?;
    serde_json::from_slice::<T>(&text).map(drop).map_err(|error| {
        let message = format!("line {} of {} is damaged: {remedy}", error.line(), file.display());
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

/// Refuses a version that is higher than [`CURRENT`].
pub(crate) fn check(what: impl std::fmt::Display, found: Option<u64>) -> Result<(), NewerFormat> {
    check_up_to(CURRENT, what, found)
}

pub(crate) fn check_up_to(
    known: u64,
    what: impl std::fmt::Display,
    found: Option<u64>,
) -> Result<(), NewerFormat> {
    match found {
        Some(found) if found > known => Err(NewerFormat { what: what.to_string(), found, known }),
        _ => Ok(()),
    }
}

/// Checks the version in a member of a JSON file. A missing or damaged file is left to the code that reads it.
pub(crate) fn check_file(file: &Path, member: &str) -> Result<(), NewerFormat> {
    check_file_up_to(CURRENT, file, member)
}

pub(crate) fn check_file_up_to(known: u64, file: &Path, member: &str) -> Result<(), NewerFormat> {
    let members = fs::read(file).ok().and_then(|text| serde_json::from_slice::<Map<_, _>>(&text).ok());
    check_up_to(
        known,
        file.display(),
        members.and_then(|members| members.get(member).and_then(Value::as_u64)),
    )
}

/// The version that this program writes into a bucket.
pub(crate) fn of_bucket(bucket: &str) -> u64 {
    if [key::DECLARED, key::ROLLOUTS].contains(&bucket) { STATE } else { CURRENT }
}

/// The version of an entry on the broker, if it has one.
pub(crate) fn of_entry(headers: &HeaderMap) -> Option<u64> {
    headers.get(HEADER)?.as_str().parse().ok()
}

/// A copy of a database that is kept while the database is converted.
pub(crate) struct MigrationCopy(PathBuf);

impl MigrationCopy {
    pub(crate) fn of(database: &Path) -> Self {
        Self(database.with_added_extension("before-upgrade"))
    }

    /// Writes the copy, with the permissions of the database, and waits until it is on disk.
    pub(crate) fn write(&self, database: &Path) -> io::Result<()> {
        fs::copy(database, &self.0)?;
        fs::File::open(&self.0)?.sync_all()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Removes the copy, if there is one. It would keep secrets that are deleted later.
    pub(crate) fn remove(self) {
        if let Err(error) = fs::remove_file(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(file = %self.0.display(), %error, "could not remove a copy that is no longer needed");
        }
    }
}
