//! Staged values: during a rollout, some machines get the new value of a secret while the others keep the old one.
//!
//! The new value is in the vault's own store, as `staged/<name>`. A machine gets it while its row `rollout/<name>/<machine>`
//! contains that value's version, so these rows needn't be deleted afterwards.

use quartermaster_kit::time::WallClock;

use super::{
    ADMIN, AuditEntry, AuditOutcome, FoundValue, Operation, ReadAccess, SecretError, SecretValue,
    StorageError, Vault, may_get,
};
use crate::wire::accounts::Account;
use crate::wire::rollout::StagedSecret;
use crate::wire::vault::SecretName;

pub(super) const STAGED: &str = "staged/";
/// The row whose version is the time at which this vault took over from another. That one has numbered the changes differently.
pub(super) const TAKEN_OVER: &str = "taken-over";

pub(super) fn staged_row(name: &str) -> String {
    format!("{STAGED}{name}")
}

fn machine_row(name: &str, node: &str) -> String {
    format!("rollout/{name}/{node}")
}

/// The content of a machine's row.
fn marker(version: u64, is_applied: bool) -> SecretValue {
    SecretValue::new(format!("{version} {is_applied}").into_bytes())
}

impl Vault {
    /// Whether a machine with a rollout policy shares this secret.
    pub(super) fn has_policy(&self, name: &str) -> bool {
        let Ok(SecretName::Own { module, name: secret, node: None }) = name.parse() else { return false };
        self.assignments.nodes_of(&module).any(|node| {
            let contents = self.assignments.plan(node, &module).map(|plan| &plan.contents);
            contents.is_some_and(|plan| {
                plan.rollout.is_some() && plan.secrets.iter().any(|entry| entry.name == secret)
            }) && !self.store.has(&format!("{name}/{node}"))
        })
    }

    pub(super) fn staged(&self) -> Vec<StagedSecret> {
        self.store
            .list_below(STAGED)
            .map(|(name, version)| StagedSecret { name: name.to_owned(), version })
            .collect()
    }

    pub(super) fn staged_value(&self, name: &str) -> Result<Option<SecretValue>, StorageError> {
        self.store.get(&staged_row(name))
    }

    /// Stages a value, in place of one that was staged before.
    pub(super) fn stage(
        &mut self,
        name: &str,
        value: &SecretValue,
        now: WallClock,
    ) -> Result<u64, SecretError> {
        let version = self.store_value(&staged_row(name), value, now)?;
        let record = AuditEntry::new(now, Operation::Stage, ADMIN, name, AuditOutcome::Stored);
        self.record(&AuditEntry { version, ..record }).map(|()| version)
    }

    /// Deletes the staged value, if there is one. All readers are told, because some may still have it.
    pub(super) fn unstage(&mut self, by: &str, name: &str, now: WallClock) -> Result<(), SecretError> {
        if !self.store.has(&staged_row(name)) {
            return Ok(());
        }
        let announcements = self.announcements(name, now);
        self.store.delete(&staged_row(name), now, &announcements)?;
        self.record(&AuditEntry::new(now, Operation::Stage, by, name, AuditOutcome::Deleted))
    }

    /// Gives a machine the staged value or the old one, and returns the version. Going back is final, because requests may be late.
    pub(super) fn switch(
        &mut self,
        secret: &StagedSecret,
        node: &str,
        is_applied: bool,
        now: WallClock,
    ) -> Result<u64, StorageError> {
        let (row, wanted) = (machine_row(&secret.name, node), marker(secret.version, is_applied));
        let current = self.store.get(&row)?;
        if current.is_some_and(|found| found == wanted || found == marker(secret.version, false)) {
            return Ok(self.change_of(&row));
        }
        let announcements = self.announcements(&format!("{}/{node}", secret.name), now);
        self.store.put(&row, &wanted, now, &announcements)
    }

    /// The version of the last change that was announced to a machine for a secret. It is 0 if the machine may not have it.
    pub(super) fn announced_version(&self, node: &str, name: &str) -> u64 {
        let account = Account::Provisioner { node: node.to_owned() };
        let access =
            name.parse().ok().and_then(|name| may_get(&self.rules, &self.assignments, &account, &name).ok());
        let Some(ReadAccess { names: mut rows, .. }) = access else { return 0 };
        rows.push(machine_row(name, node));
        rows.extend(Some(staged_row(name)).filter(|row| !self.store.has(row)));
        self.store.version_among(&rows)
    }

    /// Replaces a value with the staged one if the machine gets that. The version rises with each switch, in both directions.
    pub(super) fn overlay(&self, name: &str, node: &str, found: &mut FoundValue) -> Result<(), StorageError> {
        let (staged, machine) = (staged_row(name), machine_row(name, node));
        found.version = found.version.max(self.store.version_among(&[&staged, &machine, TAKEN_OVER]));
        if self.store.get(&machine)? == Some(marker(self.change_of(&staged), true))
            && !self.store.has(&format!("{name}/{node}"))
            && let Some(value) = self.store.get(&staged)?
        {
            found.value = value;
        }
        Ok(())
    }
}
