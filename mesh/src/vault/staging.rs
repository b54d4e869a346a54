//! Staged values: during a rollout, some machines get the new value of a secret while the others keep the old
//! one.
//!
//! The row `changes/<module>` has the module's record, and `staged/<name>` each value that it lists as
//! staged. They change in one transaction. A machine gets such a value while its row
//! `rollout/<name>/<machine>` contains that value's version, so these rows needn't be deleted afterwards.
//!
//! Machines request a secret by its *shared* name, `own/MODULE/NAME`. A value for one machine or group is
//! stored under that name followed by `/MACHINE` or `/@GROUP`, and the most specific value wins.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::revision::{
    SecretContext, group_of, is_for_other_machine, module_of, secret_names, split_target,
};
use quartermaster_mesh_proto::rollout::StagedSecret;
use quartermaster_mesh_proto::status_poll::DENIED;
use quartermaster_mesh_proto::vault::SecretName;

use super::record::ModuleChanges;
use super::{
    ADMIN, AuditEntry, AuditOutcome, Operation, ReadAccess, SecretError, SecretValue, StorageError, Vault,
    may_get,
};

const RECORDS: &str = "changes/";
pub(super) const STAGED: &str = "staged/";
/// The row whose version is the time at which this vault took over from another. That one has numbered the
/// changes differently.
pub(super) const TAKEN_OVER: &str = "taken-over";

pub(super) fn staged_row(name: &str) -> String {
    format!("{STAGED}{name}")
}

pub(super) fn record_row(module: &str) -> String {
    format!("{RECORDS}{module}")
}

fn machine_row(name: &str, node: &str) -> String {
    format!("rollout/{name}/{node}")
}

/// The content of a machine's row.
fn marker(version: u64, is_applied: bool) -> SecretValue {
    SecretValue::new(format!("{version} {is_applied}").into_bytes())
}

/// What a machine gets for a request.
pub(super) enum SecretSource {
    /// The first of these names that has a value.
    Stored(Vec<String>),
    Staged(SecretValue),
    /// Nothing, because the store or the declaration is from a backup.
    Lost,
}

/// The values that become staged, by name.
pub(super) type StagedValues = BTreeMap<String, SecretValue>;

impl Vault {
    pub(super) fn module_record(&mut self, module: &str) -> Result<Arc<ModuleChanges>, StorageError> {
        if let Some(record) = self.records.get(module) {
            return Ok(Arc::clone(record));
        }

        // Only stored records are kept, because a machine can ask for any module.
        let Some(record) = self.store.get_json(&record_row(module))? else { return Ok(Arc::default()) };
        let record = Arc::new(record);
        self.records.insert(module.to_owned(), Arc::clone(&record));
        Ok(record)
    }

    /// The records of all modules that have one.
    pub(super) fn all_module_records(
        &mut self,
    ) -> Result<BTreeMap<String, Arc<ModuleChanges>>, StorageError> {
        let modules: Vec<_> = self.store.list_below(RECORDS).map(|(module, _)| module.to_owned()).collect();

        let mut records = BTreeMap::new();
        for module in modules {
            let record = self.module_record(&module)?;
            records.insert(module, record);
        }
        Ok(records)
    }

    /// Stores a module's record together with the values that it newly stages, and deletes those that it no
    /// longer has. `by` is the account for the audit log.
    pub(super) fn save_module_record(
        &mut self,
        module: &str,
        record: Arc<ModuleChanges>,
        mut values: StagedValues,
        by: &str,
        now: WallClock,
    ) -> Result<(), SecretError> {
        let before = self.module_record(module)?;
        if before == record {
            return Ok(());
        }

        let version = self.store.next_change(now);
        let mut rows = vec![(record_row(module), Some(SecretValue::new(encode(&*record))))];
        let mut announcements = Vec::new();
        let mut entries = Vec::new();

        let version_in = |record: &ModuleChanges, name| record.staged.get(name).map(|staged| staged.version);
        for name in
            record.staged.keys().filter(|name| version_in(&before, *name) != version_in(&record, *name))
        {
            // A deletion has an empty row, of which only the number counts.
            let value = values.remove(name).unwrap_or_else(|| SecretValue::new(Vec::new()));
            rows.push((staged_row(name), Some(value)));
            announcements.extend(self.announcements(&staged_row(name), now));
            announcements.extend(self.mark(&staged_row(name), version, true));

            let entry = AuditEntry::new(now, Operation::Stage, ADMIN, name, AuditOutcome::Stored);
            entries.push(AuditEntry { version, ..entry });
        }

        // All readers are told, because some may still have the value.
        for name in before.staged.keys().filter(|name| !record.staged.contains_key(*name)) {
            rows.push((staged_row(name), None));
            announcements.extend(self.announcements(name, now));
            announcements.extend(self.mark(&staged_row(name), version, false));
            entries.push(AuditEntry::new(now, Operation::Stage, by, name, AuditOutcome::Deleted));
        }

        // Machines that have such a secret in memory must ask for it again.
        let withheld = record.withheld.keys().filter(|name| !before.withheld.contains_key(*name));
        let released = before.withheld.keys().filter(|name| !record.withheld.contains_key(*name));
        let fitting_again = released.filter(|_| before.history != record.history);
        for name in withheld.chain(fitting_again) {
            announcements.extend(self.reminders(name, now));
        }

        self.store.change_all(&rows, now, &announcements)?;
        self.records.insert(module.to_owned(), record);
        entries.iter().try_for_each(|entry| self.record(entry))
    }

    /// The names under which a module's secret may be stored for a machine, the most specific first.
    fn names_for(&self, shared: &str, node: &str) -> Vec<String> {
        let groups = self.assignments.groups(node, module_of(shared)).unwrap_or_default();
        secret_names(shared, node, groups)
    }

    /// Whether a new value for this name must be rolled out, because it would reach a machine with a policy.
    pub(super) fn new_value_needs_rollout(&self, name: &str) -> bool {
        self.machines_with_policy(name).any(|node| self.would_get(node, name))
    }

    /// Only machines that have joined can be waiting for a first value.
    pub(super) fn first_value_needs_rollout(&self, name: &str) -> bool {
        self.machines_with_policy(name).any(|node| self.has_joined(node) && self.would_get(node, name))
    }

    /// Whether deleting this value must be rolled out, because a machine with a policy would get another.
    /// One that is left without a value keeps its files.
    pub(super) fn deleting_needs_rollout(&self, name: &str) -> bool {
        let (shared, _) = split_target(name);

        self.machines_with_policy(name).any(|node| {
            let mut stored = self.names_for(shared, node);
            stored.retain(|row| self.store.has(row));
            matches!(stored.as_slice(), [first, _, ..] if first == name)
        })
    }

    /// The machines whose plan has this secret and a rollout policy. A secret for a single machine has none,
    /// because no rollout can be smaller than that.
    fn machines_with_policy<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let (shared, target) = split_target(name);
        let is_for_one_machine = target.is_some() && group_of(name).is_none();
        let (_, secret) = shared.rsplit_once('/').unwrap_or_default();
        let module = module_of(name);

        self.assignments.nodes_of(module).filter(move |node| {
            let Some(plan) = self.assignments.plan(node, module) else {
                // A plan that can't be read may have both the secret and a policy.
                return !is_for_one_machine && self.assignments.has_unreadable_plan(node, module);
            };
            let uses_secret = plan.contents.secrets.iter().any(|entry| entry.name == secret);
            !is_for_one_machine && plan.contents.rollout_policy().is_some() && uses_secret
        })
    }

    /// Whether a machine would get a value that is stored as `name`, because it has no more specific one.
    fn would_get(&self, node: &str, name: &str) -> bool {
        // An operator's command may just have added groups to the machine's assignment, which the vault
        // hasn't received yet. So a machine whose groups are unknown counts as a member of every group.
        let may_be_member =
            group_of(name).is_some() && self.assignments.groups(node, module_of(name)).is_none();

        let (shared, _) = split_target(name);
        let names = self.names_for(shared, node);
        let most_specific = names.iter().find(|row| *row == name || self.store.has(row));
        may_be_member || most_specific.is_some_and(|row| row == name)
    }

    pub(super) fn staged_value(&self, name: &str) -> Result<Option<SecretValue>, StorageError> {
        self.store.get(&staged_row(name))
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
            return Ok(self.last_change_of(&row));
        }

        let announcements = self.announcements(&format!("{shared}/{node}"), now);
        self.store.put(&row, &wanted, now, &announcements)
    }

    /// The version of the last change that was announced to a machine for a secret, or [`DENIED`].
    pub(super) fn announced_version(&self, node: &str, name: &str) -> u64 {
        let account = Account::Client { node: node.to_owned() };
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
        self.store.highest_version_of(&rows)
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
        self.store.highest_version_of(&rows).max(self.last_change_of(TAKEN_OVER))
    }

    /// Those of these names that decide what a machine gets: up to the first that has a value.
    pub(super) fn deciding_names<'a>(&self, names: &'a [String]) -> &'a [String] {
        let first_stored = names.iter().position(|name| self.store.has(name));
        first_stored.and_then(|last| names.get(..=last)).unwrap_or(names)
    }

    /// See [`SecretContext::source_version`].
    pub(super) fn source_version(&self, names: &[String], node: &str) -> Option<u64> {
        let names = self.deciding_names(names).iter();
        let rows: Vec<_> = names.flat_map(|name| [name.clone(), machine_row(name, node)]).collect();
        self.stores_values_locally().then(|| self.store.highest_version_of(&rows))
    }

    fn is_switched(&self, name: &str, version: u64, node: &str) -> Result<bool, StorageError> {
        Ok(self.store.get(&machine_row(name, node))? == Some(marker(version, true)))
    }

    /// See [`SecretContext::is_rolled_back`]. A rollout that succeeds stores its value after the last switch.
    fn is_rolled_back(
        &self,
        record: &ModuleChanges,
        names: &[String],
        node: &str,
    ) -> Result<bool, StorageError> {
        let names = self.deciding_names(names);
        for name in names {
            if let Some(staged) = record.usable_staged(name)
                && self.is_switched(name, staged.version, node)?
            {
                return Ok(false);
            }
        }

        let switches: Vec<_> = names.iter().map(|name| machine_row(name, node)).collect();
        Ok(self.store.highest_version_of(&switches) > self.store.highest_version_of(names))
    }

    /// Decides what a machine gets from these names, of which the most specific comes first.
    pub(super) fn source(
        &self,
        record: &ModuleChanges,
        names: &[String],
        node: &str,
    ) -> Result<SecretSource, StorageError> {
        let mut remaining = names.to_vec();

        for name in names {
            match record.usable_staged(name) {
                Some(staged) if self.is_switched(name, staged.version, node)? => {
                    if !staged.is_deletion
                        && let Some(value) = self.staged_value(name)?
                    {
                        return Ok(SecretSource::Staged(value));
                    }
                    remaining.retain(|other| other != name);
                }
                _ if self.is_lost(name) => return Ok(SecretSource::Lost),
                // A stored value hides all less specific ones.
                _ if self.store.has(name) => break,
                _ => {}
            }
        }
        Ok(SecretSource::Stored(remaining))
    }

    /// Whether a machine has switched to the active batch, if that has a value for one of these names.
    fn has_switched_to_batch(
        &self,
        record: &ModuleChanges,
        names: &[String],
        node: &str,
    ) -> Result<Option<bool>, StorageError> {
        let version = record.active.target.0;

        for name in names {
            if record.staged.get(name).is_some_and(|staged| staged.version == version) {
                return self.is_switched(name, version, node).map(Some);
            }
            if self.store.has(name) {
                break;
            }
        }
        Ok(None)
    }

    /// Says with which revisions of a module an answer may be used. Machines wait until all parts fit.
    /// Returns `None` unless the machine's module lists this secret.
    pub(super) fn context(
        &self,
        record: &ModuleChanges,
        name: &SecretName,
        node: &str,
    ) -> Result<Option<SecretContext>, StorageError> {
        let SecretName::Own { module, node: None, .. } = name else { return Ok(None) };
        let Some(plan) = self.assignments.plan(node, module) else { return Ok(None) };

        // The batches of the old and of the new revision. Outside of a rollout, they are the same.
        let active = record.active;
        let names = self.names_for(&name.to_string(), node);

        let batches = match self.has_switched_to_batch(record, &names, node)? {
            // The rollout changes this secret, but the machine has the old value.
            Some(false) => vec![active.before],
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
        let source_version = self.source_version(&names, node);
        Ok(Some(SecretContext {
            batches,
            groups,
            versions: versions.collect(),
            source_version,
            is_lost: false,
            is_rolled_back: self.is_rolled_back(record, &names, node)?,
        }))
    }
}
