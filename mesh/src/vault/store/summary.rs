//! Two summaries of the vault's store: a checksum of all rows, and an overview of the secrets.
//!
//! The checksum is stored encrypted in the head row, and verified when the store is opened. Both summaries
//! combine rows with XOR, so that a change can update them without looking at the other rows. The checksum
//! has an HMAC-SHA-256 of each row's name, version and existence.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::vault::SecretName;

use super::{RowState, Rows};
use crate::vault::key::StoreKey;

/// The XOR of the MACs of all rows. It detects rows that are missing, added or outdated.
///
/// With plain hashes, anybody could compute a set of rows that cancel each other. The MACs need the key, and
/// their sum is only stored encrypted.
#[derive(Clone, Copy, Default)]
pub(super) struct RowSum([u8; 32]);

impl RowSum {
    pub(super) fn of(key: &StoreKey, rows: &Rows) -> Self {
        let mut sum = Self::default();
        for (name, row) in rows {
            sum.toggle(key, name, *row);
        }
        sum
    }

    /// Adds a row, or takes out one that was added.
    pub(crate) fn toggle(&mut self, key: &StoreKey, name: &str, row: RowState) {
        let mac = key.authenticate(&row.encode(name));
        for (sum, byte) in self.0.iter_mut().zip(mac.as_ref()) {
            *sum ^= byte;
        }
    }

    /// The content of the head row after the change with this number.
    pub(super) fn head(&self, changes: u64) -> Vec<u8> {
        [b"sum".as_slice(), &changes.to_be_bytes(), &self.0].concat()
    }
}

/// The secrets that have a value, without the vault's own rows.
#[derive(Default)]
pub(crate) struct SecretSummary {
    pub count: usize,
    /// The XOR of the hashes of their names and versions.
    digest: u64,
    /// The credentials with which one module uses another: the user's machine, and the name. They are deleted
    /// when a short-lived machine is forgotten.
    credentials: BTreeSet<(String, String)>,
}

impl SecretSummary {
    /// Accounts for the change of one row.
    pub(super) fn replace(&mut self, name: &str, old: Option<RowState>, new: RowState) {
        // The vault's own rows, such as the keys of accounts, have no valid secret name.
        let Ok(secret) = name.parse::<SecretName>() else { return };

        if let Some(old) = old.filter(|old| old.exists) {
            self.count -= 1;
            self.digest ^= ShortDigest::of(old.encode(name)).0;
        }
        if new.exists {
            self.count += 1;
            self.digest ^= ShortDigest::of(new.encode(name)).0;
        }

        if let SecretName::Provision(binding) | SecretName::Pair(binding) = secret {
            let credential = (binding.node, name.to_owned());
            if new.exists {
                self.credentials.insert(credential);
            } else {
                self.credentials.remove(&credential);
            }
        }
    }

    /// Identifies the secrets, so that a standby vault can tell whether it has those of the active one.
    /// Stores with the same names and versions have the same ID, whatever their keys.
    pub(crate) const fn id(&self) -> ShortDigest {
        ShortDigest(self.digest)
    }

    pub(crate) fn credentials_of(&self, node: &str) -> Vec<String> {
        let from_first = self.credentials.range((node.to_owned(), String::new())..);
        from_first.take_while(|(owner, _)| owner == node).map(|(_, name)| name.clone()).collect()
    }
}
