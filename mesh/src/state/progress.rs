//! How far a rollout has come on each machine. It is one record, so that two workers can't both give away the last free place.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};

use super::copy::PROGRESS;
use super::{ModuleRevisions, ModuleRollout, ModuleRolloutState, Side, StateStore};
use crate::bus::entries::{get, pack, put, unpack};
use crate::error::MeshError;
use crate::wire::esc;
use crate::wire::key::ROLLOUTS;
use crate::wire::rollout::TextId;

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
        /// It has the change, but was offline or did not work before either.
        Unchecked = "unchecked",
        Restored = "restored",
    }
}

/// How a machine was doing with a target that has been replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Carried {
    /// It was not healthy, and keeps its place.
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
    /// The units that were active before the change; `None` if the module wasn't applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_units: Option<BTreeSet<String>>,
    /// It lacked values before the change.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_incomplete: bool,
    /// Set while it still has a replaced target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub carried: Option<Carried>,
    /// It is getting its old state.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_restoring: bool,
}

impl MachineProgress {
    pub const fn has_target(&self) -> bool {
        use MachineState::{Changing, Failed, Healthy, Unchecked};
        matches!(self.state, Changing | Failed | Healthy | Unchecked)
    }

    /// Whether a rollback has something to do for it.
    pub const fn is_changed(&self) -> bool {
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
            carried: Some(carried),
            is_restoring: false,
            ..self
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub rollout: String,
    pub chain: String,
    /// Counts the changes of the record, through all rollouts of the module.
    pub changes: u64,
    /// The number of machines that are online and have the module.
    pub online: usize,
    pub machines: BTreeMap<String, MachineProgress>,
}

fn progress_file(module: &str) -> String {
    format!("{PROGRESS}/{:016x}", TextId::of(module).0)
}

fn progress_key(module: &str) -> String {
    format!("progress.{}", esc(module))
}

impl StateStore {
    /// Reads the progress of a module, with its revision, and writes it back if the broker has lost it. It may belong to an earlier
    /// rollout; see [`Progress::follow`].
    pub async fn progress(&self, module: &str) -> Result<(Progress, u64), MeshError> {
        let what = format!("the progress of {module}");
        loop {
            // Before the broker is read, so that a change in between doesn't look like a loss.
            let copied = self
                .copy
                .read(&progress_file(module))
                .and_then(|bytes| unpack::<Progress>(&bytes, &what).ok());
            let (value, revision) = get(&self.bus, ROLLOUTS, &progress_key(module)).await?;
            let stored: Progress =
                value.as_deref().map(|value| unpack(value, &what)).transpose()?.unwrap_or_default();
            match copied {
                Some(mut copied) if copied.changes > stored.changes => {
                    if self.copy.is_read_only() {
                        return Ok((copied, revision));
                    }
                    match self.save_progress(module, &mut copied, Some(revision)).await {
                        Err(MeshError::Changed(_)) => continue,
                        saved => return Ok((copied, saved?)),
                    }
                }
                Some(copied) if copied.changes == stored.changes => {}
                _ => value
                    .into_iter()
                    .for_each(|value| self.copy.write(&progress_file(module), &value, || true)),
            }
            return Ok((stored, revision));
        }
    }

    pub async fn save_progress(
        &self,
        module: &str,
        progress: &mut Progress,
        last: Option<u64>,
    ) -> Result<u64, MeshError> {
        progress.changes += 1;
        let bytes = pack(progress);
        let revision = put(&self.bus, ROLLOUTS, &progress_key(module), bytes.clone(), None, last).await?;
        self.copy.write(&progress_file(module), &bytes, || true);
        Ok(revision)
    }
}

impl Progress {
    /// Makes this the progress of a rollout, with the machines that it has now.
    pub fn follow(&mut self, rollout: &ModuleRollout, module: &ModuleRevisions) {
        if self.rollout != rollout.id {
            let earlier =
                std::mem::take(&mut self.machines).into_iter().filter(|_| self.chain == rollout.chain);
            self.machines = earlier.filter_map(|(node, one)| Some((node, one.carry_over()?))).collect();
            (self.rollout, self.chain) = (rollout.id.clone(), rollout.chain.clone());
        }
        if rollout.state.is_active() {
            let staged = module.staged(&rollout.secrets);
            let stays =
                |node: &str| module.target.plan_of(node).and(module.revision(Side::Before).plan_of(node));
            self.machines.retain(|node, one| {
                let is_touched = one.is_changed() || one.state == MachineState::Restored;
                staged.contains(node) || is_touched && stays(node).is_some()
            });
            for node in staged {
                self.machines.entry(node).or_default();
            }
        }
    }

    /// The revision that a machine should have now. `None` while it keeps a replaced target.
    pub fn side(&self, state: ModuleRolloutState, node: &str) -> Option<Side> {
        use ModuleRolloutState::{RolledBack, RollingBack, Running};
        match (state.phase(), self.machines.get(node)) {
            (RollingBack, Some(one)) if one.is_restoring => Some(Side::Undo),
            (Running | RollingBack, Some(one)) if one.has_target() => Some(Side::Target),
            (Running | RollingBack, Some(one)) if one.carried.is_some() => None,
            (Running, Some(_)) => Some(Side::Before),
            (RollingBack | RolledBack, _) => Some(Side::Undo),
            _ => Some(Side::Target),
        }
    }

    /// Whether the worker is moving this machine from one revision to the other.
    pub fn has_turn(&self, state: ModuleRolloutState, node: &str) -> bool {
        let is_moving =
            matches!(state.phase(), ModuleRolloutState::Running | ModuleRolloutState::RollingBack);
        is_moving
            && self
                .machines
                .get(node)
                .is_some_and(|one| one.is_restoring || one.state == MachineState::Changing)
    }

    pub fn count(&self, state: MachineState) -> usize {
        self.machines.values().filter(|one| one.state == state).count()
    }
}
