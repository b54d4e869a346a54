//! Gives a module's items to the other modules.
//!
//! Items are part of a change, so they follow when the engine has accepted its files. A rollout is also judged
//! by the modules that collect the items that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quartermaster_mesh_proto::records::CollectionItem;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::Manifest;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_render::check::{NeededValue, Prepared};
use quartermaster_mesh_render::render::{Incomplete, Values};

use super::Module;
use crate::client::OwnAssignment;
use crate::client::lookup::{StoredValue, ValueState};

/// What a module contributes to collections.
#[derive(Clone, Default)]
pub(super) struct OwnItems {
    /// An item that can't be rendered at the moment keeps its published text.
    collections: BTreeSet<String>,
    rendered: Vec<CollectionItem>,
}

/// The sequence number of a module's assignment, and the digest of its values.
type ItemOrigin = (u64, Option<ShortDigest>);

/// The digest of each item and the revision that it was last rendered from, by collection.
#[derive(Default)]
pub(super) struct ItemDigests(BTreeMap<String, (ShortDigest, ItemOrigin)>);

impl ItemDigests {
    /// Returns the collections that differ from the last call. After a start, that is all of them.
    fn update(&mut self, OwnItems { collections, rendered }: &OwnItems, origin: ItemOrigin) -> Vec<String> {
        let dropped = self.0.extract_if(.., |collection, _| !collections.contains(collection));
        let mut changed: Vec<_> = dropped.map(|(collection, _)| collection).collect();

        for CollectionItem { collection, text, .. } in rendered {
            let digest = ShortDigest::of(text);
            let last = self.0.insert(collection.clone(), (digest, origin));
            if last.is_none_or(|(old, _)| old != digest) {
                changed.push(collection.clone());
            }
        }
        changed
    }

    /// Whether this revision has given all these items before.
    fn are_from_same_revision(&self, items: &OwnItems, origin: ItemOrigin) -> bool {
        let is_repeated =
            |item: &CollectionItem| self.0.get(&item.collection).is_some_and(|(_, last)| *last == origin);
        !items.rendered.is_empty() && items.rendered.iter().all(is_repeated)
    }
}

impl Module {
    /// Renders the items whose values are there, and puts them into the module's own view of the collections,
    /// so that its files have them before any other module does.
    pub(super) fn render_items(&self, prepared: &Prepared, values: &mut Values<'_>) -> OwnItems {
        let mut items = OwnItems::default();
        for item in &prepared.items {
            items.collections.insert(item.collection.clone());
            if values.check_item_complete(&item.rendered).is_err() {
                continue;
            }

            // `render` reports the error.
            let Ok(text) = values.render_item(&item.collection, &item.rendered) else { continue };
            items.rendered.push(CollectionItem {
                node: self.node.name.clone(),
                collection: item.collection.clone(),
                contributor: self.name.clone(),
                text,
            });
        }

        for (want, value) in &mut values.found {
            let (NeededValue::Collection(name), ValueState::Available(StoredValue::Items(texts))) =
                (want, value)
            else {
                continue;
            };

            texts.remove(&self.name);
            let own = items.rendered.iter().filter(|item| item.collection == *name);
            texts.extend(own.map(|item| (self.name.clone(), item.text.clone())));
        }
        items
    }

    /// True if the files only lack a value, and no command is going to validate them.
    pub(super) fn may_publish_items_without_files(assigned: &OwnAssignment, incomplete: &Incomplete) -> bool {
        let Incomplete::Missing(missing) = incomplete else { return false };
        let is_lasting = missing.iter().any(|(_, _, why)| *why != MissingReason::NotLoaded);
        is_lasting && !assigned.has_validate_command
    }

    /// Whether a rollback has brought back the revision that a module has.
    pub(super) fn has_rolled_back_revision(&self, module: &str) -> bool {
        let state = self.node.state();
        let manifest =
            state.assigned.get(module).and_then(|assigned| state.manifest(module, assigned).ok()?);
        manifest.is_some_and(|manifest| manifest.is_rollback)
    }

    /// Whether these are the first items of a revision that a rollback has brought back. Later ones are a change
    /// like any other.
    pub(super) fn is_item_rollback(&self, items: &OwnItems) -> bool {
        self.has_rolled_back_revision(&self.name)
            && !self.items.are_from_same_revision(items, self.item_origin())
    }

    /// Whether the last change of another module's items was a rollback.
    pub(super) fn has_rolled_back_items(&self, module: &str) -> bool {
        let signals = self.node.state().readers.get(module).map(|reader| Arc::clone(&reader.signals));
        let have_items_changed_within_revision =
            signals.is_some_and(|signals| signals.have_items_changed_within_revision.load(Ordering::SeqCst));
        self.has_rolled_back_revision(module) && !have_items_changed_within_revision
    }

    fn item_origin(&self) -> ItemOrigin {
        (self.revision, self.revision_notice.manifest.as_ref().map(Manifest::values_id))
    }

    pub(super) fn publish_items(&mut self, items: OwnItems) {
        let origin = self.item_origin();
        let are_from_same_revision = self.items.are_from_same_revision(&items, origin);
        let changed = self.items.update(&items, origin);
        if !changed.is_empty() {
            self.signals.have_items_changed_within_revision.store(are_from_same_revision, Ordering::SeqCst);
        }

        self.signals.changed_items.lock().extend(changed);
        self.node.record(|records| records.set_items(&self.name, items.collections, items.rendered));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(text: &str) -> OwnItems {
        let item = CollectionItem {
            node: "web1".to_owned(),
            collection: "rules".to_owned(),
            contributor: "port".to_owned(),
            text: text.to_owned(),
        };
        OwnItems { collections: ["rules".to_owned()].into(), rendered: vec![item] }
    }

    #[test]
    fn only_the_first_items_of_a_revision_are_part_of_it() {
        let mut digests = ItemDigests::default();
        digests.update(&items("bad"), (2, None));

        // The rollback still waits for a bound value.
        digests.update(&OwnItems { rendered: Vec::new(), ..items("") }, (3, None));
        assert!(!digests.are_from_same_revision(&items("good"), (3, None)));

        assert_eq!(digests.update(&items("good"), (3, None)), ["rules"]);
        assert!(digests.are_from_same_revision(&items("later"), (3, None)));
        assert!(!digests.are_from_same_revision(&items("later"), (3, Some(ShortDigest(1)))));
    }
}
