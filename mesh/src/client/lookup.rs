//! Looks up the values that a module reads: in the local copies of buckets and secrets, and in the index of consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quartermaster_kit::time::WallClock;

use super::NodeState;
use super::mirrors::Mirror;
use crate::check::{Want, binding};
use crate::template::Value;
use crate::wire::key::ConfigKey;
use crate::wire::plan::{Assignment, Credential};
use crate::wire::records::{Bound, CollectionItem, Served};
use crate::wire::registry::RegistryEntry;
use crate::wire::report::MissingReason;
use crate::wire::value::Json;
use crate::wire::vault::{Binding, SecretName};
use crate::wire::{Kind, esc, key};

/// The registry, as far as it is known.
#[derive(Debug, Clone, Default)]
pub struct RegistryView {
    /// Set while the registry isn't known.
    pub unknown: Option<MissingReason>,
    pub entries: Arc<BTreeMap<Kind, RegistryEntry>>,
}

impl RegistryView {
    pub fn unknown(why: MissingReason) -> Self {
        Self { unknown: Some(why), entries: Arc::default() }
    }

    /// Returns the bucket for values of this kind. The provider only matters for bound values.
    pub fn bucket(&self, kind: Kind, provider: &str) -> Option<String> {
        self.entries.get(&kind)?.bucket(provider)
    }
}

/// The state of a value that a module reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueState {
    Missing(MissingReason),
    Here(StoredValue),
    /// The vault or the provider refused to give it.
    Refused {
        reason: String,
        /// Time of the next request, if waiting can help.
        retry_at: Option<WallClock>,
    },
    /// The vault can't verify that the request comes from this node. The text says how to fix it.
    Unproven(String),
}

/// A value in the form in which its source provides it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoredValue {
    Json(Json),
    /// A value from the vault.
    Secret(Value),
    /// The values that a provider serves.
    Bound(Served),
    /// Collection items by contributor.
    Items(BTreeMap<String, String>),
    /// Consumers of a provision, ordered by the keys of their assignments and then as in their plans.
    Consumers(Vec<ConsumerRef>),
}

/// A consumer that is bound to a provision of a module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerRef {
    pub binding: Binding,
    pub credential: Credential,
}

impl ConsumerRef {
    /// The name under which the vault keeps the credential; `None` if the consumer has no credential.
    pub fn pair(&self) -> Option<SecretName> {
        (self.credential != Credential::None).then(|| SecretName::Pair(self.binding.clone()))
    }
}

impl NodeState {
    /// Returns what is known of a value that a module of this node reads.
    pub(super) fn find(&self, module: &str, want: &Want) -> ValueState {
        self.try_find(module, want).unwrap_or_else(ValueState::Missing)
    }

    fn try_find(&self, module: &str, want: &Want) -> Result<ValueState, MissingReason> {
        let refused = |reason| Ok(ValueState::Refused { reason, retry_at: None });
        let value = match want {
            Want::Config(name) => match Json::from_bucket(self.config(module, name)?) {
                Ok(value) => StoredValue::Json(value),
                Err(error) => return refused(error.to_string()),
            },
            Want::Vault(name) => return Ok(self.secrets.get(name)),
            Want::Bound { provider, provision, local } => {
                let key = key::bound_key(&self.node, module, provision, local.as_deref());
                let key = key.map_err(|_| MissingReason::NotLoaded)?;
                match Bound::read(self.mirror(Kind::Bound, provider)?.get(&key)?) {
                    Ok(Bound::Served(served)) => StoredValue::Bound(served),
                    Ok(Bound::Refused { reason }) => return refused(reason),
                    Err(fault) => return refused(format!("its entry is invalid: {fault}")),
                }
            }
            Want::Collection(name) => {
                let mirror = self.mirror(Kind::Collected, "")?;
                // Until all items are known, the collection would be filled without some of them.
                if !mirror.is_loaded {
                    return Err(mirror.why());
                }
                let items = mirror.below(format!("{}.{}.", esc(&self.node), esc(name)));
                let items = items.filter_map(|(key, text)| CollectionItem::read(key, text).ok());
                StoredValue::Items(items.map(|item| (item.contributor, item.text)).collect())
            }
            Want::Consumers(provision) => {
                let consumers = self.consumers.as_ref().ok_or(MissingReason::NotLoaded)?;
                StoredValue::Consumers(consumers.of(&self.node, &(module.to_owned(), provision.clone())))
            }
        };
        Ok(ValueState::Here(value))
    }

    /// Returns a config value as it is stored. The parts of a name with dots may be separate tokens of the key; the key with a single
    /// token has priority.
    pub(super) fn config(&self, module: &str, name: &str) -> Result<&Bytes, MissingReason> {
        let mirror = self.mirror(Kind::Config, "")?;
        let below = format!("{}.{}", esc(&self.node), esc(module));
        mirror.get(&format!("{below}.{}", esc(name))).or_else(|why| {
            let tokens: Vec<String> = name.split('.').map(esc).collect();
            let found = mirror.get(&format!("{below}.{}", tokens.join(".")));
            found.map_err(|other| if other == MissingReason::Outdated { other } else { why })
        })
    }

    /// Returns the names of a module's config values.
    pub(super) fn config_names(&self, module: &str) -> Vec<String> {
        let Ok(mirror) = self.mirror(Kind::Config, "") else { return Vec::new() };
        let entries = mirror.below(format!("{}.{}.", esc(&self.node), esc(module)));
        entries.filter_map(|(key, _)| Some(ConfigKey::read(key)?.name)).collect()
    }

    /// Returns the local copy of the bucket that the registry names for this kind.
    fn mirror(&self, kind: Kind, provider: &str) -> Result<&Mirror, MissingReason> {
        let bucket = self.registry.bucket(kind, provider);
        bucket.and_then(|bucket| self.mirrors.get(&(kind, bucket))).ok_or(MissingReason::NotLoaded)
    }
}

/// The module name of a provider, and one of its provisions.
pub type OfferedProvision = (String, String);

/// The bindings in all assignments.
#[derive(Debug, Default)]
pub struct Consumers {
    /// Bindings by assignment key and offer, in the order of the plan.
    bound: BTreeMap<String, BTreeMap<OfferedProvision, Vec<BoundConsumer>>>,
    /// The reverse index: assignment keys by offer, in byte order.
    keys: BTreeMap<OfferedProvision, BTreeSet<String>>,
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
        let before = self.bound.remove(key).unwrap_or_default();
        let offers: BTreeSet<&OfferedProvision> = before.keys().chain(found.keys()).collect();
        let changed: BTreeSet<OfferedProvision> =
            offers.into_iter().filter(|offer| before.get(*offer) != found.get(*offer)).cloned().collect();
        for offer in &changed {
            if found.contains_key(offer) {
                self.keys.entry(offer.clone()).or_default().insert(key.to_owned());
            } else if let Some(keys) = self.keys.get_mut(offer) {
                keys.remove(key);
                if keys.is_empty() {
                    self.keys.remove(offer);
                }
            }
        }
        if !found.is_empty() {
            self.bound.insert(key.to_owned(), found);
        }
        changed
    }

    /// Returns the consumers of this offer that are bound to the provider on `node`, in byte order of their assignment keys and
    /// then in the order of their plans.
    pub fn of(&self, node: &str, offer: &OfferedProvision) -> Vec<ConsumerRef> {
        let keys = self.keys.get(offer).into_iter().flatten();
        let bound = keys.filter_map(|key| self.bound.get(key)?.get(offer)).flatten();
        let here = bound.filter(|bound| bound.at.as_deref().is_none_or(|at| at == node));
        here.map(|bound| bound.consumer.clone()).collect()
    }
}

#[cfg(test)]
mod tests {

    use crate::wire::key;
    use crate::wire::plan::read_assignment;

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
        assert!(consumers(&index, "db1").is_empty() && index.keys.is_empty() && index.bound.is_empty());
    }
}
