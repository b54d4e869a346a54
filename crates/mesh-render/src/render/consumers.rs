//! The index of the modules that use each provision.
//!
//! A provider's templates can list all its consumers, so the index says which lists are affected when a
//! module's assignment to a node changes.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::plan::Assignment;

use super::ConsumerRef;
use crate::check::binding;

/// The module name of a provider, and one of its provisions.
pub(super) type OfferedProvision = (String, String);

/// The bindings in all assignments.
#[derive(Debug, Default)]
pub struct Consumers {
    /// In the order of the plan.
    bindings_by_assignment: BTreeMap<String, BTreeMap<OfferedProvision, Vec<BoundConsumer>>>,
    /// The reverse index, with the assignment keys in byte order.
    assignments_by_offer: BTreeMap<OfferedProvision, BTreeSet<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct BoundConsumer {
    consumer: ConsumerRef,
    /// If set, the binding refers only to the provider on this node.
    at: Option<String>,
}

impl Consumers {
    /// Adds or replaces an assignment. Returns the offers whose consumers have changed.
    pub fn put(&mut self, key: &str, assignment: &Assignment) -> BTreeSet<OfferedProvision> {
        let mut found: BTreeMap<OfferedProvision, Vec<BoundConsumer>> = BTreeMap::new();
        for entry in assignment.plan().into_iter().flat_map(|plan| &plan.contents.provisions) {
            let binding = binding(entry, &assignment.node, &assignment.module);
            let consumer = ConsumerRef { binding, credential: entry.credential };
            let offer = (entry.provider.clone(), entry.provision.clone());
            found.entry(offer).or_default().push(BoundConsumer { consumer, at: entry.at.clone() });
        }
        self.replace(key, found)
    }

    /// Removes an assignment. Returns the offers whose consumers have changed.
    pub fn gone(&mut self, key: &str) -> BTreeSet<OfferedProvision> {
        self.replace(key, BTreeMap::new())
    }

    fn replace(
        &mut self,
        key: &str,
        found: BTreeMap<OfferedProvision, Vec<BoundConsumer>>,
    ) -> BTreeSet<OfferedProvision> {
        let before = self.bindings_by_assignment.remove(key).unwrap_or_default();
        let offers: BTreeSet<&OfferedProvision> = before.keys().chain(found.keys()).collect();
        let changed: BTreeSet<OfferedProvision> =
            offers.into_iter().filter(|offer| before.get(*offer) != found.get(*offer)).cloned().collect();

        for offer in &changed {
            if found.contains_key(offer) {
                self.assignments_by_offer.entry(offer.clone()).or_default().insert(key.to_owned());
            } else if let Some(keys) = self.assignments_by_offer.get_mut(offer) {
                keys.remove(key);
                if keys.is_empty() {
                    self.assignments_by_offer.remove(offer);
                }
            }
        }

        if !found.is_empty() {
            self.bindings_by_assignment.insert(key.to_owned(), found);
        }
        changed
    }

    /// Returns the consumers of this offer that are bound to the provider on `node`, in byte order of their
    /// assignment keys and then in the order of their plans.
    pub fn of(&self, node: &str, offer: &OfferedProvision) -> Vec<ConsumerRef> {
        let keys = self.assignments_by_offer.get(offer).into_iter().flatten();
        let bound = keys.filter_map(|key| self.bindings_by_assignment.get(key)?.get(offer)).flatten();
        let here = bound.filter(|bound| bound.at.as_deref().is_none_or(|at| at == node));
        here.map(|bound| bound.consumer.clone()).collect()
    }
}

#[cfg(test)]
mod tests {

    use quartermaster_mesh_proto::key;
    use quartermaster_mesh_proto::plan::read_assignment;
    use quartermaster_mesh_proto::vault::Binding;

    use super::*;

    /// Adds an assignment whose plan has these provisions: provision, provider, local, at.
    fn put(
        index: &mut Consumers,
        node: &str,
        module: &str,
        provisions: &[(&str, &str, &str, &str)],
    ) -> usize {
        let entries: Vec<String> = provisions
            .iter()
            .map(|(provision, provider, local, at)| {
                let member = |name: &str, value: &str| {
                    if value.is_empty() { String::new() } else { format!(r#","{name}":"{value}""#) }
                };
                let (local, at) = (member("local", local), member("at", at));
                format!(
                    r#"{{"provision":"{provision}","provider":"{provider}","credential":"pair"{local}{at}}}"#
                )
            })
            .collect();
        let digest = format!("sha256:{}", "0".repeat(64));
        let text = format!(
            r#"{{"node":"{node}","module":"{module}","provisioning":{{"templates":{{"reference":"file:/t","digest":"{digest}"}},"provisions":[{}]}}}}"#,
            entries.join(",")
        );
        let key = key::module_key(node, module).unwrap();
        let (assignment, _) = read_assignment(&key, text.as_bytes()).unwrap();
        assert!(assignment.plan().is_some());
        index.put(&key, &assignment).len()
    }

    fn consumers(index: &Consumers, node: &str) -> Vec<String> {
        let found = index.of(node, &("pg".to_owned(), "db".to_owned()));
        let shown = found.iter().map(|consumer| {
            let Binding { node, module, local, .. } = &consumer.binding;
            format!("{node}.{module}/{}", local.as_deref().unwrap_or_default())
        });
        shown.collect()
    }

    #[test]
    fn consumers_stand_by_their_keys_and_within_a_plan_as_it_has_them() {
        let mut index = Consumers::default();
        put(
            &mut index,
            "web2",
            "a",
            &[("db", "pg", "z", ""), ("other", "pg", "", ""), ("db", "pg", "b", "")],
        );
        put(&mut index, "web1.x", "b", &[("db", "pg", "", "")]);
        put(&mut index, "web1", "b", &[("db", "pg", "", ""), ("db", "mysql", "m", "")]);
        // The key of `web1.x` starts with `web1=2Ex`, and `=` sorts after `.`.
        assert_eq!(consumers(&index, "db1"), ["web1.b/", "web1.x.b/", "web2.a/z", "web2.a/b"]);
    }

    #[test]
    fn an_entry_may_mean_the_provider_on_one_machine_alone() {
        let mut index = Consumers::default();
        put(
            &mut index,
            "web1",
            "a",
            &[("db", "pg", "x", "db1"), ("db", "pg", "y", "db2"), ("db", "pg", "z", "")],
        );
        assert_eq!(consumers(&index, "db1"), ["web1.a/x", "web1.a/z"]);
        assert_eq!(consumers(&index, "db2"), ["web1.a/y", "web1.a/z"]);
    }

    #[test]
    fn only_offers_whose_consumers_changed_are_named() {
        let mut index = Consumers::default();
        assert_eq!(put(&mut index, "web1", "a", &[("db", "pg", "", ""), ("x", "y", "", "")]), 2);
        assert_eq!(put(&mut index, "web1", "a", &[("db", "pg", "", ""), ("x", "y", "", "")]), 0);
        assert_eq!(put(&mut index, "web1", "a", &[("db", "pg", "l", ""), ("x", "y", "", "")]), 1);
        assert_eq!(index.gone("web1.a").len(), 2);
        assert_eq!(index.gone("web1.a").len(), 0);
        assert!(
            consumers(&index, "db1").is_empty()
                && index.assignments_by_offer.is_empty()
                && index.bindings_by_assignment.is_empty()
        );
    }
}
