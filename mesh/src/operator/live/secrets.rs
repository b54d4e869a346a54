//! Decides which secrets of a machine a change would replace, for a live preview.
//!
//! A value from `--secret` is only sent to the machines that would get it from the vault after `apply`, and
//! only encrypted for the key that the vault has registered.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::join::MachineKeys;
use quartermaster_mesh_proto::live_preview::Blob;
use quartermaster_mesh_proto::vault::SecretName;

use crate::operator::preview::SecretReaders;
use crate::vault::SecretValue;

pub(crate) struct ProposedSecrets<'a> {
    pub before: SecretReaders<'a>,
    pub after: SecretReaders<'a>,
    /// The names in the vault; `None` if it doesn't respond.
    pub stored: Option<BTreeSet<String>>,
    /// The secrets that would be set, with their values if the operator has given them.
    pub set: BTreeMap<String, Option<SecretValue>>,
    /// The keys that the vault has registered, by account. Only needed if a value is given.
    pub registered: BTreeMap<String, String>,
    pub deleted: &'a [String],
}

impl ProposedSecrets<'_> {
    /// The secrets that change, by the names that the machine requests, with their new values if those are known.
    /// The error is the reason why the machine must not get them.
    pub(crate) fn of(&self, keys: &MachineKeys) -> Result<BTreeMap<String, Option<Blob>>, String> {
        let changed = self.changed_on(&keys.node);

        let account = Account::Client { node: keys.node.clone() }.name();
        let is_registered = self.registered.get(&account) == Some(&keys.vault.to_string());
        if !is_registered && changed.values().any(Option::is_some) {
            return Err("it gets no secret, because the vault has not registered its key: see `vault keys`"
                .to_owned());
        }
        Ok(changed)
    }

    fn changed_on(&self, node: &str) -> BTreeMap<String, Option<Blob>> {
        let value = |name: &String| Some(Blob(self.set.get(name)?.as_ref()?.expose().to_vec()));
        let mut changed = BTreeMap::new();

        for general_name in self.after.read_by(node) {
            let Some(stored) = &self.stored else {
                // Another group may have another value.
                if !self.after.has_same_groups(&self.before, node) {
                    changed.insert(general_name.clone(), None);
                }
                continue;
            };

            let mut candidates = self.after.candidates(general_name, node).into_iter();
            let new = candidates.find(|name| {
                self.set.contains_key(name) || (stored.contains(name) && !self.deleted.contains(name))
            });
            let is_set = new.as_ref().is_some_and(|name| self.set.contains_key(name));
            if is_set || new != self.before.source(general_name, node, stored) {
                changed.insert(general_name.clone(), new.as_ref().and_then(value));
            }
        }

        for name in self.set.keys().chain(self.deleted) {
            let Ok(SecretName::Provision(binding) | SecretName::Pair(binding)) = name.parse() else {
                continue;
            };
            if binding.node == node {
                changed.insert(SecretName::Provision(binding.clone()).to_string(), value(name));
            }
            // The name doesn't say on which machine the provider is.
            changed.insert(SecretName::Pair(binding).to_string(), None);
        }
        changed
    }
}
