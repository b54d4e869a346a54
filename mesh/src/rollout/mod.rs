//! Brings a change of a module to a few machines at a time, and rolls it back if they fail.
//!
//! A [`ModuleRollout`] and the [`MachineProgress`] of each machine are records on the broker. Workers put the machines into a JetStream
//! work queue, whose limit of unacknowledged messages is `max_parallel` (`worker`). `machine` is what happens to each of them.
//! Records are changed with compare-and-swap, because several workers and operators may act at once.

mod machine;
mod worker;

pub(crate) use worker::{run_rollouts, start_staged_secrets};

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};

use crate::bus::Bus;
use crate::bus::entries::{EntryWrite, load, load_all, save};
use crate::bus::request::purge;
use crate::error::MeshError;
use crate::wire::accounts::kv_stream;
use crate::wire::join::MeshMember;
use crate::wire::key::ROLLOUTS;
use crate::wire::message::encode;
use crate::wire::rollout::MaxParallel;
use crate::wire::rollout::{RolloutPolicy, StagedSecret};
use crate::wire::{esc, key};

/// The keys of all rollouts.
const ALL_ROLLOUTS: &str = "rollout.*";

named_enum! {
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum ModuleRolloutState {
        Running = "running",
        /// No further machine is changed.
        Paused = "paused",
        /// The change is stored for the machines that are offline.
        Finishing = "finishing",
        Done = "done",
        RollingBack = "rolling-back",
        RolledBack = "rolled-back",
    }
}

impl ModuleRolloutState {
    pub const fn is_active(self) -> bool {
        !matches!(self, Self::Done | Self::RolledBack)
    }

    /// The state, ignoring a pause. Each phase occurs at most once and has its own consumer.
    #[must_use]
    pub const fn phase(self) -> Self {
        if matches!(self, Self::Paused) { Self::Running } else { self }
    }
}

named_enum! {
    /// Machines enter the queue in this order.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum MachineState {
        Failed = "failed",
        /// It may have the change, and isn't healthy yet.
        Changing = "changing",
        #[default]
        Waiting = "waiting",
        Healthy = "healthy",
        Offline = "offline",
        /// It is offline and has never reported the module.
        NeverSeen = "never-seen",
        /// It has the change, but was offline or did not work before either.
        Unchecked = "unchecked",
        Restored = "restored",
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineProgress {
    pub node: String,
    pub state: MachineState,
    /// Why it failed.
    pub reason: Option<String>,
    /// The units that were active before the change; `None` if the module wasn't applied.
    active_units: Option<BTreeSet<String>>,
    /// It lacked values before the change.
    was_incomplete: bool,
}

/// A change of one entry, and its reverse.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) apply: EntryWrite,
    pub(crate) undo: EntryWrite,
}

/// The last rollout of a module.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ModuleRollout {
    pub id: String,
    pub module: String,
    /// What changes, for people.
    pub what: String,
    pub policy: RolloutPolicy,
    pub machines: usize,
    /// Those of them that had joined at the start. A percentage is of these.
    #[serde(default)]
    joined: Option<usize>,
    pub state: ModuleRolloutState,
    /// Why it is rolled back.
    pub reason: Option<String>,
    /// An operator has decided not to wait for machines that are offline.
    pub skips_offline: bool,
    /// The module was changed afterwards, so this can't be undone.
    pub is_superseded: bool,
    pub secret: Option<StagedSecret>,
    /// The change of what is declared.
    pub(crate) declared: Option<Change>,
    failed: BTreeSet<String>,
}

fn rollout_key(module: &str) -> String {
    format!("rollout.{}", esc(module))
}

impl ModuleRollout {
    pub(crate) fn new(module: &str, what: String, policy: RolloutPolicy, machines: usize) -> Self {
        Self {
            id: format!("{:016x}", rand::random::<u64>()),
            module: module.to_owned(),
            what,
            policy,
            machines,
            joined: None,
            state: ModuleRolloutState::Running,
            reason: None,
            skips_offline: false,
            is_superseded: false,
            secret: None,
            declared: None,
            failed: BTreeSet::new(),
        }
    }

    pub fn limit(&self) -> usize {
        let is_percent = matches!(self.policy.max_parallel, MaxParallel::Percent(_));
        self.policy.max_parallel.of(self.joined.filter(|_| is_percent).unwrap_or(self.machines))
    }

    fn progress_key(&self, node: &str) -> String {
        format!("{}.progress.{}", self.id, esc(node))
    }

    fn changes_key(&self, node: &str) -> String {
        format!("{}.changes.{}", self.id, esc(node))
    }

    /// The key of an [`EntryWrite`] for the rollback of a machine that got the change without waiting for its turn.
    pub(crate) fn unstaged_key(&self, token: &str) -> String {
        format!("{}.unstaged.{token}", self.id)
    }

    pub async fn load(bus: &Bus, module: &str) -> Result<Option<Self>, MeshError> {
        Ok(load(bus, ROLLOUTS, &rollout_key(module)).await?.0)
    }

    pub async fn all(bus: &Bus) -> Result<Vec<Self>, MeshError> {
        load_all(bus, ROLLOUTS, ALL_ROLLOUTS).await
    }

    /// All machines, sorted by state and name.
    pub async fn progress(&self, bus: &Bus) -> Result<Vec<MachineProgress>, MeshError> {
        let mut found: BTreeMap<String, MachineProgress> = BTreeMap::new();
        // A record that changes while the others are read may be missing.
        for _ in 0..5 {
            let read = load_all::<MachineProgress>(bus, ROLLOUTS, &format!("{}.progress.*", self.id)).await?;
            found.extend(read.into_iter().map(|machine| (machine.node.clone(), machine)));
            if found.len() == self.machines {
                let mut machines: Vec<_> = found.into_values().collect();
                machines.sort_by_key(|machine| machine.state);
                return Ok(machines);
            }
        }
        Err(MeshError::Changed(format!("the rollout of {}", self.module)))
    }

    /// Changes the last rollout of a module and returns it, if there is one.
    pub async fn update(
        bus: &Bus,
        module: &str,
        change: impl Fn(&mut Self) -> Result<(), MeshError>,
    ) -> Result<Option<Self>, MeshError> {
        loop {
            let (Some(mut rollout), revision) = load::<Self>(bus, ROLLOUTS, &rollout_key(module)).await?
            else {
                return Ok(None);
            };
            let before = encode(&rollout);
            change(&mut rollout)?;
            if encode(&rollout) == before {
                return Ok(Some(rollout));
            }
            match save(bus, ROLLOUTS, &rollout_key(module), &rollout, Some(revision)).await {
                Err(MeshError::Changed(_)) => {}
                saved => return saved.map(|_| Some(rollout)),
            }
        }
    }

    fn ensure_ended(&self) -> Result<(), MeshError> {
        let Self { module, state, what, .. } = self;
        if state.is_active() {
            return Err(MeshError::refused(format!(
                "a rollout of {module} ({what}) is {}: wait for its end, or run `quartermaster-mesh rollout undo {module}`",
                state.name()
            )));
        }
        Ok(())
    }

    /// Call this before a module is changed. Fails while it has an active rollout.
    pub(crate) async fn supersede(bus: &Bus, module: &str) -> Result<(), MeshError> {
        let supersede = |last: &mut Self| {
            last.is_superseded = true;
            last.ensure_ended()
        };
        Self::update(bus, module, supersede).await.map(drop)
    }

    /// Stores the changes of all machines and then the rollout, which replaces the module's last one.
    pub(crate) async fn start(
        mut self,
        bus: &Bus,
        changes: BTreeMap<String, Vec<Change>>,
    ) -> Result<Self, MeshError> {
        let (last, revision) = load::<Self>(bus, ROLLOUTS, &rollout_key(&self.module)).await?;
        last.iter().try_for_each(Self::ensure_ended)?;
        let members: Vec<MeshMember> = load_all(bus, key::MEMBERS, "member.*").await?;
        let is_present = |member: &&MeshMember| {
            member.removed.is_none() && changes.contains_key(&member.request.keys.node)
        };
        self.joined = Some(members.iter().filter(is_present).count());
        let store = async |(node, changes): (String, Vec<Change>)| {
            if !changes.is_empty() {
                save(bus, ROLLOUTS, &self.changes_key(&node), &changes, None).await?;
            }
            let progress = MachineProgress { node, ..MachineProgress::default() };
            save(bus, ROLLOUTS, &self.progress_key(&progress.node), &progress, None).await
        };
        stream::iter(changes).map(store).buffer_unordered(64).try_collect::<Vec<_>>().await?;
        let saved = save(bus, ROLLOUTS, &rollout_key(&self.module), &self, Some(revision)).await;
        let unused = match &saved {
            Ok(_) => last.as_ref(),
            Err(MeshError::Changed(_)) => Some(&self),
            Err(_) => None,
        };
        if let Some(Self { id, .. }) = unused {
            // A failure only wastes space.
            let _ = purge(bus, &kv_stream(ROLLOUTS), key::kv_subject(ROLLOUTS, &format!("{id}.>"))).await;
        }
        saved.map(|_| self)
    }
}
