//! The record of all changes of a module's secrets that are under way, and its transitions.
//!
//! A new value is *prepared* until the declaration names its batch, *being written* while the store takes it,
//! and *staged* while a rollout hands it out. It may skip the first and the last of these. The record keeps the
//! last 16 prepared batches.
//!
//! - [`ModuleChanges::next`] is the only way to another record. It does no I/O.
//! - While `writing` is set, the store may have some of the values only, so no machine gets any.
//! - Values become staged, and batches active, in the one step [`ChangeEvent::Written`].

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::restore::ModuleHistory;
use quartermaster_mesh_proto::revision::{ActiveBatches, MAX_BATCHES, ModuleBatches, SecretBatchId};
use serde::{Deserialize, Serialize};

use super::SecretValue;
use super::withheld::{Withheld, WithheldSecrets};

/// How long `serve` leaves a held value to the operator's command, in seconds. The command may have been killed.
const HOLD_SECONDS: u64 = 30;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ModuleChanges {
    /// The batches whose values machines get now.
    pub active: ActiveBatches,
    /// The batches that were activated, the latest first.
    pub applied: Vec<SecretBatchId>,
    /// The oldest first. One that is never declared stays until newer ones displace it.
    pub prepared: Vec<(SecretBatchId, Vec<NewValue>)>,
    pub writing: Option<WriteIntent>,
    /// By name. The values are in rows of their own, because a rollout can have thousands.
    pub staged: BTreeMap<String, StagedChange>,
    /// What the declaration has last said about the module.
    #[serde(default)]
    pub history: ModuleHistory,
    /// The secrets that no machine gets, because of a restore.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub withheld: BTreeMap<String, Withheld>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NewValue {
    pub name: String,
    /// `None` deletes the name.
    pub value: Option<SecretValue>,
    /// Set if it is staged. Each machine switches to all values of this batch at once.
    pub staged_in: Option<SecretBatchId>,
}

/// What a store had before a change, by name.
pub(super) type PreviousValues = Vec<(String, Option<SecretValue>)>;

/// New values that machines must get all together or not at all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WriteIntent {
    pub values: Vec<NewValue>,
    /// The active batches afterwards, and the prepared ones that the values come from.
    pub activation: Option<(ActiveBatches, Vec<SecretBatchId>)>,
    /// The sender starts the rollout of the staged values, together with a change of its own.
    pub is_held: bool,
    /// The vault has generated the values.
    pub is_generated: bool,
    /// What to restore if the store refuses a value halfway.
    pub previous: PreviousValues,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StagedChange {
    /// Changes with the same version are switched together.
    pub version: u64,
    pub is_deletion: bool,
    pub standing: StagedState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum StagedState {
    /// It waits for the command that has set it, since this time in Unix seconds.
    Held(i64),
    /// Any `serve` may roll it out.
    Released,
    /// It is being rolled back, so setting the same value again is a change.
    Abandoned,
}

#[derive(Debug)]
pub(super) enum ChangeEvent {
    Prepare(SecretBatchId, Vec<NewValue>),
    /// The values are to be written. No prepared value of the `named` secrets may overwrite them later.
    Begin {
        intent: WriteIntent,
        named: BTreeSet<String>,
    },
    /// The prepared batches that are `declared` are to be written, in this order.
    Activate {
        expected: ModuleBatches,
        active: ActiveBatches,
        declared: Vec<SecretBatchId>,
    },
    /// This is what the store has before the write.
    Observed(PreviousValues),
    /// The store has all values of the intent.
    Written,
    /// The store has none of them, and never will.
    Cancelled,
    /// These staged changes no longer wait for a command.
    Release(BTreeSet<String>),
    Abandon(BTreeSet<String>),
    Discard(BTreeSet<String>),
    /// These secrets have changed in a way that the record doesn't know, so all that it has of them is old.
    Outdated(BTreeSet<String>),
    /// The store lacks the last values of these secrets.
    Lost(BTreeSet<String>),
    /// The declaration has this history, which these secrets don't fit.
    Declared(ModuleHistory, WithheldSecrets),
}

/// It has at most 53 bits, so that any JSON reader can represent it as the version of a staged value.
pub(crate) fn new_batch_id() -> SecretBatchId {
    SecretBatchId(rand::random_range(1..1 << 53))
}

impl StagedChange {
    pub(super) const fn is_held(&self, now: WallClock) -> bool {
        matches!(self.standing, StagedState::Held(since) if since.abs_diff(now.seconds()) < HOLD_SECONDS)
    }
}

impl WriteIntent {
    /// Whether it can't be left half done, and so needn't be stored first.
    pub(crate) const fn is_single_step(&self) -> bool {
        match self.values.len() {
            0 => true,
            1 => self.activation.is_none(),
            _ => false,
        }
    }
}

impl ModuleChanges {
    /// The part that `serve` compares with the declaration.
    pub(crate) fn batches(&self) -> ModuleBatches {
        let prepared = self.prepared.iter().map(|(id, _)| *id).collect();
        ModuleBatches { active: self.active, prepared, applied: self.applied.clone() }
    }

    /// The withheld secrets that belong to a lost revision, unless their replacement is being rolled out.
    pub(crate) fn newer_secrets(&self) -> impl Iterator<Item = &String> {
        let newer = self.withheld.iter().filter(|(_, why)| why.change.is_some() || why.history.is_some());
        newer.map(|(name, _)| name).filter(|name| self.usable_staged(name).is_none())
    }

    /// The staged change of a secret, unless a restore has left it behind.
    pub(crate) fn usable_staged(&self, name: &str) -> Option<&StagedChange> {
        let left_behind = self.withheld.get(name).and_then(|withheld| withheld.staged);
        self.staged.get(name).filter(|staged| Some(staged.version) != left_behind)
    }

    #[must_use]
    pub(super) fn next(mut self, event: ChangeEvent, now: WallClock) -> Self {
        match event {
            ChangeEvent::Prepare(batch, values) => {
                self.prepared.push((batch, values));
                let excess = self.prepared.len().saturating_sub(MAX_BATCHES);
                self.prepared.drain(..excess);
            }
            ChangeEvent::Begin { intent, named } => {
                self.drop_prepared(&named);
                self.writing = Some(intent);
            }
            // A sender that expects another state may have an outdated declaration.
            ChangeEvent::Activate { expected, .. } if expected != self.batches() => {}
            ChangeEvent::Activate { active, declared, .. } => {
                self.writing = Some(self.activation(active, declared));
            }
            ChangeEvent::Observed(previous) => {
                if let Some(intent) = &mut self.writing {
                    intent.previous = previous;
                }
            }
            ChangeEvent::Written => self.complete(now),
            ChangeEvent::Cancelled => self.writing = None,
            ChangeEvent::Release(names) => {
                let held = self
                    .staged_among(&names)
                    .filter(|staged| matches!(staged.standing, StagedState::Held(_)));
                held.for_each(|staged| staged.standing = StagedState::Released);
            }
            ChangeEvent::Abandon(names) => {
                self.staged_among(&names).for_each(|staged| staged.standing = StagedState::Abandoned);
            }
            ChangeEvent::Discard(names) => self.staged.retain(|name, _| !names.contains(name)),
            ChangeEvent::Outdated(names) => {
                self.drop_prepared(&names);
                self.staged.retain(|name, _| !names.contains(name));
                if let Some(intent) = &mut self.writing {
                    intent.values.retain(|new| !names.contains(&new.name));
                }
            }
            ChangeEvent::Lost(names) => {
                for name in names {
                    self.withheld.entry(name).or_default();
                }
            }
            ChangeEvent::Declared(history, secrets_to_withhold) => {
                self.withheld.retain(|_, withheld| !withheld.fits(&history));
                for (name, withheld) in secrets_to_withhold {
                    self.withheld.entry(name).or_insert(withheld);
                }
                self.history = history;
            }
        }
        self
    }

    fn staged_among<'a>(
        &'a mut self,
        names: &'a BTreeSet<String>,
    ) -> impl Iterator<Item = &'a mut StagedChange> {
        self.staged.iter_mut().filter(|(name, _)| names.contains(*name)).map(|(_, staged)| staged)
    }

    fn drop_prepared(&mut self, names: &BTreeSet<String>) {
        for (_, values) in &mut self.prepared {
            values.retain(|new| !names.contains(&new.name));
        }
    }

    fn activation(&self, active: ActiveBatches, declared: Vec<SecretBatchId>) -> WriteIntent {
        let mut applied = Vec::new();
        let mut values = Vec::new();

        for id in declared {
            if let Some((_, prepared)) = self.prepared.iter().find(|(other, _)| *other == id) {
                applied.push(id);
                values.extend(prepared.iter().cloned());
            }
        }
        WriteIntent { values, activation: Some((active, applied)), ..WriteIntent::default() }
    }

    fn complete(&mut self, now: WallClock) {
        let Some(WriteIntent { values, activation, is_held, .. }) = self.writing.take() else { return };

        // A value for all machines ends the rollout of another one.
        let standing = if is_held { StagedState::Held(now.seconds()) } else { StagedState::Released };
        for NewValue { name, value, staged_in } in values {
            self.staged.remove(&name);
            if let Some(SecretBatchId(version)) = staged_in {
                self.staged.insert(name, StagedChange { version, is_deletion: value.is_none(), standing });
            } else {
                self.withheld.remove(&name);
            }
        }

        if let Some((active, applied)) = activation {
            self.active = active;
            self.prepared.retain(|(id, _)| !applied.contains(id));
            self.applied.splice(..0, applied);
            self.applied.truncate(MAX_BATCHES);
        }
    }
}
