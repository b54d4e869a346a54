//! A simulated mesh for real workers. Its broker is slow and loses requests and acknowledgements.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quartermaster_mesh_proto::health::ChangeHealth;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::{
    ExpectedInput, MaxParallel, ModuleHealth, PolicyDuration, ProgramHealth, RolloutPolicy,
};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::control::rollout::port::PhasePort;
use crate::control::rollout::schedule::{Ending, OnlineMachines};
use crate::control::rollout::worker::run_phase;
use crate::control::state::{
    MachineState, ModuleRevisions, ModuleRollout, ModuleRollouts, ModuleVersion, PLAN, Progress,
    ProgressUpdate, Revision, RevisionRole,
};
use crate::error::MeshError;

pub(crate) const MIN_HEALTHY: Duration = Duration::from_secs(4);
pub(crate) const OFFLINE_TIMEOUT: Duration = Duration::from_secs(20);

/// A revision, named by what it does to a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Old,
    Good,
    /// Another good one, which replaces a running rollout.
    Fixed,
    /// The check passes for two seconds.
    FailsLate,
    /// The unit stops, and the old revision doesn't start it.
    StopsUnit,
    /// No file can be written afterwards.
    FillsDisk,
    /// The machine never answers again.
    CutsNetwork,
    /// A good one, which also ends the damage that a machine has.
    Repairs,
}

impl Release {
    pub(super) const fn is_good(self) -> bool {
        matches!(self, Self::Old | Self::Good | Self::Fixed | Self::Repairs)
    }
}

pub(super) struct Machine {
    pub online_from: Instant,
    pub given: Release,
    /// When it has processed what it was given.
    pub applied_at: Instant,
    /// The release whose lasting damage it has.
    pub damage: Option<Release>,
    /// The damage is older than the rollout, so no rollback can undo it.
    pub was_damaged: bool,
    pub has_check: bool,
}

impl Machine {
    pub(crate) fn is_online(&self) -> bool {
        self.online_from <= Instant::now() && self.damage != Some(Release::CutsNetwork)
    }

    /// Whether it has worked with its revision for this long.
    fn has_worked(&self, time: Duration) -> bool {
        self.is_online()
            && self.given.is_good()
            && self.damage.is_none()
            && self.applied_at + time <= Instant::now()
    }

    fn health(&self) -> ModuleHealth {
        if Instant::now() < self.applied_at {
            return ModuleHealth::Pending("writing".to_owned());
        }
        if self.damage == Some(Release::FillsDisk) {
            return ModuleHealth::Failed("no space".to_owned());
        }

        let is_active = self.damage != Some(Release::StopsUnit);
        let fails = self.has_check
            && self.given == Release::FailsLate
            && self.applied_at.elapsed() > Duration::from_secs(2);
        ModuleHealth::Applied(ProgramHealth {
            units: [("app".to_owned(), is_active.then(|| format!("{:?}", self.given)))].into(),
            check_error: fails.then(|| "exit code 1".to_owned()),
        })
    }
}

pub(super) struct World {
    pub random: StdRng,
    pub machines: BTreeMap<String, Machine>,
    pub rollouts: ModuleRollouts,
    pub progress: Progress,
    /// The share of requests that fail.
    pub loss: f64,
    /// When machines got a new revision in their turn.
    pub turns: Vec<Instant>,
    /// The most machines at once that had a new revision and had not worked with it for [`MIN_HEALTHY`].
    pub most_at_risk: usize,
    /// What was stored about a machine although it was not true.
    pub untruths: Vec<String>,
    /// No machine can be given a revision.
    pub is_blocked: bool,
    /// The number of machines in all updates of the progress.
    pub machines_stored: usize,
    changes: u64,
    began: Instant,
    revisions: ModuleRevisions,
    target: Release,
}

impl World {
    pub(super) fn new(random: StdRng, machines: usize) -> Self {
        let now = Instant::now();
        let machine = || Machine {
            online_from: now,
            given: Release::Old,
            applied_at: now,
            damage: None,
            was_damaged: false,
            has_check: true,
        };
        Self {
            random,
            machines: (0..machines).map(|number| (format!("web{number}"), machine())).collect(),
            rollouts: ModuleRollouts::default(),
            progress: Progress::default(),
            loss: 0.0,
            turns: Vec::new(),
            most_at_risk: 0,
            untruths: Vec::new(),
            is_blocked: false,
            machines_stored: 0,
            changes: 0,
            began: now,
            revisions: ModuleRevisions::default(),
            target: Release::Old,
        }
    }

    pub(super) fn start(&mut self, release: Release, max_parallel: usize, max_failures: u64) {
        self.revisions.base = Some(self.revision(Release::Old));
        self.revisions.target = self.revision(release);
        self.target = release;

        let policy = RolloutPolicy {
            max_parallel: MaxParallel::Count(max_parallel),
            min_healthy_time: PolicyDuration(MIN_HEALTHY),
            max_failures,
            offline_timeout: PolicyDuration(OFFLINE_TIMEOUT),
            check: Vec::new(),
            is_default: false,
        };
        self.rollouts.start(format!("{release:?}"), policy);
    }

    fn revision(&mut self, release: Release) -> Revision {
        let digest = Digest::of(format!("{release:?}").as_bytes());
        let plan = self.revisions.intern(&format!(
            r#"{{"node":"_","module":"app","provisioning":{{"templates":{{"reference":"file:/t","digest":"{digest}"}},"rollout":{{}}}}}}"#
        ));
        let machines = self
            .machines
            .keys()
            .map(|node| (node.clone(), std::sync::Arc::new([(PLAN.to_owned(), plan)].into())));
        Revision { machines: machines.collect(), ..Revision::default() }
    }

    pub(super) fn rollout(&mut self) -> &mut ModuleRollout {
        self.rollouts.last.as_mut().unwrap()
    }

    fn give(&mut self, node: &str, release: Release) {
        let machine = self.machines.get_mut(node).unwrap();
        if machine.given == release {
            return;
        }
        machine.given = release;
        machine.applied_at = Instant::now() + Duration::from_millis(self.random.random_range(10..2_000));
        if release == Release::Repairs {
            machine.damage = None;
        }
        if matches!(release, Release::StopsUnit | Release::FillsDisk | Release::CutsNetwork) {
            machine.damage = Some(release);
        }

        if release != Release::Old {
            let is_at_risk = |one: &&Machine| one.given != Release::Old && !one.has_worked(MIN_HEALTHY);
            self.most_at_risk = self.most_at_risk.max(self.machines.values().filter(is_at_risk).count());
            self.turns.push(Instant::now());
        }
    }

    pub(super) fn seconds(&self) -> i64 {
        self.began.elapsed().as_secs().try_into().unwrap()
    }

    fn store(&mut self, update: &ProgressUpdate) {
        let mut progress = self.progress.clone();
        progress.apply(update);
        self.changes += 1;
        self.machines_stored += update.machines.len();

        for (node, said) in &progress.machines {
            let machine = &self.machines[node];
            let is_true = match said.shown_state() {
                MachineState::Healthy => machine.given != Release::Old && machine.has_worked(MIN_HEALTHY),
                MachineState::Restored => {
                    machine.given == Release::Old
                        && (machine.has_worked(Duration::ZERO) || machine.was_damaged)
                }
                MachineState::Failed | MachineState::Unconfirmed => !machine.has_worked(Duration::ZERO),
                _ => true,
            };
            let is_news = self.progress.machines.get(node).is_none_or(|before| before.state != said.state);
            if is_news && !is_true {
                self.untruths.push(format!("{node} has {:?}, but is {said:?}", machine.given));
            }
        }
        self.progress = progress;
    }
}

/// Runs the phases of all rollouts, like a `serve` that believes it is the leader.
pub(crate) async fn serve(world: Rc<RefCell<World>>) {
    loop {
        let active = world.borrow().rollouts.active().cloned();
        if let Some(rollout) = active {
            run_phase(&Rc::new(Phase { world: Rc::clone(&world), rollout })).await;
        }
        sleep(Duration::from_millis(125)).await;
    }
}

struct Phase {
    world: Rc<RefCell<World>>,
    rollout: ModuleRollout,
}

impl Phase {
    /// A request and its reply. Either may be lost.
    async fn exchange<T>(&self, act: impl FnOnce(&mut World) -> T) -> Result<T, MeshError> {
        self.travel().await?;
        let result = act(&mut self.world.borrow_mut());
        self.travel().await?;
        Ok(result)
    }

    async fn travel(&self) -> Result<(), MeshError> {
        let delay = self.world.borrow_mut().random.random_range(1..80);
        sleep(Duration::from_millis(delay)).await;

        let world = &mut *self.world.borrow_mut();
        if world.random.random_bool(world.loss) {
            Err(MeshError::NoAnswer("a request".to_owned()))
        } else {
            Ok(())
        }
    }

    fn is_current(&self, world: &mut World) -> bool {
        let last = world.rollout();
        last.id == self.rollout.id && last.state.phase() == self.rollout.state.phase()
    }
}

impl PhasePort for Phase {
    type Stored = u64;

    fn module(&self) -> &'static str {
        "app"
    }

    async fn load_progress(&self) -> Result<Option<(Progress, u64)>, MeshError> {
        self.exchange(|world| self.is_current(world).then(|| (world.progress.clone(), world.changes))).await
    }

    async fn save_progress(&self, stored: &u64, update: &ProgressUpdate) -> Result<u64, MeshError> {
        let swap = |world: &mut World| {
            if world.changes != *stored {
                return Err(MeshError::Changed("the progress".to_owned()));
            }
            world.store(update);
            Ok(world.changes)
        };
        self.exchange(swap).await?
    }

    async fn refresh(
        &self,
        progress: &mut Progress,
        known: &mut Option<ModuleVersion>,
    ) -> Result<Option<ModuleRollout>, MeshError> {
        let read = |world: &mut World| {
            let rollout = self.is_current(world).then(|| world.rollout().clone())?;
            if known.replace(ModuleVersion::default()).is_none() {
                progress.sync_with(&rollout, &world.revisions);
            }
            Some(rollout)
        };
        self.exchange(read).await
    }

    async fn find_online(&self, _: Option<BTreeSet<String>>) -> Result<OnlineMachines, MeshError> {
        let call = |world: &mut World| {
            let asked: BTreeSet<_> = world.machines.keys().cloned().collect();
            let online = asked.iter().filter(|node| world.machines[*node].is_online()).cloned().collect();
            OnlineMachines { known: asked.clone(), asked, online, ..OnlineMachines::default() }
        };
        self.exchange(call).await
    }

    async fn give(&self, node: &str, role: RevisionRole) -> Result<Vec<ExpectedInput>, MeshError> {
        let write = |world: &mut World| {
            if !self.is_current(world) || world.is_blocked {
                return Err(MeshError::Changed("the rollout".to_owned()));
            }
            world.give(node, if role == RevisionRole::Target { world.target } else { Release::Old });
            Ok(Vec::new())
        };
        self.exchange(write).await?
    }

    fn is_target(&self, _: &str, _: &[ExpectedInput]) -> bool {
        self.world.borrow_mut().rollout().id == self.rollout.id
    }

    async fn health(&self, node: &str, _: &[ExpectedInput]) -> Result<Option<ChangeHealth>, MeshError> {
        self.exchange(|world| world.machines[node].is_online().then(|| world.machines[node].health().into()))
            .await
    }

    async fn removal(&self, node: &str) -> Result<Option<ChangeHealth>, MeshError> {
        self.health(node, &[]).await
    }

    fn had_linked_module(&self, _: &str) -> bool {
        false
    }

    fn unix_time(&self) -> i64 {
        self.world.borrow().seconds()
    }

    fn connection_number(&self) -> u64 {
        1
    }

    async fn end(&self, ending: &Ending) -> Result<(), MeshError> {
        let end = |world: &mut World| {
            if self.is_current(world) {
                ending.apply(&mut world.rollouts, &world.revisions);
            }
        };
        self.exchange(end).await
    }
}
