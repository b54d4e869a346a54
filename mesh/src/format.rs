//! The format version of everything that the mesh stores: in files, in databases and on the broker.
//!
//! Each store writes its version and refuses to open data with a higher one. The store's `migrate` module converts
//! older data, which it recognizes by its shape, because the first two releases didn't raise the version.

use std::path::{Path, PathBuf};
use std::{fs, io};

use async_nats::HeaderMap;
use quartermaster_common::durable;
use quartermaster_mesh_proto::key;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The version that this program writes.
pub(crate) const CURRENT: u64 = 2;
/// The version of the engine's database. It has the old values of managed keys since 3, replaced files since
/// 4, and those of removed modules since 5. Since 6, it has unfinished changes. Since 7, it has absent files
/// and directories, and files that wait for `--restore` or `--keep-files`, which an earlier release would
/// delete. Since 8, it has symbolic links, which an earlier release would restore as regular files.
pub(crate) const ENGINE_DATABASE: u64 = 8;
/// The version of the state of a mesh with its own broker, and of its operator's directory. Since 3, the
/// broker has the revocations, and the declaration and the rollouts are one record with its parts.
pub(crate) const STATE: u64 = 3;
/// The versions of the site directory and of the file of `serve` in a mesh with its own CA, which an earlier
/// release would drop or ignore. Other meshes keep the lower versions.
pub(crate) const SITE_WITH_CA: u64 = 4;
pub(crate) const SERVICE_WITH_CA: u64 = 3;

/// The version of the declaration, the operators' signed description of the mesh, on the broker and in its
/// copies. Since 4, each machine has manifests that list its modules' inputs, which an earlier release would
/// leave out of date. Its new fields have defaults, so 3 needs no conversion. Since 5, the files of secrets
/// can have `validate`.
pub(crate) const DECLARATION: u64 = 5;

/// The version of a rollout's progress. Since 4, it has layers, unconfirmed machines, and the time at which
/// it last moved. A record of format 3 is read as one without these. Copies have the version of their
/// directory.
const PROGRESS: u64 = 4;
/// The start of the keys that have this version.
pub(crate) const PROGRESS_KEYS: &str = "progress.";

/// The version of the vault's store. Since 3, it has batches, values for groups, and a sum in its head row.
/// Since 4, the changes of a module's secrets are one record.
pub(crate) const VAULT: u64 = 4;
/// The version of the engine's copy of its assignments, which has the cause of each change since 3.
/// Since 4, that can be `--keep-files`, and a rollback lists its paths.
pub(crate) const MIRROR: u64 = 4;
/// The version of the lists of members, which state it since 2.
pub(crate) const MEMBERS: u64 = 2;
/// The field of a JSON file, or the key in a database's table `meta`, that has the version.
pub(crate) const MEMBER: &str = "format";
/// The header with the version of an entry on the broker. Entries without it have format 1 or 2, which differ
/// only in their signatures.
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

/// Checks that a JSON file, if it exists, has a version up to `known` and can be read.
pub(crate) fn check_readable<T: DeserializeOwned>(known: u64, file: &Path, fix: &str) -> io::Result<()> {
    if !file.exists() {
        return Ok(());
    }
    check_file_up_to(known, file, MEMBER).map_err(io::Error::other)?;

    let text = read_store(file)?;
    serde_json::from_slice::<T>(&text).map(drop).map_err(|error| {
        let message = format!("line {} of {} is damaged: {fix}", error.line(), file.display());
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

/// A command that was run with `sudo` may have made root the owner of the file, so the error says to check that.
pub(crate) fn read_store(file: &Path) -> io::Result<Vec<u8>> {
    fs::read(file).map_err(|error| {
        let message =
            format!("{}: {error}; check that the file has the same owner as its directory", file.display());
        io::Error::new(error.kind(), message)
    })
}

/// Refuses a version that is higher than the `known` one.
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

/// Checks the version in a field of a JSON file. A missing or damaged file is left to the code that reads it.
pub(crate) fn check_file(file: &Path, member: &str) -> Result<(), NewerFormat> {
    check_file_up_to(CURRENT, file, member)
}

pub(crate) fn check_file_up_to(known: u64, file: &Path, member: &str) -> Result<(), NewerFormat> {
    let members = fs::read(file).ok().and_then(|text| serde_json::from_slice::<Map<_, _>>(&text).ok());
    let found = members.and_then(|members| members.get(member).and_then(Value::as_u64));
    check_up_to(known, file.display(), found)
}

/// The version that this program writes into an entry.
pub(crate) fn of_key(bucket: &str, name: &str) -> u64 {
    match bucket {
        // Only the progress has changed its format in this bucket. The other keys keep the earlier version.
        key::ROLLOUTS if !name.starts_with(PROGRESS_KEYS) => STATE,
        _ => of_bucket(bucket),
    }
}

/// The highest version that this program reads in a bucket.
pub(crate) fn of_bucket(bucket: &str) -> u64 {
    match bucket {
        key::DECLARED => DECLARATION,
        key::ROLLOUTS => PROGRESS,
        _ => CURRENT,
    }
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
        durable::copy(database, &self.0)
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
