//! A managed file over time: what the engine takes over from it, and what it gives back.

use zeroize::Zeroizing;

use super::declaration::{DeclaredAttributes, DeclaredFile};
use super::disk::FileAttributes;
use super::ledger::FileRecord;
use crate::managed::{self, FileClaims};
use crate::wire::fill::{FileCode, FileFailure};
use crate::wire::plan::{Managed, WriteMode};

pub(super) struct SharedFile<'a> {
    pub file: &'a DeclaredFile,
    pub managed: &'a Managed,
    pub previous: Option<&'a FileRecord>,
    /// The content and attributes, if the file exists.
    pub found: Option<(&'a [u8], FileAttributes)>,
}

pub(super) fn tightened(old: u32, new: u32) -> String {
    format!(
        "its mode is {new:04o} instead of {old:04o}, because it has a secret; declare `group` and `mode` if its program needs access"
    )
}

pub(super) fn damaged(error: &managed::ManagedError) -> FileFailure {
    FileFailure::new(FileCode::ManagedDamaged, error.to_string())
}

impl SharedFile<'_> {
    /// Returns the new content, and completes the record.
    pub fn merge(&self, fragment: &[u8], record: &mut FileRecord) -> Result<Zeroizing<Vec<u8>>, FileFailure> {
        let target = self.found.map(|(content, _)| content);
        let (mut before, mut withdrawn) = (FileClaims::default(), None);
        if let Some(previous @ FileRecord { write: WriteMode::Managed(was), .. }) = self.previous {
            (record.replaced, record.created) = (previous.replaced, previous.created);
            if previous.is_written_as(&record.write) {
                before = FileClaims { is_changed: previous.sha256 != record.sha256, ..previous.claims() };
            } else {
                // The format or the markers have changed. The file may no longer have the old ones.
                withdrawn = target.and_then(|target| {
                    managed::withdraw(was, &previous.module, target, &previous.claims()).ok()
                });
            }
        }
        let start = withdrawn.as_ref().map(|rest| rest.as_slice()).or(target);
        let mut new = managed::merge(self.managed, &record.module, start, fragment, &before)
            .map_err(|error| damaged(&error))?;
        if let Some(previous) = self.previous.filter(|previous| previous.write == WriteMode::Owned) {
            new.ours.own_all();
            record.created = previous.created;
        }
        if let Some(start) = start.filter(|start| record.is_private && *start != new.content.as_slice()) {
            new.ours.trace(self.managed.format, fragment, start);
        }
        record.set_claims(new.ours);
        let Some((target, had)) = self.found else { return Ok(new.content) };
        if withdrawn.is_some() && managed::means_the_same(self.managed.format, target, &new.content) {
            new.content = target.to_vec().into();
        }
        if self.file.attributes.mode.is_none() {
            let private = self.previous.filter(|previous| previous.is_private);
            if record.is_private {
                record.attributes.mode = DeclaredAttributes::private_mode(had.mode);
            } else if private.is_some_and(|previous| {
                previous.claims().has_trace(self.managed.format, &new.content, fragment)
            }) {
                record.replaced.mode = None;
            } else if private.is_some() {
                record.attributes.mode = record.replaced.mode.unwrap_or(had.mode);
            }
        }
        if !record.created {
            record.replaced = record.replaced.with_replaced(had, record.attributes);
        }
        Ok(new.content)
    }

    pub fn note(&self, record: &FileRecord) -> Option<String> {
        let old = record.replaced.mode.filter(|_| record.is_private && self.file.attributes.mode.is_none());
        old.map(|old| tightened(old, record.attributes.mode))
    }
}
