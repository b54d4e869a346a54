//! Remembers which items of a module its present revision has changed.
//!
//! A rollout of that revision is also judged by the modules that collect those items, and by no others.

use std::collections::{BTreeMap, BTreeSet};

use crate::wire::fill::RevisionId;
use crate::wire::records::CollectionItem;
use crate::wire::rollout::TextId;

#[derive(Default)]
pub(super) struct ItemChanges {
    revision: Option<RevisionId>,
    /// The digest of each item, by collection.
    texts: BTreeMap<String, TextId>,
    changed: BTreeSet<String>,
}

impl ItemChanges {
    /// Takes the collections in which a revision has items, and the items that could be `filled`. Returns the
    /// collections that the revision has changed. After a start, that is all of them.
    pub fn update(
        &mut self,
        revision: RevisionId,
        keep: &BTreeSet<String>,
        filled: &[CollectionItem],
    ) -> &BTreeSet<String> {
        if self.revision.replace(revision) != Some(revision) {
            self.changed.clear();
        }

        let dropped = self.texts.extract_if(.., |collection, _| !keep.contains(collection));
        self.changed.extend(dropped.map(|(collection, _)| collection));

        for CollectionItem { collection, text, .. } in filled {
            let digest = TextId::of(text);
            if self.texts.insert(collection.clone(), digest) != Some(digest) {
                self.changed.insert(collection.clone());
            }
        }
        &self.changed
    }
}
