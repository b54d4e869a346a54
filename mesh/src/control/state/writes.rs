//! Decides which entries of one machine and module must be written. It needs no broker.
//!
//! A machine has an entry for the module's plan, one for each config value, and a manifest that lists them,
//! so that it can tell when a revision is complete. Each entry carries a *mark*, which changes when the
//! broker has lost data. An entry with another mark is *stale*, and is written again.
//!
//! The target of a rollout that a later one has replaced is no longer stored, except in the entries of the
//! machines that got it. They keep it until their turn in the new rollout.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::revision::{MANIFEST, Manifest};
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::transition::{ChangeCause, Transition};

use super::deliver::Entries;
use super::{EntryScope, Inputs, ModuleRevisions, ModuleSetting, PLAN, RevisionRole};
use crate::broker::entries::{BucketEntry, EntryWrite};
use crate::error::MeshError;

pub(super) struct PendingWrite {
    pub setting: String,
    pub entry: EntryWrite,
    /// The revision of the entry that it replaces.
    pub last: u64,
}

impl PendingWrite {
    pub(super) const ROUNDS: usize = 3;

    /// In which of the successive rounds this is written. An entry without a value is a deletion.
    ///
    /// A new manifest goes first, so that the machine waits for the rest. For clients that don't know
    /// manifests, values come before a new plan and after the removal of one.
    pub(super) fn round(&self) -> usize {
        match (self.setting.as_str(), self.entry.value.is_some()) {
            (MANIFEST, true) | (PLAN, false) => 0,
            (MANIFEST, false) | (PLAN, true) => 2,
            _ => 1,
        }
    }
}

pub(super) struct MachineEntries<'a> {
    pub node: &'a str,
    pub module: &'a str,
    pub revisions: &'a ModuleRevisions,
    /// See [`Manifest::changes`].
    pub changes: &'a [u64],
    /// The module's entries on the broker.
    pub found: &'a Entries,
    /// The settings to check.
    pub scope: &'a EntryScope,
    /// `None` while the machine keeps a replaced target.
    pub role: Option<RevisionRole>,
    /// Staged secrets are rolled back, which the revisions don't show.
    pub rolls_back_secrets: bool,
    /// See [`EntryWrite::mark`].
    pub mark: Option<u64>,
    /// The operator's public key, which verifies the serial numbers of stored plans.
    pub pin: PublicNkey,
}

impl MachineEntries<'_> {
    /// The writes that give the machine a complete revision, also if an interrupted command has begun it.
    pub(super) fn writes(&self) -> Result<Vec<PendingWrite>, MeshError> {
        // Names that are no longer declared are included, so that their entries are deleted.
        let mut names = self.revisions.settings_of(self.node);
        names.extend(self.settings_in_scope().into_iter().flatten().map(String::as_str));
        names.extend(self.entries_from_state().map(|(name, _)| name));

        let mut writes = Vec::new();
        for name in names.into_iter().filter(|name| *name != MANIFEST) {
            writes.extend(self.write_for_setting(name)?);
        }

        let manifest = match self.role {
            Some(role) => self.revisions.manifest(role, self.node, self.rolls_back_secrets),
            None => self.carried_manifest(&writes),
        };
        let is_renewed = manifest.is_some() && (self.scope.is_forced || self.is_stale(MANIFEST));
        if is_renewed || !self.has_manifest(manifest.as_ref()) {
            let manifest = manifest.map(|manifest| Manifest { changes: self.changes.to_vec(), ..manifest });
            let text = manifest.map(|manifest| String::from_utf8_lossy(&encode(&manifest)).into_owned());
            writes.push(self.pending(MANIFEST, text)?);
        }
        Ok(writes)
    }

    /// The stored manifest without its changes.
    fn stored_manifest(&self) -> Option<Manifest> {
        let stored: Manifest = decode(self.row(MANIFEST)?.value.as_deref()?).ok()?;
        Some(Manifest { changes: Vec::new(), ..stored })
    }

    fn has_manifest(&self, wanted: Option<&Manifest>) -> bool {
        match wanted {
            Some(wanted) => self.stored_manifest().as_ref() == Some(wanted),
            None => self.has(MANIFEST, None),
        }
    }

    fn settings_in_scope(&self) -> Option<&BTreeSet<String>> {
        self.scope.only.as_ref()?.get(self.node)
    }

    /// Entries that others have written into the bucket have no mark, and stay.
    fn entries_from_state(&self) -> impl Iterator<Item = (&str, &BucketEntry)> {
        self.found
            .range((self.node.to_owned(), String::new())..)
            .take_while(|((node, _), _)| node == self.node)
            .filter(|((_, name), row)| row.mark.is_some() && name != MANIFEST)
            .map(|((_, name), row)| (name.as_str(), row))
    }

    fn row(&self, name: &str) -> Option<&BucketEntry> {
        self.found.get(&(self.node.to_owned(), name.to_owned()))
    }

    fn has(&self, name: &str, value: Option<&str>) -> bool {
        self.row(name).and_then(|row| row.value.as_deref()) == value.map(str::as_bytes)
    }

    /// Whether the entry was written before the broker lost data.
    fn is_stale(&self, name: &str) -> bool {
        self.row(name).is_some_and(|row| row.mark != self.mark)
    }

    /// Whether the operator has passed `--restore` or `--keep-files` for this assignment.
    fn has_removal_choice(&self, role: RevisionRole) -> bool {
        // After a rollback, machines keep the role `Rollback` until the next rollout.
        let header = self.revisions.transition(role, self.node).filter(|_| role != RevisionRole::Before);
        let cause = header.and_then(Transition::read).map(|transition| transition.cause);
        matches!(cause, Some(ChangeCause::Restore | ChangeCause::Keep))
    }

    /// Whether the assignment or its removal was signed again since it was written.
    fn has_older_signature(&self, role: RevisionRole) -> bool {
        let stored = self.row(PLAN).and_then(|row| row.serial(&self.pin).ok());
        let signed = self.revisions.signature(role, self.node);
        stored.zip(signed).is_some_and(|(stored, (_, serial))| stored < serial)
    }

    fn pending(&self, name: &str, value: Option<String>) -> Result<PendingWrite, MeshError> {
        let setting = ModuleSetting::new(self.module, name);
        let entry = EntryWrite::new(setting.bucket(), &setting.key(self.node)?, value, None);

        Ok(PendingWrite {
            setting: name.to_owned(),
            entry: EntryWrite { mark: self.mark, ..entry },
            last: self.row(name).map_or(0, |row| row.revision),
        })
    }

    /// The write of the plan or of a value, if one is needed.
    fn write_for_setting(&self, name: &str) -> Result<Option<PendingWrite>, MeshError> {
        let role = match self.role {
            Some(role) => role,
            // A machine keeps a replaced target, except for what was changed at once or what the broker has
            // lost.
            None if self.is_stale(name) || self.revisions.was_changed_at_once(self.node, name) => {
                RevisionRole::Before
            }
            None => return Ok(None),
        };
        let value = self.revisions.entry(role, self.node, name);

        // A machine that waits for its turn to get the module needs no removal until then.
        let awaits_module = role == RevisionRole::Before && self.revisions.is_newly_assigned(self.node);
        if name == PLAN && awaits_module && self.has(PLAN, None) {
            return Ok(None);
        }

        // A removal must be signed even if the broker has lost the assignment.
        let is_missing = name == PLAN && self.row(name).is_none();
        let is_forced =
            self.scope.is_forced && self.settings_in_scope().is_none_or(|names| names.contains(name));
        let is_renewed = self.is_stale(name) && (value.is_some() || name == PLAN);
        let is_repeated = name == PLAN
            && (value.is_none() || self.has_removal_choice(role))
            && self.has_older_signature(role);
        if self.has(name, value.as_deref()) && !is_missing && !is_forced && !is_renewed && !is_repeated {
            return Ok(None);
        }

        let mut write = self.pending(name, value)?;
        if name == PLAN {
            let Some((signature, serial)) = self.revisions.signature(role, self.node) else {
                return Ok(None);
            };

            // Machines refuse a lower serial number, so a newer assignment must stay.
            let stored_serial = self.row(name).and_then(|row| row.serial(&self.pin).ok());
            if stored_serial.is_some_and(|stored| stored > serial) {
                return Ok(None);
            }

            write.entry.signature = Some(signature.to_owned());
            write.entry.transition = self.revisions.transition(role, self.node).map(str::to_owned);
        }
        Ok(Some(write))
    }

    /// The state no longer has a replaced target, so its stored manifest gets the same changes as its
    /// entries.
    fn carried_manifest(&self, writes: &[PendingWrite]) -> Option<Manifest> {
        let stored = self.stored_manifest()?;
        let mut inputs: Inputs = stored.values;
        inputs.insert(PLAN.to_owned(), stored.plan);

        for PendingWrite { setting, entry, .. } in writes {
            match &entry.value {
                Some(value) => inputs.insert(setting.clone(), ShortDigest::of(value)),
                None => inputs.remove(setting),
            };
        }

        // The batch identifies the secrets that go with a revision. The machine keeps its own only while the
        // rollout changes the batch, and its entries were not reset to the old revision.
        let before = self.revisions.revision(RevisionRole::Before).batch;
        let keeps_batch = before != self.revisions.target.batch && !self.is_stale(MANIFEST);
        let batch = if keeps_batch { stored.batch } else { before };
        let plan = inputs.remove(PLAN)?;
        Some(Manifest { plan, values: inputs, batch, is_rollback: stored.is_rollback, changes: Vec::new() })
    }
}

impl ModuleRevisions {
    /// Returns `None` if the machine doesn't have the module.
    fn manifest(&self, role: RevisionRole, node: &str, rolls_back_secrets: bool) -> Option<Manifest> {
        let plan = ShortDigest::of(self.entry(role, node, PLAN)?);
        let revision = self.revision(role);

        let inputs = revision.machines.get(node)?;
        // `is_rollback` lets the machine restore earlier files against the objection of a `validate` command,
        // so it is only set if the rollback may change something for it.
        let differs = self.target.machines.get(node) != Some(inputs) || self.target.batch != revision.batch;
        let is_rollback = role == RevisionRole::Rollback && (differs || rolls_back_secrets);

        let mut values = Inputs::clone(inputs);
        values.remove(PLAN);
        Some(Manifest { plan, values, batch: revision.batch, is_rollback, changes: Vec::new() })
    }

    /// Whether a machine's setting was changed without waiting for its turn, and is the same in both
    /// revisions.
    fn was_changed_at_once(&self, node: &str, setting: &str) -> bool {
        let input = |role| self.revision(role).machines.get(node)?.get(setting);
        let is_noted = self.at_once.get(node).is_some_and(|names| names.contains(setting));

        is_noted && input(RevisionRole::Before) == input(RevisionRole::Target)
    }
}
