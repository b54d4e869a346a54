//! Reads what an earlier release remembered. Neither wrote a version.
//!
//! In format 1, the client's file has only the highest revision of each bucket. The engine and the vault have a file without the
//! extension `.json`, with the highest revision of the assignments.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::SeenMembers;
use crate::wire::key;

/// Converts the members of a file without a version.
pub(super) fn upgrade(members: &mut SeenMembers) {
    let buckets = members.get_mut("buckets").and_then(Value::as_object_mut);
    for bucket in buckets.into_iter().flat_map(SeenMembers::values_mut) {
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
        // 20 digits and a line feed.
        fs::metadata(&path).ok().filter(|found| found.is_file() && found.len() <= 21)?;
        let highest = fs::read_to_string(&path).ok()?.trim().parse().ok()?;
        Some(Self { path, highest })
    }

    /// The content of a file without a version that says the same.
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
