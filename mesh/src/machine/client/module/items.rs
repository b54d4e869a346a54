//! Tells which items of a module have changed. A rollout is also judged by the modules that collect those.

use std::collections::{BTreeMap, BTreeSet};

use crate::wire::records::CollectionItem;
use crate::wire::rollout::TextId;

/// The digest of each item, by collection.
#[derive(Default)]
pub(super) struct ItemDigests(BTreeMap<String, TextId>);

impl ItemDigests {
    /// Takes the collections in which the module has items, and the items that could be `filled`. Returns the
    /// collections that differ from the last call. After a start, that is all of them.
    pub fn update(&mut self, keep: &BTreeSet<String>, filled: &[CollectionItem]) -> Vec<String> {
        let dropped = self.0.extract_if(.., |collection, _| !keep.contains(collection));
        let mut changed: Vec<_> = dropped.map(|(collection, _)| collection).collect();

        for CollectionItem { collection, text, .. } in filled {
            let digest = TextId::of(text);
            if self.0.insert(collection.clone(), digest) != Some(digest) {
                changed.push(collection.clone());
            }
        }
        changed
    }
}
