//! Converts the files in which earlier releases remembered what they had seen on the broker. They have no
//! version.
//!
//! In format 1, the client's file has only the highest revision of each bucket. The engine and the vault have
//! a file without the extension `.json`, with the highest revision of the assignments.
//!
//! These revisions must survive an upgrade, because a lower one reveals a bucket that was restored from a
//! backup.

use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_mesh_proto::key;
use serde_json::{Value, json};

use super::JsonFields;

/// Largest file with one revision, in bytes: 20 digits and a line feed.
const MAX_REVISION_FILE: u64 = 21;

/// Converts the fields of a file without a version.
pub(super) fn upgrade(fields: &mut JsonFields) {
    let Some(buckets) = fields.get_mut("buckets").and_then(Value::as_object_mut) else { return };

    for bucket in buckets.values_mut() {
        if let Some(highest) = bucket.as_u64() {
            *bucket = json!({"highest": highest});
        }
    }
}

/// The file of format 1 that has one revision.
pub(super) struct RevisionFile {
    path: PathBuf,
    highest: u64,
}

impl RevisionFile {
    /// Looks for the predecessor of `file`.
    pub(super) fn find(file: &Path) -> Option<Self> {
        let path = file.with_extension("");
        let metadata = fs::metadata(&path).ok()?;
        if !metadata.is_file() || metadata.len() > MAX_REVISION_FILE {
            return None;
        }

        let highest = fs::read_to_string(&path).ok()?.trim().parse().ok()?;
        Some(Self { path, highest })
    }

    /// The same revision as JSON, in the form that [`upgrade`] converts.
    pub(super) fn text(&self) -> Vec<u8> {
        json!({"buckets": {key::ASSIGNMENTS: self.highest}}).to_string().into_bytes()
    }

    /// Call this when its successor is saved.
    pub(super) fn remove(self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(component = "client", file = %self.path.display(), %error, "could not remove a file that is no longer needed");
        }
    }
}
