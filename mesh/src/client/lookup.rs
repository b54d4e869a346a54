//! Looks up the values that a module's templates read, without asking the broker.
//!
//! Config values, items and bound values come from the mirrors. Secrets and the lists of consumers have indexes of
//! their own.

use bytes::Bytes;
use quartermaster_mesh_proto::key::ConfigKey;
use quartermaster_mesh_proto::records::{Bound, CollectionItem};
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::MANIFEST;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_proto::{Kind, esc, key};
use quartermaster_mesh_render::check::NeededValue;
pub(super) use quartermaster_mesh_render::render::{Consumers, StoredValue, ValueSources, ValueState};

use super::NodeState;
use super::mirrors::Mirror;
use crate::logged::OrLog as _;

impl NodeState {
    /// Returns what is known of a value that a module of this node reads.
    pub(super) fn find(&self, module: &str, want: &NeededValue) -> ValueState {
        self.try_find(module, want).unwrap_or_else(ValueState::Missing)
    }

    fn try_find(&self, module: &str, want: &NeededValue) -> Result<ValueState, MissingReason> {
        let refused = |reason| Ok(ValueState::Refused { reason, retry_at: None });

        let value = match want {
            NeededValue::Config(name) => match Json::from_bucket(self.config(module, name)?) {
                Ok(value) => StoredValue::Json(value),
                Err(error) => return refused(error.to_string()),
            },
            NeededValue::Vault(name) => return Ok(self.secrets.get(name)),
            NeededValue::Bound { provider, provision, local } => {
                let key = key::bound_key(&self.node, module, provision, local.as_deref());
                let key = key.map_err(|_| MissingReason::NotLoaded)?;
                match Bound::read(self.mirror(Kind::Bound, provider)?.get(&key)?) {
                    Ok(Bound::Served(served)) => StoredValue::Bound(served),
                    Ok(Bound::Refused { reason }) => return refused(reason),
                    Err(fault) => {
                        return refused(format!("the provider's entry on the broker is invalid: {fault}"));
                    }
                }
            }
            NeededValue::Collection(name) => self.collection(name)?,
            NeededValue::Consumers(provision) => {
                let consumers = self.consumers.as_ref().ok_or(MissingReason::NotLoaded)?;
                StoredValue::Consumers(consumers.of(&self.node, &(module.to_owned(), provision.clone())))
            }
        };
        Ok(ValueState::Available(value))
    }

    /// Returns the valid items of one of this node's collections.
    fn collection(&self, name: &str) -> Result<StoredValue, MissingReason> {
        let mirror = self.mirror(Kind::Collected, "")?;
        // Until all items are known, the collection would be rendered without some of them.
        if !mirror.is_loaded {
            return Err(mirror.missing_reason());
        }

        let entries = mirror.below(format!("{}.{}.", esc(&self.node), esc(name)));
        let items = entries
            .filter_map(|(key, text)| CollectionItem::read(key, text).or_log("read a collection item"));
        Ok(StoredValue::Items(items.map(|item| (item.contributor, item.text)).collect()))
    }

    /// Returns a config value as it is stored. The parts of a name with dots may be separate tokens of the
    /// key; the key with a single token has priority.
    pub(super) fn config(&self, module: &str, name: &str) -> Result<&Bytes, MissingReason> {
        let mirror = self.mirror(Kind::Config, "")?;
        let prefix = format!("{}.{}", esc(&self.node), esc(module));
        let first_reason = match mirror.get(&format!("{prefix}.{}", esc(name))) {
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };

        let tokens: Vec<String> = name.split('.').map(esc).collect();
        match mirror.get(&format!("{prefix}.{}", tokens.join("."))) {
            // `Outdated` wins, because it says more: the value exists, but a restore has set it back.
            Err(reason) if reason != MissingReason::Outdated => Err(first_reason),
            found => found,
        }
    }

    /// Whether a config value was written from the operator's declared configuration, and not by another
    /// client of the bucket.
    pub(super) fn is_declared(&self, module: &str, name: &str) -> bool {
        let Ok(key) = key::config_key(&self.node, module, name) else { return false };
        self.mirror(Kind::Config, "").is_ok_and(|mirror| mirror.declared.contains(&key))
    }

    /// Returns the names of a module's config values. The manifest is stored beside them, and is left out.
    pub(super) fn config_names(&self, module: &str) -> Vec<String> {
        let Ok(mirror) = self.mirror(Kind::Config, "") else { return Vec::new() };
        let entries = mirror.below(format!("{}.{}.", esc(&self.node), esc(module)));

        entries
            .filter_map(|(key, _)| Some(ConfigKey::read(key)?.name))
            .filter(|name| name != MANIFEST)
            .collect()
    }

    /// Returns the local copy of the bucket with values of this kind. `provider` is empty except for bound
    /// values.
    fn mirror(&self, kind: Kind, provider: &str) -> Result<&Mirror, MissingReason> {
        let bucket = self.registry.bucket(kind, provider);
        bucket.and_then(|bucket| self.mirrors.get(&(kind, bucket))).ok_or(MissingReason::NotLoaded)
    }
}
