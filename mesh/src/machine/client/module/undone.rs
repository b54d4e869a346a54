//! Recognises the rollbacks that a module's revision doesn't show: those of its secrets, and those of the items
//! of other modules. The engine is told, so that no `validate` command can refuse them.
//!
//! A rollback can also lead to files that the engine has always refused. Those must not go live now, so the
//! module remembers which files it has had.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Module;
use super::writing::Filled;
use crate::files::check::Want;
use crate::files::fill::Values;
use crate::machine::client::lookup::{StoredValue, ValueState};
use crate::wire::message::encode;
use crate::wire::revision::Manifest;
use crate::wire::rollout::TextId;

/// Number of versions of its files that a module remembers.
const MAX_VERSIONS: usize = 16;

/// A version of a module's files, and what it was filled from.
#[derive(Clone)]
pub(super) struct FilesVersion {
    /// The digest of all paths and contents.
    digest: TextId,
    assignment: u64,
    manifest: Option<Manifest>,
    /// The digests of the items of other modules, by contributor and collection.
    items: BTreeMap<(String, String), TextId>,
}

/// The files that the engine has placed since the client started.
#[derive(Default)]
pub(super) struct PlacedFiles {
    last: Option<FilesVersion>,
    /// The digests of the versions before it, the latest first.
    earlier: VecDeque<TextId>,
    /// The files have changed since the manifest became that of a rollback, so that rollback is over.
    has_rolled_back: bool,
    /// The engine has refused a version since the last one.
    pub has_refusal: bool,
}

impl FilesVersion {
    fn is_rollback(&self) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.is_rollback)
    }

    /// The digests of the plan and the values.
    fn revision(&self) -> Option<(TextId, TextId)> {
        self.manifest.as_ref().map(|manifest| (manifest.plan, manifest.values_id()))
    }
}

impl PlacedFiles {
    pub fn record(&mut self, version: FilesVersion) {
        let replaced = self.last.as_ref().map(|last| last.digest).filter(|last| *last != version.digest);
        if let Some(digest) = replaced {
            self.earlier.push_front(digest);
            self.earlier.truncate(MAX_VERSIONS);
        }

        self.has_rolled_back = version.is_rollback() && (self.has_rolled_back || replaced.is_some());
        self.has_refusal = false;
        self.last = Some(version);
    }

    /// Whether a rollback brings back files that the module has had with its present plan, values and items.
    fn undoes_secrets(&self, next: &FilesVersion) -> bool {
        let Some(last) = &self.last else { return false };

        let is_due = next.is_rollback() && !self.has_rolled_back;
        let has_same_inputs = last.revision() == next.revision() && last.items == next.items;
        let goes_back = last.digest != next.digest && self.earlier.contains(&next.digest);
        is_due && has_same_inputs && goes_back
    }

    /// The modules whose items have changed. There are none if the files also change for another reason.
    fn contributors<'a>(&'a self, next: &'a FilesVersion) -> BTreeSet<&'a str> {
        let Some(last) = &self.last else { return BTreeSet::new() };

        let has_same_inputs = last.assignment == next.assignment && last.manifest == next.manifest;
        let may_be_refused_version = self.has_refusal && !self.earlier.contains(&next.digest);
        if !has_same_inputs || may_be_refused_version {
            return BTreeSet::new();
        }

        let all = last.items.keys().chain(next.items.keys());
        let changed = all.filter(|item| last.items.get(*item) != next.items.get(*item));
        changed.map(|(module, _)| module.as_str()).collect()
    }
}

impl Module {
    pub(super) fn version_of(&self, files: &[Filled], values: &Values<'_>) -> FilesVersion {
        let mut items = BTreeMap::new();
        for (want, value) in &values.found {
            if let (Want::Collection(name), ValueState::Here(StoredValue::Items(texts))) = (want, value) {
                let others = texts.iter().filter(|(module, _)| **module != self.name);
                items.extend(others.map(|(module, text)| ((module.clone(), name.clone()), TextId::of(text))));
            }
        }

        let contents: Vec<_> =
            files.iter().map(|file| (&file.path, TextId::of(file.content.as_slice()))).collect();
        FilesVersion {
            digest: TextId::of(encode(&contents)),
            assignment: self.revision,
            manifest: self.notices.manifest.clone(),
            items,
        }
    }

    /// The digest of these files, if they only differ from the placed ones because secrets or items were
    /// rolled back.
    pub(super) fn undone_files(&self, next: &FilesVersion) -> Option<TextId> {
        let modules = self.placed.contributors(next);
        let undoes_items = !modules.is_empty() && modules.iter().all(|module| self.is_rolled_back(module));

        (undoes_items || self.placed.undoes_secrets(next)).then_some(next.digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::revision::BatchId;

    fn version(content: &str, is_rollback: bool) -> FilesVersion {
        let manifest = Manifest {
            plan: TextId(1),
            values: BTreeMap::new(),
            batch: BatchId::default(),
            is_rollback,
            changes: Vec::new(),
        };
        let item = (("port".to_owned(), "rules".to_owned()), TextId(2));
        FilesVersion {
            digest: TextId::of(content),
            assignment: 1,
            manifest: Some(manifest),
            items: [item].into(),
        }
    }

    #[test]
    fn rollback_of_secrets_counts_once_and_only_for_files_that_were_live() {
        let mut placed = PlacedFiles::default();
        placed.record(version("good", false));
        placed.record(version("bad", false));
        assert!(!placed.undoes_secrets(&version("good", false)));
        assert!(!placed.undoes_secrets(&version("refused", true)));

        // The manifest may arrive before the old secret.
        placed.record(version("bad", true));
        assert!(placed.undoes_secrets(&version("good", true)));

        placed.record(version("good", true));
        assert!(!placed.undoes_secrets(&version("bad", true)));
    }

    #[test]
    fn after_a_refusal_items_only_return_to_files_that_were_live() {
        let with_item = |text: &str| {
            let mut version = version(text, false);
            version.items.insert(("port".to_owned(), "rules".to_owned()), TextId::of(text));
            version
        };
        let mut placed = PlacedFiles::default();
        placed.record(with_item("good"));
        placed.record(with_item("bad"));
        placed.has_refusal = true;

        assert_eq!(placed.contributors(&with_item("good")), BTreeSet::from(["port"]));
        assert!(placed.contributors(&with_item("refused")).is_empty());
    }
}
