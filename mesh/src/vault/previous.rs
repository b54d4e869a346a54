//! What `vault undo` needs to know about a secret: its previous value, and whether its latest change was rolled
//! back.
//!
//! Both are rows of the vault's own store whose names are no valid secret names, so no machine can request them
//! and `vault list` doesn't show them. A previous value is always the one that the stored value has replaced:
//! where that is unknown, none is kept.

use quartermaster_kit::time::WallClock;

use super::staging::staged_row;
use super::{SecretValue, StorageError, Vault, readers};

/// Releases up to 0.6.0 kept only the values of emptied secrets, in these same rows. They erase such a row
/// when its secret changes, so a downgrade leaves no outdated value behind.
const PREVIOUS: &str = "emptied/";
/// Only the version of such a row matters.
const ROLLED_BACK: &str = "rolled-back/";

/// A row with its new content; `None` deletes it.
pub(super) type RowChange = (String, Option<SecretValue>);

fn previous_row(name: &str) -> String {
    format!("{PREVIOUS}{name}")
}

fn rollback_row(name: &str) -> String {
    format!("{ROLLED_BACK}{name}")
}

impl Vault {
    pub(super) fn previous_value(&self, name: &str) -> Result<Option<SecretValue>, StorageError> {
        self.store.get(&previous_row(name))
    }

    /// The previous value of a secret once `new` has replaced its `stored` one. Setting the same value again
    /// doesn't displace what is kept, and neither does an empty value that an earlier release has accepted.
    pub(super) fn previous_value_after(
        &self,
        name: &str,
        stored: Option<SecretValue>,
        new: &SecretValue,
    ) -> Result<Option<SecretValue>, StorageError> {
        match stored {
            // A value from a backup is not the one that machines had last.
            _ if self.is_lost(name) => Ok(None),
            Some(stored) if stored == *new || stored.is_blank() => self.previous_value(name),
            stored => Ok(stored),
        }
    }

    /// The row to write together with the `new` row of a secret. With an external store, these rows only have
    /// versions, so the previous value is erased here, and the writer keeps it afterwards.
    pub(super) fn previous_value_row(
        &self,
        name: &str,
        new: &SecretValue,
    ) -> Result<Option<RowChange>, StorageError> {
        let previous = match self.store.get(name) {
            _ if !self.stores_values_locally() => None,
            // The store itself keeps a copy of a row that only a newer release can read.
            Err(StorageError::Newer(_)) => None,
            stored => self.previous_value_after(name, stored?, new)?,
        };
        Ok(self.row_change(previous_row(name), previous))
    }

    /// Replaces or erases the previous value.
    pub(super) fn keep_previous(
        &mut self,
        name: &str,
        value: Option<SecretValue>,
        now: WallClock,
    ) -> Result<(), StorageError> {
        let Some(change) = self.row_change(previous_row(name), value) else { return Ok(()) };
        self.store.change_all(&[change], now, &[]).map(drop)
    }

    /// The rows to delete together with a secret.
    pub(super) fn rows_deleted_with(&self, name: &str) -> impl Iterator<Item = RowChange> {
        [previous_row(name), rollback_row(name)].into_iter().filter_map(|row| self.row_change(row, None))
    }

    fn row_change(&self, row: String, value: Option<SecretValue>) -> Option<RowChange> {
        (value.is_some() || self.store.has(&row)).then_some((row, value))
    }

    /// Records that the staged change of a secret is being rolled back.
    pub(super) fn note_rollback(&mut self, name: &str, now: WallClock) -> Result<(), StorageError> {
        if self.was_rolled_back(name) { Ok(()) } else { self.store.put_marker(&rollback_row(name), now) }
    }

    /// Records that an operator wants the value that the rollback has left. Returns false without a rollback.
    pub(super) fn accept_rollback(&mut self, name: &str, now: WallClock) -> Result<bool, StorageError> {
        self.store.delete(&rollback_row(name), now, &[])
    }

    /// Whether the latest change of a secret was rolled back: no value was stored or staged since.
    pub(super) fn was_rolled_back(&self, name: &str) -> bool {
        let rollback = rollback_row(name);
        let staged = Some(staged_row(name)).filter(|row| self.store.has(row));
        let latest = self.last_change_of(name).max(staged.map_or(0, |row| self.last_change_of(&row)));
        self.store.has(&rollback) && self.last_change_of(&rollback) > latest
    }

    /// The secrets in use whose latest change was rolled back.
    pub(super) fn rolled_back_secrets(&self) -> impl Iterator<Item = &str> {
        let names = self.store.list_below(ROLLED_BACK).map(|(name, _)| name);
        names
            .filter(|name| self.was_rolled_back(name))
            .filter(|name| !readers(&self.rules, &self.assignments, name).is_empty())
    }
}
