//! Staged values: during a rollout, some machines get the new value of a secret while the others keep the old
//! one.
//!
//! The new value is in the vault's own store, as `staged/<name>`. A machine gets it while its row
//! `rollout/<name>/<machine>` contains that value's version, so these rows needn't be deleted afterwards.
//! Values that were staged together, a *batch*, have its ID as version, which is in `staged-in/<name>`.
//!
//! Machines request a secret by its *shared* name, `own/MODULE/NAME`. A value for one machine or group is
//! stored under that name followed by `/MACHINE` or `/@GROUP`, and the most specific value wins.
//!
//! Every write or deletion of a row gets a rising number, which `change_of` returns; `version_among` is the
//! highest of several rows. An *announcement* tells machines to request a secret again.

use quartermaster_kit::time::WallClock;

use super::{
    ADMIN, AuditEntry, AuditOutcome, FoundValue, Operation, ReadAccess, SecretError, SecretValue,
    StorageError, Vault, may_get,
};
use crate::wire::accounts::Account;
use crate::wire::revision::{
    BatchId, SecretContext, group_of, is_for_other_machine, module_of, secret_names, split_target,
};
use crate::wire::rollout::StagedSecret;
use crate::wire::survey::DENIED;
use crate::wire::vault::SecretName;

const STAGED: &str = "staged/";
/// The row whose version is the time at which this vault took over from another. That one has numbered the
/// changes differently.
pub(super) const TAKEN_OVER: &str = "taken-over";

pub(super) fn staged_row(name: &str) -> String {
    format!("{STAGED}{name}")
}

fn batch_row(name: &str) -> String {
    format!("staged-in/{name}")
}

fn machine_row(name: &str, node: &str) -> String {
    format!("rollout/{name}/{node}")
}

/// The content of a machine's row.
fn marker(version: u64, is_applied: bool) -> SecretValue {
    SecretValue::new(format!("{version} {is_applied}").into_bytes())
}

/// A staged value as it concerns one machine.
struct StagedCandidate {
    secret: StagedSecret,
    /// The rollout has given the machine this value.
    is_switched: bool,
}

impl Vault {
    /// The names under which a module's secret may be stored for a machine, the most specific first.
    fn names_for(&self, shared: &str, node: &str) -> Vec<String> {
        let groups = self.assignments.groups(node, module_of(shared)).unwrap_or_default();
        secret_names(shared, node, groups)
    }

    /// Whether this value must be rolled out: it isn't for a single machine, and one that would get it has
    /// the module with a rollout policy.
    pub(super) fn has_policy(&self, name: &str) -> bool {
        let Ok(SecretName::Own { module, name: secret, node: target }) = name.parse() else { return false };
        let is_for_one_machine = target.is_some() && group_of(name).is_none();
        if is_for_one_machine {
            return false;
        }

        self.assignments.nodes_of(&module).any(|node| {
            let Some(plan) = self.assignments.plan(node, &module) else { return false };
            let uses_secret = plan.contents.secrets.iter().any(|entry| entry.name == secret);
            plan.contents.rollout.is_some() && uses_secret && self.would_get(node, &module, name)
        })
    }

    /// Whether a machine would get a value that is stored as `name`, because it has no more specific one.
    fn would_get(&self, node: &str, module: &str, name: &str) -> bool {
        // An operator's command may just have added groups to the machine's assignment, which the vault
        // hasn't received yet. So a machine whose groups are unknown counts as a member of every group.
        let may_be_member = group_of(name).is_some() && self.assignments.groups(node, module).is_none();

        let (shared, _) = split_target(name);
        let names = self.names_for(shared, node);
        let most_specific = names.iter().find(|row| *row == name || self.store.has(row));
        may_be_member || most_specific.is_some_and(|row| row == name)
    }

    pub(super) fn staged(&self) -> Result<Vec<StagedSecret>, StorageError> {
        self.staged_where(|_| true)
    }

    /// Lists the staged values with the wanted names. The rows of the others are not decrypted.
    pub(super) fn staged_where(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<StagedSecret>, StorageError> {
        let names = self.store.list_below(STAGED).map(|(name, _)| name).filter(|name| is_wanted(name));
        names
            .map(|name| Ok(StagedSecret { name: name.to_owned(), version: self.staged_version(name)? }))
            .collect()
    }

    /// The batch of a staged value, or else the number of its change.
    pub(super) fn staged_version(&self, name: &str) -> Result<u64, StorageError> {
        let change = self.change_of(&staged_row(name));

        Ok(match self.read_row::<(u64, BatchId)>(&batch_row(name))? {
            Some((noted, batch)) if noted == change => batch.0,
            _ => change,
        })
    }

    /// Records the batch of the value that is staged now. The record doesn't apply to one that is staged
    /// later.
    pub(super) fn note_staged_in(
        &mut self,
        name: &str,
        batch: BatchId,
        now: WallClock,
    ) -> Result<(), StorageError> {
        let change = self.change_of(&staged_row(name));
        self.write_row(&batch_row(name), &(change, batch), now)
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
        self.record(&AuditEntry { version, ..record })?;
        Ok(version)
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

    /// Gives a machine the staged value (`is_applied`) or the old one. Returns the number of that change, or
    /// 0 if the value is for another machine. Going back is final for this staged version, so that a delayed
    /// request to apply it can't undo a rollback.
    pub(super) fn switch(
        &mut self,
        secret: &StagedSecret,
        node: &str,
        is_applied: bool,
        now: WallClock,
    ) -> Result<u64, StorageError> {
        let (shared, _) = split_target(&secret.name);
        if is_for_other_machine(&secret.name, node) {
            return Ok(0);
        }

        let row = machine_row(&secret.name, node);
        let wanted = marker(secret.version, is_applied);
        let reverted = marker(secret.version, false);
        let current = self.store.get(&row)?;
        if current.is_some_and(|current| current == wanted || current == reverted) {
            return Ok(self.change_of(&row));
        }

        let announcements = self.announcements(&format!("{shared}/{node}"), now);
        self.store.put(&row, &wanted, now, &announcements)
    }

    /// The version of the last change that was announced to a machine for a secret, or [`DENIED`].
    pub(super) fn announced_version(&self, node: &str, name: &str) -> u64 {
        let account = Account::Provisioner { node: node.to_owned() };
        let Ok(name) = name.parse::<SecretName>() else { return DENIED };

        match may_get(&self.rules, &self.assignments, &account, &name) {
            Ok(ReadAccess { names, .. }) => self.version_for(&names, node),
            Err(_) => DENIED,
        }
    }

    /// The last change of what a machine gets from these names. Staging a value doesn't count, because no
    /// machine gets it before its switch. Deleting the staged value does, because the machine may have it.
    fn version_for(&self, names: &[String], node: &str) -> u64 {
        let mut rows = names.to_vec();
        rows.extend(names.iter().map(|name| machine_row(name, node)));
        rows.extend(names.iter().map(|name| staged_row(name)).filter(|row| !self.store.has(row)));
        self.store.version_among(&rows)
    }

    /// The version of an answer. Machines take a falling version for a restored backup, so it rises with each
    /// switch, in both directions. The values of all groups count, so that it doesn't fall when the machine
    /// leaves one.
    pub(super) fn answer_version(&self, shared: &str, node: &str) -> u64 {
        let mut names = secret_names(shared, node, &[]);
        for prefix in [format!("{shared}/@"), format!("{STAGED}{shared}/@")] {
            for row in self.store.rows_below(&prefix) {
                names.push(row.strip_prefix(STAGED).unwrap_or(row).to_owned());
            }
        }

        let rows: Vec<_> =
            names.into_iter().flat_map(|name| [staged_row(&name), machine_row(&name, node), name]).collect();
        self.store.version_among(&rows).max(self.change_of(TAKEN_OVER))
    }

    /// The staged values that would replace what a machine gets from these names, the most specific first.
    fn staged_for(&self, names: &[String], node: &str) -> Result<Vec<StagedCandidate>, StorageError> {
        let mut staged = Vec::new();

        for name in names {
            if self.store.has(&staged_row(name)) {
                let version = self.staged_version(name)?;
                let is_switched = self.store.get(&machine_row(name, node))? == Some(marker(version, true));
                let secret = StagedSecret { name: name.clone(), version };
                staged.push(StagedCandidate { secret, is_switched });
            }

            // A stored value hides all less specific ones.
            if self.store.has(name) {
                break;
            }
        }
        Ok(staged)
    }

    /// Replaces what was `found` under these names with the staged value, if the machine gets one.
    pub(super) fn overlay(
        &self,
        names: &[String],
        node: &str,
        found: &mut Option<FoundValue>,
    ) -> Result<(), StorageError> {
        let switched = self.staged_for(names, node)?.into_iter().find(|candidate| candidate.is_switched);
        if let Some(StagedCandidate { secret, .. }) = switched
            && let Some(value) = self.staged_value(&secret.name)?
        {
            // The caller raises the version to `answer_version`.
            *found = Some(FoundValue { value, version: 0 });
        }

        Ok(())
    }

    /// Says with which *revisions* of a module an answer may be used. A revision is one version of its files
    /// and values, and names a batch of secrets; machines wait until all parts fit. Returns `None` unless the
    /// machine's module lists this secret.
    pub(super) fn context(
        &self,
        name: &SecretName,
        node: &str,
    ) -> Result<Option<SecretContext>, StorageError> {
        let SecretName::Own { module, node: None, .. } = name else { return Ok(None) };
        let Some(plan) = self.assignments.plan(node, module) else { return Ok(None) };

        // The batches of the old and of the new revision. Outside of a rollout, they are the same.
        let active = self.batches(module)?.active;
        let names = self.names_for(&name.to_string(), node);
        let staged = self.staged_for(&names, node)?;

        let in_rollout = staged.iter().find(|candidate| candidate.secret.version == active.target.0);
        let batches = match in_rollout {
            // The rollout changes this secret, but the machine has the old value.
            Some(candidate) if !candidate.is_switched => vec![active.before],
            // No rollout changes this secret, so the value belongs to both revisions.
            None if !active.is_finishing => vec![active.before, active.target],
            // The machine has the new value, or the rollout is finishing and may have stored it for all.
            _ => vec![active.target],
        };

        let versions = plan.contents.secrets.iter().map(|secret| {
            let names = self.names_for(&format!("own/{module}/{}", secret.name), node);
            (secret.name.clone(), self.version_for(&names, node))
        });
        let groups = self.assignments.groups(node, module).map(<[String]>::to_vec);
        Ok(Some(SecretContext { batches, groups, versions: versions.collect() }))
    }
}
