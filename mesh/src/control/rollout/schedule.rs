//! Decides whose turn it is in a rollout, and when a phase is over. It does no I/O, and time is an argument.
//!
//! Only a few machines may change at once, and each of them takes one of the rollout's *places* for its turn.
//! A machine is carried if it still has the target of a rollout that this one has replaced, and *unsettled*
//! if it never was healthy with that target.
//!
//! A turn consists of steps, which the caller runs. The first prepares a `Waiting` machine by recording how
//! it is doing, and makes it `Changing`. The second gives it the target and watches its health. In a
//! rollback, a step restores each machine that was changed.

use std::collections::BTreeSet;
use std::time::Duration;

use super::index::{Stage, StageIndex};
use crate::control::state::MachineState::{
    Changing, Failed, Healthy, NeverSeen, Offline, Unchecked, Waiting,
};
use crate::control::state::ModuleRolloutState::{Done, Finishing, Paused, RolledBack, RollingBack, Running};
use crate::control::state::{
    Carried, MachineProgress, ModuleRevisions, ModuleRollout, ModuleRollouts, Progress,
};

/// What was found by asking the module's machines whether they are online.
#[derive(Debug, Default)]
pub(super) struct OnlineMachines {
    pub asked: BTreeSet<String>,
    pub online: BTreeSet<String>,
    pub removed: BTreeSet<String>,
    /// These were invited as machines that come and go, so they are not waited for.
    pub ephemeral: BTreeSet<String>,
    /// Those that have joined, or have ever reported the module.
    pub known: BTreeSet<String>,
}

/// How a phase ends. With `Passed`, the target has been tried enough, and all remaining machines get it
/// once the linked rollouts have passed too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Ending {
    Passed,
    /// `max_failures` is reached. This is one of the machines.
    Failed {
        node: String,
        reason: String,
    },
    /// Fewer than `max_failures` have failed, but no other machine is healthy with the target.
    NoneHealthy,
    /// The machines that had to go first stayed offline.
    Untried,
    /// Finishing or rolling back has reached all machines.
    Complete,
}

impl Ending {
    /// Moves the last rollout to its next phase.
    ///
    /// A target with which machines have failed is rejected, so that the command `apply` refuses it. An
    /// untried target is not to blame, and one that succeeds is no longer rejected.
    pub(super) fn apply(&self, rollouts: &mut ModuleRollouts, module: &ModuleRevisions) {
        let Some(last) = &mut rollouts.last else { return };
        match self {
            Self::Passed if last.linked.is_empty() => last.state = Finishing,
            Self::Passed => last.has_passed = true,
            Self::Failed { node, reason } => rollouts.roll_back(format!("{node}: {reason}"), Some(module)),
            Self::NoneHealthy => rollouts.roll_back("no machine is healthy".to_owned(), Some(module)),
            Self::Untried => {
                rollouts.roll_back(
                    "the machines that had to test the change first stayed offline".to_owned(),
                    None,
                );
            }
            Self::Complete if last.state == Finishing => {
                last.state = Done;
                rollouts.rejected.retain(|id| *id != module.target.id());
            }
            Self::Complete => last.state = RolledBack,
        }
    }
}

/// What to do once the progress is stored.
#[derive(Debug)]
pub(super) enum Decision {
    /// Begin the next step of these machines.
    Start(Vec<(String, MachineProgress)>),
    End(Ending),
}

pub(super) struct Schedule {
    /// After a change of this or of `presence`, use [`Self::mark_all_dirty`].
    pub progress: Progress,
    pub presence: OnlineMachines,
    /// The machines that may have changed since the progress was stored. A decision looks only at these.
    pub dirty: BTreeSet<String>,
    index: StageIndex,
    /// The machines with a step under way.
    busy: BTreeSet<String>,
    /// Since when only machines that are offline are left.
    stalled_since: Option<Duration>,
    /// Unsettled machines have stayed offline for too long to keep their places.
    has_freed_offline_places: bool,
}

impl Schedule {
    pub(super) fn new(progress: Progress, presence: OnlineMachines) -> Self {
        let dirty = progress.machines.keys().cloned().collect();
        Self {
            progress,
            presence,
            dirty,
            index: StageIndex::default(),
            busy: BTreeSet::new(),
            stalled_since: None,
            has_freed_offline_places: false,
        }
    }

    pub(crate) fn mark_all_dirty(&mut self) {
        let known = self.index.stages().flat_map(|(_, nodes)| nodes);
        self.dirty.extend(known.chain(self.progress.machines.keys()).cloned());
    }

    pub(super) fn has_healthy_machine(&self) -> bool {
        self.index.in_state(Healthy).next().is_some()
    }

    /// A step is no longer wanted when its machine has left the rollout.
    pub(crate) fn wants_step(&self, node: &str) -> bool {
        self.busy.contains(node)
    }

    /// Notes the end of a step. One without a result is started again.
    pub(crate) fn step_ended(
        &mut self,
        rollout: &ModuleRollout,
        node: &str,
        result: Option<MachineProgress>,
    ) {
        self.busy.remove(node);
        self.dirty.insert(node.to_owned());

        let Some(next) = result else { return };
        // A machine that was only being prepared when the rollout was paused must not be changed.
        let was_changing = self.progress.machines.get(node).is_some_and(|machine| machine.state == Changing);
        if next.state == Changing && !was_changing && rollout.state == Paused {
            return;
        }

        if next.state == Offline {
            self.presence.online.remove(node);
        }
        if let Some(machine) = self.progress.machines.get_mut(node) {
            *machine = next;
        }
    }

    pub(super) fn decide(&mut self, rollout: &ModuleRollout, now: Duration) -> Decision {
        self.mark_presence(rollout);

        let ending = match rollout.state {
            RollingBack if self.index.count(|stage| stage.needs_rollback) > 0 => None,
            RollingBack => Some(Ending::Complete),
            Finishing => {
                self.mark_unchecked();
                Some(Ending::Complete)
            }
            // While it waits for linked rollouts, machines that return still get their turn, and can fail.
            _ => self.judge(rollout, now).filter(|ending| !(rollout.has_passed && *ending == Ending::Passed)),
        };

        match ending {
            Some(ending) => Decision::End(ending),
            None => Decision::Start(self.turns(rollout)),
        }
    }

    /// Updates the states of the machines that haven't had their turn, and forgets the steps of those that
    /// left.
    fn mark_presence(&mut self, rollout: &ModuleRollout) {
        let Self { progress, presence, busy, dirty, index, .. } = self;
        progress.online = presence.online.len();
        busy.retain(|node| progress.machines.contains_key(node) && !presence.removed.contains(node));

        for node in &*dirty {
            let Some(machine) = progress.machines.get_mut(node) else {
                index.set(node, None);
                continue;
            };

            let awaits_turn =
                rollout.state.phase() == Running && matches!(machine.state, Waiting | Offline | NeverSeen);
            // A machine that is being prepared stays `Waiting`; its step finds out whether it is offline.
            let keeps_place = machine.state == Waiting && busy.contains(node);

            if presence.removed.contains(node) {
                *machine = MachineProgress { state: NeverSeen, ..MachineProgress::default() };
            } else if awaits_turn && presence.asked.contains(node) {
                machine.state = if keeps_place || presence.online.contains(node) {
                    Waiting
                } else if presence.known.contains(node) || machine.carried.is_some() {
                    // A rollout waits for an `Offline` machine, but not for one that was never seen.
                    Offline
                } else {
                    NeverSeen
                };
            }
            index.set(node, Some(machine));
        }
    }

    /// When a rollout finishes, the remaining machines get the target without being watched.
    fn mark_unchecked(&mut self) {
        self.mark_all_dirty();
        for machine in self.progress.machines.values_mut() {
            let was_watched = matches!(machine.state, Healthy | Failed) || machine.unchecked.is_some();
            if !was_watched {
                let is_newly_assigned = machine.is_newly_assigned;
                *machine =
                    MachineProgress { state: Unchecked, is_newly_assigned, ..MachineProgress::default() };
            }
        }
    }

    /// Whether a rollout that is running or paused is over.
    fn judge(&mut self, rollout: &ModuleRollout, now: Duration) -> Option<Ending> {
        let index = &self.index;
        if index.count(|stage| stage.state == Failed) as u64 >= rollout.policy.max_failures {
            let node = index.in_state(Failed).min()?;
            let machine = self.progress.machines.get(node)?;
            return Some(Ending::Failed {
                node: node.clone(),
                reason: machine.reason.clone().unwrap_or_default(),
            });
        }

        let has_machine_in = |state| index.in_state(state).next().is_some();
        let can_advance = has_machine_in(Changing) || (has_machine_in(Waiting) && self.places(rollout) > 0);
        if can_advance || rollout.state == Paused {
            self.stalled_since = None;
            return None;
        }

        let stalled_since = *self.stalled_since.get_or_insert(now);
        let is_late = now >= stalled_since + rollout.policy.offline_timeout.0;
        let only_ephemeral = index.in_state(Offline).all(|node| self.presence.ephemeral.contains(node));
        // Offline machines would get the change unwatched, so another one must have proved it first, unless
        // an operator has decided otherwise. The default policy never rolls a change back for lack of a proof.
        let skips_offline = rollout.skips_offline
            || (has_machine_in(Healthy) && (is_late || only_ephemeral))
            || (rollout.policy.is_default && is_late);

        if has_machine_in(Waiting) {
            // All places are held by machines that are offline.
            self.has_freed_offline_places = is_late && rollout.policy.is_default;
            (is_late && !self.has_freed_offline_places).then_some(Ending::Untried)
        } else if has_machine_in(Failed) && !has_machine_in(Healthy) {
            Some(Ending::NoneHealthy)
        } else if !has_machine_in(Offline) || skips_offline {
            Some(Ending::Passed)
        } else {
            is_late.then_some(Ending::Untried)
        }
    }

    /// How many machines may have their turn at once. Unsettled ones that went offline keep their places,
    /// because the replaced target may be what broke them.
    fn places(&self, rollout: &ModuleRollout) -> usize {
        let limit = if rollout.starts_with_canary() && !self.has_healthy_machine() {
            1
        } else {
            rollout.limit(self.progress.machines.len(), self.progress.online)
        };
        if rollout.skips_offline || self.has_freed_offline_places || rollout.state == RollingBack {
            return limit;
        }

        let held_by_offline =
            self.index.count(|stage| stage.state == Offline && stage.carried == Some(Carried::Unsettled));
        limit.saturating_sub(held_by_offline)
    }

    /// The machines whose next step can begin: those that have a place, and as many others as places are
    /// free.
    fn next_machines(&self, rollout: &ModuleRollout) -> Vec<String> {
        let places = self.places(rollout);
        let is_rollback = rollout.state == RollingBack;
        let has_place = |stage: Stage| if is_rollback { stage.is_restoring } else { stage.state == Changing };
        let needs_place = |stage: Stage| match rollout.state {
            RollingBack => stage.needs_rollback,
            Paused => false,
            _ => stage.state == Waiting,
        };

        // Machines on a replaced target go first, and in a rollback those that are not healthy. The lowest
        // rank is next, and `Failed` is the lowest state.
        let rank = |stage: Stage| {
            let can_wait = stage.carried.is_none() && !is_rollback;
            let is_unsettled = stage.carried == Some(Carried::Unsettled);
            (can_wait, if is_unsettled { Failed } else { stage.state })
        };

        let free = places.saturating_sub(self.busy.len());
        let mut next = Vec::new();
        let mut queue = Vec::new();
        for (stage, nodes) in self.index.stages() {
            let idle = nodes.iter().filter(|node| !self.busy.contains(*node));
            if has_place(stage) {
                next.extend(idle.cloned());
            } else if needs_place(stage) {
                queue.extend(idle.take(free).map(|node| (rank(stage), node)));
            }
        }

        queue.sort_unstable();
        queue.truncate(free.saturating_sub(next.len()));
        next.extend(queue.into_iter().map(|(_, node)| node.clone()));
        next
    }

    /// Chooses the next machines, and records that their steps are under way.
    fn turns(&mut self, rollout: &ModuleRollout) -> Vec<(String, MachineProgress)> {
        let mut turns = Vec::new();
        for node in self.next_machines(rollout) {
            let Some(machine) = self.progress.machines.get_mut(&node) else { continue };
            machine.is_restoring = rollout.state == RollingBack;

            self.index.set(&node, Some(machine));
            self.dirty.insert(node.clone());
            self.busy.insert(node.clone());
            turns.push((node, machine.clone()));
        }
        turns
    }
}
