//! Gives a module's items to the other modules.
//!
//! Items are part of a change, so they follow when the engine has accepted its files. A rollout is also judged
//! by the modules that collect the items that have changed.

use std::collections::{BTreeMap, BTreeSet};

use super::Module;
use crate::files::check::{Prepared, Want};
use crate::files::fill::{Incomplete, Values};
use crate::machine::client::OwnAssignment;
use crate::machine::client::lookup::{StoredValue, ValueState};
use crate::wire::records::CollectionItem;
use crate::wire::report::MissingReason;
use crate::wire::rollout::TextId;

/// What a module contributes to collections.
#[derive(Clone, Default)]
pub(super) struct OwnItems {
    /// The collections in which it has items. One that can't be filled at the moment keeps its published text.
    keep: BTreeSet<String>,
    filled: Vec<CollectionItem>,
}

/// The digest of each item, by collection.
#[derive(Default)]
pub(super) struct ItemDigests(BTreeMap<String, TextId>);

impl ItemDigests {
    /// Returns the collections that differ from the last call. After a start, that is all of them.
    fn update(&mut self, OwnItems { keep, filled }: &OwnItems) -> Vec<String> {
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

impl Module {
    /// Fills the items whose values are there, and puts them into the module's own view of the collections,
    /// so that its files have them before any other module does.
    pub(super) fn fill_items(&self, prepared: &Prepared, values: &mut Values<'_>) -> OwnItems {
        let mut items = OwnItems::default();
        for item in &prepared.items {
            items.keep.insert(item.collection.clone());
            if values.complete_for(&item.filled).is_err() {
                continue;
            }

            // `fill` reports the error.
            let Ok(text) = values.fill_item(&item.collection, &item.filled) else { continue };
            items.filled.push(CollectionItem {
                node: self.node.name.clone(),
                collection: item.collection.clone(),
                contributor: self.name.clone(),
                text,
            });
        }

        for (want, value) in &mut values.found {
            let (Want::Collection(name), ValueState::Here(StoredValue::Items(texts))) = (want, value) else {
                continue;
            };

            texts.remove(&self.name);
            let own = items.filled.iter().filter(|item| item.collection == *name);
            texts.extend(own.map(|item| (self.name.clone(), item.text.clone())));
        }
        items
    }

    /// Whether the items go out although the files can't be filled: if they only lack a value, and no command
    /// is going to validate them.
    pub(super) fn needs_no_files(assigned: &OwnAssignment, incomplete: &Incomplete) -> bool {
        let Incomplete::Missing(missing) = incomplete else { return false };
        let may_last = missing.iter().any(|(_, _, why)| *why != MissingReason::NotLoaded);
        may_last && !assigned.is_validated
    }

    /// Whether a rollback has brought back the revision that a module has.
    pub(super) fn is_rolled_back(&self, module: &str) -> bool {
        let state = self.node.state();
        let manifest =
            state.assigned.get(module).and_then(|assigned| state.manifest(module, assigned).ok()?);
        manifest.is_some_and(|manifest| manifest.is_rollback)
    }

    pub(super) fn publish_items(&mut self, items: OwnItems) {
        self.signals.changed_items.lock().extend(self.items.update(&items));
        self.node.record(|records| records.set_items(&self.name, items.keep, items.filled));
    }
}
