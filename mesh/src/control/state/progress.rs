//! How far a rollout has come on each machine.
//!
//! A later change can replace a rollout before its end, and such rollouts form a *chain*. A machine that
//! already had the replaced target is *carried* over: it keeps that target until its turn in the new rollout.

mod layers;
mod stored;

pub(crate) use layers::StoredProgress;

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};

use super::{ModuleRevisions, ModuleRollout, ModuleRolloutState, RevisionRole};

named_enum! {
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum MachineState {
        Failed = "failed",
        /// It may have the change, and isn't healthy yet.
        Changing = "changing",
        #[default]
        Waiting = "waiting",
        Healthy = "healthy",
        Offline = "offline",
        /// It has neither joined nor reported the module, or was removed from the mesh.
        NeverSeen = "never-seen",
        /// It has the change, but was offline, lacks a value or fails as before, or could not try it.
        Unchecked = "unchecked",
        /// A rollback has given it the old revision again.
        Restored = "restored",
        /// Only for display. It is stored as `Restored` with [`MachineProgress::unconfirmed`].
        Unconfirmed = "unconfirmed",
    }
}

/// How a machine was doing with a target that has been replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Carried {
    /// It was not healthy, so it still counts among the few machines that may be changing at once.
    Unsettled,
    Settled,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MachineProgress {
    pub state: MachineState,
    /// Why it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The systemd units that were active before the change, so that one that has stopped since is noticed;
    /// `None` if the module wasn't applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_units: Option<BTreeSet<String>>,
    /// It lacked values before the change, so the change is not to blame if it still does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_incomplete: bool,
    /// It was failing before the change, so the change is not to blame if it still does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_failing: bool,
    /// Before the change, its programs worked but its files could not be written. Only that failure is excused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub had_unwritten_files: bool,
    /// Set while it still has a replaced target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub carried: Option<Carried>,
    /// It has no previous revision: it gets the module in its turn, and a rollback removes the module.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_newly_assigned: bool,
    /// It is getting its old state.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_restoring: bool,
    /// After a rollback has stored the old revision for it: why it was not seen to have that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unconfirmed: Option<String>,
    /// Why it could not try the change, although it was online and had its values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<String>,
    /// It is only unchecked because units are stopped, or it doesn't run systemd.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
    /// The slow job of systemd for which its step waits, as a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
}

impl MachineProgress {
    pub(crate) const fn shown_state(&self) -> MachineState {
        if self.unconfirmed.is_some() { MachineState::Unconfirmed } else { self.state }
    }

    pub(crate) const fn has_target(&self) -> bool {
        use MachineState::{Changing, Failed, Healthy, Unchecked};
        matches!(self.state, Changing | Failed | Healthy | Unchecked)
    }

    pub(crate) const fn needs_rollback(&self) -> bool {
        self.has_target() || self.carried.is_some()
    }

    /// What the rollout that replaces this one has to know.
    fn carry_over(self) -> Option<Self> {
        let carried = match self.state {
            MachineState::Changing | MachineState::Failed => Carried::Unsettled,
            MachineState::Healthy | MachineState::Unchecked => Carried::Settled,
            _ => self.carried?,
        };

        Some(Self {
            state: MachineState::Waiting,
            reason: None,
            unchecked: None,
            is_skipped: false,
            job: None,
            carried: Some(carried),
            is_restoring: false,
            ..self
        })
    }
}

/// When a rollout last entered a state, finished a machine, or was watching one. If that was long ago,
/// operators see the rollout as stalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Movement {
    pub state: ModuleRolloutState,
    /// In Unix seconds.
    pub at: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress<Machine = MachineProgress> {
    /// The ID of the rollout.
    pub rollout: String,
    /// The ID of the first rollout of its chain.
    pub chain: String,
    /// The number of machines that are online and have the module.
    pub online: usize,
    pub moved: Option<Movement>,
    pub machines: BTreeMap<String, Machine>,
}

/// A progress with only the machines that have changed. Those that have left are `None`.
pub(crate) type ProgressUpdate = Progress<Option<MachineProgress>>;

impl<Machine> Progress<Machine> {
    fn with<Other>(&self, machines: BTreeMap<String, Other>) -> Progress<Other> {
        Progress {
            rollout: self.rollout.clone(),
            chain: self.chain.clone(),
            online: self.online,
            moved: self.moved,
            machines,
        }
    }
}

impl Progress {
    /// What has changed since `earlier`, if anything. Of the machines, only these are compared.
    pub(crate) fn since<'a>(
        &self,
        earlier: &Self,
        nodes: impl IntoIterator<Item = &'a String>,
    ) -> Option<ProgressUpdate> {
        let changed =
            nodes.into_iter().filter(|node| self.machines.get(*node) != earlier.machines.get(*node));
        let update =
            self.with(changed.map(|node| (node.clone(), self.machines.get(node).cloned())).collect());

        let empty_update: ProgressUpdate = earlier.with(BTreeMap::new());
        (update != empty_update).then_some(update)
    }

    pub(crate) fn apply(&mut self, update: &ProgressUpdate) {
        let mut machines = std::mem::take(&mut self.machines);
        for (node, machine) in &update.machines {
            match machine {
                Some(machine) => machines.insert(node.clone(), machine.clone()),
                None => machines.remove(node),
            };
        }
        *self = update.with(machines);
    }

    /// Makes this the progress of a rollout, with the machines that it has now.
    pub(crate) fn sync_with(&mut self, rollout: &ModuleRollout, module: &ModuleRevisions) {
        if self.rollout != rollout.id {
            self.begin_rollout(rollout);
        }
        if rollout.state.is_active() {
            self.update_machines(rollout, module);
        }
    }

    /// Drops the machines of the previous rollout, except those that are carried over within a chain.
    fn begin_rollout(&mut self, rollout: &ModuleRollout) {
        let earlier = std::mem::take(&mut self.machines);
        if self.chain == rollout.chain {
            for (node, machine) in earlier {
                if let Some(carried) = machine.carry_over() {
                    self.machines.insert(node, carried);
                }
            }
        }

        self.rollout.clone_from(&rollout.id);
        self.chain.clone_from(&rollout.chain);
        self.moved = None;
    }

    /// Adds the machines that need a turn. Others stay only if the rollout has touched them, and they have
    /// the module in both revisions.
    fn update_machines(&mut self, rollout: &ModuleRollout, module: &ModuleRevisions) {
        let staged = module.machines_needing_turn(&rollout.secrets);
        let before = module.revision(RevisionRole::Before);
        let is_in_both = |node: &str| module.target.plan_of(node).is_some() && before.plan_of(node).is_some();

        self.machines.retain(|node, machine| {
            let is_touched = machine.needs_rollback() || machine.state == MachineState::Restored;
            staged.contains(node) || (is_touched && is_in_both(node))
        });
        for node in staged {
            self.machines.entry(node).or_default();
        }
        for (node, machine) in &mut self.machines {
            machine.is_newly_assigned = module.is_newly_assigned(node);
        }
    }

    /// The revision that a machine should have now. `None` while it keeps a replaced target.
    pub(crate) fn role_for(&self, state: ModuleRolloutState, node: &str) -> Option<RevisionRole> {
        use ModuleRolloutState::{RolledBack, RollingBack, Running};

        match (state.phase(), self.machines.get(node)) {
            (RollingBack, Some(machine)) if machine.is_restoring => Some(RevisionRole::Rollback),
            (Running | RollingBack, Some(machine)) if machine.has_target() => Some(RevisionRole::Target),
            (Running | RollingBack, Some(machine)) if machine.carried.is_some() => None,
            (Running, Some(_)) => Some(RevisionRole::Before),
            (RollingBack | RolledBack, _) => Some(RevisionRole::Rollback),
            // The rollout has passed, or the machine needs no turn in it.
            _ => Some(RevisionRole::Target),
        }
    }

    /// Whether the rollout is moving this machine from one revision to the other. A paused rollout counts as
    /// running.
    pub(crate) fn has_turn(&self, state: ModuleRolloutState, node: &str) -> bool {
        let is_moving =
            matches!(state.phase(), ModuleRolloutState::Running | ModuleRolloutState::RollingBack);
        let Some(machine) = self.machines.get(node) else { return false };

        is_moving && (machine.is_restoring || machine.state == MachineState::Changing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_action_failure_and_job_are_stored() {
        for sample in [
            r#"{"state":"unchecked","unchecked":"app.service is not running","is_skipped":true}"#,
            r#"{"state":"changing","was_failing":true}"#,
            r#"{"state":"changing","had_unwritten_files":true}"#,
            r#"{"state":"changing","job":"waiting for systemd to finish the job of app.service"}"#,
        ] {
            let machine: MachineProgress = serde_json::from_str(sample).unwrap();
            assert_eq!(serde_json::to_string(&machine).unwrap(), sample);
        }
    }

    #[test]
    fn stored_rollout_keeps_earlier_failures_and_first_assignments() {
        let sample = quartermaster_test_support::samples::unpack("next", "defaults");
        let read = |path: &str| std::fs::read(sample.path().join("defaults/serve/state").join(path)).unwrap();

        let progress: Progress =
            crate::broker::entries::unpack(&read("progress/a172cedcae47474b"), "").unwrap();
        let excuses = progress.machines.values().map(|one| (one.was_failing, one.had_unwritten_files));
        assert_eq!(excuses.collect::<Vec<_>>(), [(true, false), (false, true), (false, false)]);

        let part = read("parts/731b51c759de21e6524101c8607d6b73532457a597091b2b45e536874dfed5b6");
        let (_, module): (u64, ModuleRevisions) = crate::broker::entries::unpack(&part, "").unwrap();
        assert!(module.is_newly_assigned("web3") && !module.is_newly_assigned("web1"));
    }

    #[test]
    fn unchecked_machine_keeps_its_reason_until_its_next_turn() {
        let sample = r#"{"state":"unchecked","active_units":[],"unchecked":"app.service is not running"}"#;
        let machine: MachineProgress = serde_json::from_str(sample).unwrap();

        assert_eq!(serde_json::to_string(&machine).unwrap(), sample);
        assert_eq!(machine.carry_over().unwrap().unchecked, None);
    }
}
