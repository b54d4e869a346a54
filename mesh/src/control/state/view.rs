//! A rollout as operators see it: its record joined with the progress of its machines, as JSON or as text.

use std::collections::BTreeMap;

use quartermaster_common::clock::{now, rfc3339};
use serde::Serialize;

use super::rollouts::EarlierRollout;
use super::{MachineState, ModuleRolloutState, Progress, Snapshot, StateStore};
use crate::error::MeshError;

/// Number of machines that are named in the text.
const MAX_NAMED: usize = 10;
/// A rollout has stalled if it hasn't moved for this many seconds, plus one for each `MACHINES_PER_SECOND`.
const STALL_SECONDS: i64 = 60;
/// The start and the end of a rollout concern all its machines, so a large one gets more time.
const MACHINES_PER_SECOND: usize = 500;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct RolloutView {
    pub id: String,
    pub module: String,
    /// A description of the change.
    pub what: String,
    pub state: ModuleRolloutState,
    /// Why it is rolled back.
    pub reason: Option<String>,
    /// How many machines may be changed and not yet healthy.
    pub max_parallel: usize,
    /// The module declares no policy.
    pub default_policy: bool,
    pub machines: BTreeMap<MachineState, Vec<String>>,
    pub failures: BTreeMap<String, String>,
    /// Why machines were not seen with their old state after a rollback.
    pub unconfirmed: BTreeMap<String, String>,
    /// Why machines could not try the change, although they were online and had their values.
    pub unchecked: BTreeMap<String, String>,
    /// The number of those that only have stopped units, or don't run systemd.
    #[serde(skip)]
    pub skipped: usize,
    /// The slow jobs of systemd for which it waits, by machine.
    pub jobs: BTreeMap<String, String>,
    /// In Unix seconds.
    pub stalled_since: Option<i64>,
    /// The modules whose rollouts end like this one.
    pub linked: Vec<String>,
    /// Those of them that it waits for, after its own machines have passed.
    pub waits_for: Vec<String>,
}

fn stalled_since(snapshot: &Snapshot, state: ModuleRolloutState, progress: &Progress) -> Option<i64> {
    if !state.is_active() || state == ModuleRolloutState::Paused {
        return None;
    }

    let since = match progress.moved {
        Some(moved) if moved.state == state => moved.at,
        // `serve` hasn't worked on it in this state, so the time counts from the mesh's last change.
        _ => i64::try_from(snapshot.changed_at_ms() / 1_000).ok()?,
    };

    let limit = STALL_SECONDS + i64::try_from(progress.machines.len() / MACHINES_PER_SECOND).ok()?;
    (now().seconds().saturating_sub(since) > limit).then_some(since)
}

impl RolloutView {
    /// The rollout of a module with this ID, or its last one if no ID is given. Only the last one has its
    /// machines.
    pub(crate) async fn load(
        store: &StateStore,
        snapshot: &Snapshot,
        module: &str,
        id: Option<&str>,
    ) -> Result<Option<Self>, MeshError> {
        let rollouts = snapshot.rollouts(module);
        let module = module.to_owned();

        let last = rollouts.last.filter(|last| id.is_none_or(|id| id == last.id));
        let Some((last, revisions)) = last.zip(snapshot.modules.get(&module)) else {
            let earlier = rollouts.earlier.into_iter().find(|earlier| id == Some(&earlier.id));
            return Ok(earlier.map(|rollout| Self::of_earlier(module, rollout)));
        };

        let (mut progress, _) = store.progress(&module).await?;
        // The stored progress may still be that of the previous rollout, or lack machines.
        progress.sync_with(&last, revisions);
        let has_healthy = progress.machines.values().any(|one| one.state == MachineState::Healthy);
        let awaits_canary = last.starts_with_canary() && !has_healthy;
        let max_parallel =
            if awaits_canary { 1 } else { last.limit(progress.machines.len(), progress.online) };
        let stalled_since = stalled_since(snapshot, last.state, &progress).filter(|_| !last.awaits_linked());

        let linked = snapshot.linked_rollouts(&module);
        let awaited = linked.iter().filter(|(_, other)| last.awaits_linked() && other.holds_back_linked());
        let waits_for = awaited.map(|(name, _)| (*name).clone()).collect();
        let linked = linked.into_keys().cloned().collect();

        let mut machines = BTreeMap::<_, Vec<_>>::new();
        let mut failures = BTreeMap::new();
        let mut unconfirmed = BTreeMap::new();
        let mut unchecked = BTreeMap::new();
        let mut jobs = BTreeMap::new();
        let skipped =
            progress.machines.values().filter(|one| one.unchecked.is_some() && one.is_skipped).count();
        for (node, machine) in progress.machines {
            machines.entry(machine.shown_state()).or_default().push(node.clone());
            if let Some(reason) = machine.reason {
                failures.insert(node.clone(), reason);
            }
            if let Some(job) = machine.job.filter(|_| last.state.is_active()) {
                jobs.insert(node.clone(), job);
            }
            if let Some(reason) = machine.unchecked {
                unchecked.insert(node.clone(), reason);
            }
            if let Some(reason) = machine.unconfirmed {
                unconfirmed.insert(node, reason);
            }
        }

        Ok(Some(Self {
            id: last.id,
            module,
            what: last.what,
            state: last.state,
            reason: last.reason,
            max_parallel,
            default_policy: last.policy.is_default,
            machines,
            failures,
            unconfirmed,
            unchecked,
            skipped,
            jobs,
            stalled_since,
            linked,
            waits_for,
        }))
    }

    fn of_earlier(module: String, rollout: EarlierRollout) -> Self {
        Self {
            id: rollout.id,
            module,
            what: rollout.what,
            state: rollout.state,
            reason: rollout.reason,
            max_parallel: 0,
            default_policy: false,
            machines: BTreeMap::new(),
            failures: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            unchecked: BTreeMap::new(),
            skipped: 0,
            jobs: BTreeMap::new(),
            stalled_since: None,
            linked: Vec::new(),
            waits_for: Vec::new(),
        }
    }

    /// One line with the state of the rollout, and the number of machines in each state.
    fn summary(&self) -> String {
        let Self { id, module, what, state, reason, .. } = self;
        // A reason means a rollback, so machines that were still waiting will never get the change.
        let label = |of: MachineState| {
            if of == MachineState::Waiting && reason.is_some() { "untouched" } else { of.name() }
        };
        let counts: Vec<_> =
            self.machines.iter().map(|(state, nodes)| format!("{} {}", nodes.len(), label(*state))).collect();
        let counts = if counts.is_empty() { String::new() } else { format!("; {}", counts.join(", ")) };

        format!("{module} {id} ({what}): {}{counts}", state.name())
    }

    /// A summary, and then the machines that need attention. The lines are not escaped.
    pub(crate) fn lines(&self) -> Vec<String> {
        let Self { module, state, reason, failures, .. } = self;
        let mut lines = vec![self.summary()];

        if let Some(since) = self.stalled_since {
            lines.push(format!(
                "  no progress since {}: if no machine is offline, read the log of `serve`",
                rfc3339(since)
            ));
        }

        if !self.waits_for.is_empty() {
            lines.push(format!(
                "  this rollout has succeeded so far, and is waiting for the linked rollout of {}",
                self.waits_for.join(", ")
            ));
        }

        for (node, reason) in failures.iter().take(MAX_NAMED) {
            lines.push(format!("  {node}: {reason}"));
        }
        if failures.is_empty()
            && let Some(reason) = reason
        {
            lines.push(format!("  {reason}"));
        }
        for (node, job) in self.jobs.iter().take(MAX_NAMED) {
            lines.push(format!("  {node}: {job}"));
        }
        for (node, reason) in self.unchecked.iter().take(MAX_NAMED) {
            lines.push(format!("  {node} is unchecked: {reason}"));
        }
        for (node, reason) in self.unconfirmed.iter().take(MAX_NAMED) {
            lines.push(format!("  {node} has not confirmed the rollback: {reason}"));
        }

        if *state == ModuleRolloutState::Running
            && self.waits_for.is_empty()
            && let Some(offline) = self.machines.get(&MachineState::Offline)
        {
            let names = offline.get(..MAX_NAMED).unwrap_or(offline).join(" ");
            lines.push(format!(
                "  offline: {names}; to stop waiting, run `quartermaster-mesh rollout finish {module}`"
            ));
        }
        lines
    }
}
