//! Tells which of a module's secrets don't belong to its declared revision after a restore.
//!
//! The vault keeps the last [`ModuleHistory`] that it was given. The next one can show that:
//!
//! - The store is from a backup, because it has never had a batch that was declared.
//! - The declaration is from a backup, because it lacks a change, or repeats a rollout that has ended. The
//!   secrets that were set since then may belong to values that are lost.
//!
//! Such a secret is *withheld* until an operator sets it again, or the lost declaration is written back.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use quartermaster_mesh_proto::restore::{ModuleHistory, lacks_change};
use quartermaster_mesh_proto::rollout::ShortDigest;
use serde::{Deserialize, Serialize};

use super::Vault;
use super::record::ModuleChanges;
use super::staging::{STAGED, staged_row};

/// By the name of the secret.
pub(super) type WithheldSecrets = BTreeMap<String, Withheld>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Withheld {
    /// The version of a staged value that is withheld too. One that is staged later is a replacement.
    pub staged: Option<u64>,
    /// It belongs to a declaration that has this change.
    pub change: Option<u64>,
    /// It belongs to a declaration with this history.
    pub history: Option<ShortDigest>,
}

impl Withheld {
    pub(super) fn fits(&self, history: &ModuleHistory) -> bool {
        let has_change = self.change.is_some_and(|change| history.changes.contains(&change));
        has_change || self.history.is_some_and(|id| id == history.id())
    }
}

/// What the vault knows about the age of a secret.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SecretAge {
    /// The number of its last change, or of its staged value. It is a time in milliseconds.
    pub changed: u64,
    /// The broker has lost the mark of that change.
    pub is_newer_than_broker: bool,
    /// It was stored since the vault has started, or in an external store, so it is from no backup.
    pub is_current: bool,
    /// Like `is_current`, for its staged value.
    pub is_staged_current: bool,
}

/// The secrets that `history` shows not to fit the declaration. `ages` has those that the store knows.
pub(super) fn secrets_to_withhold(
    record: &ModuleChanges,
    history: &ModuleHistory,
    ages: &BTreeMap<String, SecretAge>,
) -> WithheldSecrets {
    let known = &record.history;
    let staged_version = |name: &String| record.staged.get(name).map(|staged| staged.version);
    let mut withheld = WithheldSecrets::new();

    let has_ended = !known.is_rolling_out || known.batch != history.batch;
    if history.is_rolling_out && has_ended {
        for (name, _) in known.secrets.iter().filter(|(_, batch)| **batch == history.batch) {
            withheld.insert(name.clone(), Withheld { history: Some(known.id()), ..Withheld::default() });
        }
    }

    let first_lost = known.changes.iter().find(|change| lacks_change(&history.changes, **change));
    if let Some(first_lost) = first_lost {
        for (name, age) in ages {
            let has_lost_batch =
                known.secrets.get(name).is_some_and(|batch| history.secrets.get(name) != Some(batch));
            if has_lost_batch || age.changed >= *first_lost || age.is_newer_than_broker {
                let change = known.changes.last().copied();
                withheld
                    .insert(name.clone(), Withheld { staged: staged_version(name), change, history: None });
            }
        }
    }

    for (name, batch) in &history.secrets {
        let is_prepared = record.prepared.iter().any(|(prepared, _)| prepared == batch);
        let is_known =
            is_prepared || record.applied.contains(batch) || known.secrets.get(name) == Some(batch);
        let age = ages.get(name).copied().unwrap_or_default();
        if !is_known && !age.is_current {
            let staged = staged_version(name).filter(|_| !age.is_staged_current);
            withheld.insert(name.clone(), Withheld { staged, ..Withheld::default() });
        }
    }
    withheld
}

impl Vault {
    /// The ages of a module's secrets: of those that are or were stored, and of those in `history`.
    pub(super) fn secret_ages(&self, module: &str, history: &ModuleHistory) -> BTreeMap<String, SecretAge> {
        let prefix = format!("own/{module}/");
        let staged_prefix = staged_row(&prefix);
        let staged = self.store.rows_below(&staged_prefix).filter(|row| self.store.has(row));
        let rows = self.store.rows_below(&prefix).chain(staged).chain(history.secrets.keys());

        let mut ages = BTreeMap::<String, SecretAge>::new();
        for row in rows {
            let name = row.strip_prefix(STAGED).unwrap_or(row);
            let change = self.last_change_of(row);
            let is_current = change > self.opened_at || !self.stores_values_locally();

            let age = ages.entry(name.to_owned()).or_default();
            age.changed = age.changed.max(change);
            age.is_newer_than_broker |= self.newer_than_broker.get(row) == Some(&change);
            if name == row {
                age.is_current = is_current;
            } else {
                age.is_staged_current = is_current;
            }
        }
        ages
    }
}
