//! Staged values: during a rollout, some machines get the new value of a secret while the others keep the old one.
//!
//! The new value is always in the vault's own store, as `staged/<name>`. A machine gets it while its row `rollout/<name>/<machine>`
//! contains that value's version, so these rows needn't be deleted afterwards.

use quartermaster_kit::time::WallClock;

use super::{
    ADMIN, AuditEntry, AuditOutcome, FoundValue, Operation, SecretError, SecretValue, StorageError, Vault,
};
use crate::wire::rollout::{RolloutPolicy, StagedSecret};
use crate::wire::vault::SecretName;

const STAGED: &str = "staged/";

fn staged_row(name: &str) -> String {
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
    /// The machines that share a secret, and the strictest rollout policy in their plans. `None` if there is no policy.
    pub(super) fn rollout_of(&self, name: &str) -> Option<(Vec<String>, RolloutPolicy)> {
        let Ok(SecretName::Own { module, name: secret, node: None }) = name.parse() else { return None };
        let (mut nodes, mut policies) = (Vec::new(), Vec::new());
        for node in self.assignments.nodes_of(&module) {
            if let Some(plan) = self.assignments.plan(node, &module)
                && plan.contents.secrets.iter().any(|entry| entry.name == secret)
                && !self.store.has(&format!("{name}/{node}"))
            {
                nodes.push(node.to_owned());
                policies.extend(&plan.contents.rollout);
            }
        }
        let policy = policies.into_iter().min_by_key(|policy| policy.max_parallel.of(nodes.len()))?;
        Some((nodes, policy.clone()))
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

    pub(super) fn stage(
        &mut self,
        name: &str,
        value: &SecretValue,
        now: WallClock,
    ) -> Result<u64, SecretError> {
        if self.store.has(&staged_row(name)) {
            return Err(SecretError::Staged(name.to_owned()));
        }
        let version = self.store_value(&staged_row(name), value, now)?;
        let record = AuditEntry::new(now, Operation::Stage, ADMIN, name, AuditOutcome::Stored);
        self.record(&AuditEntry { version, ..record }).map(|()| version)
    }

    /// Deletes the staged value, if there is one. `is_in_use` says that machines may have to replace it with another.
    pub(super) fn unstage(
        &mut self,
        by: &str,
        name: &str,
        is_in_use: bool,
        now: WallClock,
    ) -> Result<(), SecretError> {
        if !self.store.has(&staged_row(name)) {
            return Ok(());
        }
        let announcements = if is_in_use { self.announcements(name, now) } else { Vec::new() };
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

    /// Replaces a value with the staged one if the machine gets that. The version rises with each switch, in both directions.
    pub(super) fn overlay(&self, name: &str, node: &str, found: &mut FoundValue) -> Result<(), StorageError> {
        let (staged, machine) = (staged_row(name), machine_row(name, node));
        found.version = found.version.max(self.store.version_among(&[&staged, &machine]));
        if self.store.get(&machine)? == Some(marker(self.change_of(&staged), true))
            && !self.store.has(&format!("{name}/{node}"))
            && let Some(value) = self.store.get(&staged)?
        {
            found.value = value;
        }
        Ok(())
    }
}
