//! Merges the engine's part into a managed file, which it shares with other programs.
//!
//! The fragment is a set of keys or a marked block. The file's record has the engine's claims: its keys and
//! their old values, which are given back when it withdraws. If the fragment has a secret, the file is made
//! private. It stays so while it has a trace of such a value outside of the fragment.

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::plan::{Managed, WriteMode};
use quartermaster_mesh_render::managed::{self, FileClaims};

use super::database::FileRecord;
use super::disk::FileAttributes;
use super::module_plan::DeclaredFile;

/// A managed file as it is declared, as it was last recorded, and as it is on disk.
pub(super) struct SharedFile<'a> {
    pub file: &'a DeclaredFile,
    pub managed: &'a Managed,
    pub previous: Option<&'a FileRecord>,
    /// The content and attributes, if the file exists.
    pub found: Option<(&'a [u8], FileAttributes)>,
}

/// What a fragment is merged into.
#[derive(Default)]
struct MergeBase {
    /// The claims of the last write, if they still apply.
    claims: FileClaims,
    /// Otherwise, the file without the engine's old part, if that could be removed.
    withdrawn: Option<Vec<u8>>,
}

/// The note for a file whose mode was changed because of a secret.
pub(super) fn mode_change_note(old: u32, new: u32) -> String {
    format!(
        "the file's mode is {new:04o} instead of {old:04o}, because it contains a secret; set `group` and \
         `mode` in the plan if an application needs to read it"
    )
}

pub(super) fn damaged(error: &managed::ManagedError) -> FileFailure {
    FileFailure::new(FileCode::ManagedDamaged, error.to_string())
}

/// Whether a managed file may still have a secret when the engine's part is gone.
pub(super) fn has_leftover_secret(record: &FileRecord, content: &[u8]) -> bool {
    let FileRecord { write: WriteMode::Managed(managed), is_private: true, .. } = record else {
        return false;
    };

    let rest = managed::withdraw(managed, &record.module, content, &record.claims());
    match rest {
        Ok(rest) => record.claims().may_contain_secret(managed.format, &rest, b""),
        // A damaged file can't be shown to be free of secrets.
        Err(_) => true,
    }
}

impl SharedFile<'_> {
    /// Returns the new content, and completes the record that the engine's database will have for the file.
    pub(super) fn merge(&self, fragment: &[u8], record: &mut FileRecord) -> Result<Vec<u8>, FileFailure> {
        if let Some(previous @ FileRecord { write: WriteMode::Managed(_), .. }) = self.previous {
            record.replaced = previous.replaced;
            record.created = previous.created;
        }

        let target = self.found.map(|(content, _)| content);
        let MergeBase { claims, withdrawn } = self.base(record, target);
        let start = withdrawn.as_deref().or(target);
        let mut new = managed::merge(self.managed, &record.module, start, fragment, &claims)
            .map_err(|error| damaged(&error))?;

        // If the engine wrote the whole file before, the old values are its own and needn't be given back.
        if let Some(previous) = self.previous
            && previous.write == WriteMode::Owned
        {
            new.ours.forget_original_texts();
            record.created = previous.created;
        }
        // Note the new values of a fragment with a secret, so that copies of them are recognized later.
        if let Some(start) = start
            && record.is_private
            && start != new.content.as_slice()
        {
            new.ours.trace(self.managed.format, fragment, start);
        }
        record.set_claims(new.ours);

        let Some((target, attributes)) = self.found else { return Ok(new.content) };

        // Withdrawing and merging again may change only the layout, which is no reason to write the file.
        if withdrawn.is_some() && managed::has_same_settings(self.managed.format, target, &new.content) {
            new.content = target.to_vec();
        }

        if self.file.attributes.mode.is_none() {
            self.choose_mode(record, attributes.mode, &new.content, fragment);
        }
        if !record.created {
            record.replaced = record.replaced.with_replaced(attributes, record.attributes);
        }
        Ok(new.content)
    }

    /// Decides whether to continue with the last write's claims, or to take the old fragment out first.
    fn base(&self, record: &FileRecord, target: Option<&[u8]>) -> MergeBase {
        let Some(previous @ FileRecord { write: WriteMode::Managed(old), .. }) = self.previous else {
            return MergeBase::default();
        };

        // The markers of a block name its module.
        let has_other_markers = previous.is_block() && previous.module != record.module;
        if previous.is_written_as(&record.write) && !has_other_markers {
            // The digests are those of the fragments. Another spelling of a value only counts as a change if the
            // fragment has changed.
            let claims = FileClaims { is_changed: previous.sha256 != record.sha256, ..previous.claims() };
            return MergeBase { claims, withdrawn: None };
        }

        // The format or the markers have changed. An error is ignored: the file may no longer have the old
        // ones.
        let withdrawn = target
            .and_then(|target| managed::withdraw(old, &previous.module, target, &previous.claims()).ok());
        MergeBase { claims: FileClaims::default(), withdrawn }
    }

    /// For a file without a declared mode: makes it private for a secret, and undoes that when the secret is
    /// gone.
    fn choose_mode(&self, record: &mut FileRecord, current_mode: u32, content: &[u8], fragment: &[u8]) {
        if record.is_private {
            record.attributes.mode = self.file.private_mode(Some(current_mode));
            return;
        }

        let Some(previous) = self.previous.filter(|previous| previous.is_private) else { return };
        if previous.claims().may_contain_secret(self.managed.format, content, fragment) {
            // A copy of the secret remains, so the old mode must never come back.
            record.replaced.mode = None;
        } else {
            record.attributes.mode = record.replaced.mode.unwrap_or(current_mode);
        }
    }

    /// The note for the report, if the engine has made the file private on its own.
    pub(super) fn note(&self, record: &FileRecord) -> Option<String> {
        if !record.is_private || self.file.attributes.mode.is_some() {
            return None;
        }

        record.replaced.mode.map(|old| mode_change_note(old, record.attributes.mode))
    }
}
