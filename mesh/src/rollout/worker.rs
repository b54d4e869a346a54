//! Runs the active rollouts: decides whose turn it is, and when a phase is over.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{Fuse, FusedFuture as _};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_runtime::text::causes;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::start_staged_secrets;
use crate::bus::entries::{read_entries, serial_after};
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::lock;
use crate::members::MemberRoll;
use crate::state::ModuleRolloutState::{Done, Finishing, Paused, RolledBack, RollingBack, Running};
use crate::state::{
    Carried, MachineProgress, MachineState, ModuleRevisions, ModuleRollout, ModuleRolloutState,
    ModuleRollouts, Progress, Scope, Snapshot, StateStore, deliver, removed_machines,
};
use crate::survey::online;
use crate::wire::esc;
use crate::wire::key::{self, APPLIED};
use crate::wire::rollout::{ServiceRequest, StagedSecret, StagingAction};

/// How often the state is read.
pub(super) const POLL: Duration = Duration::from_millis(250);
/// How often the machines of a rollout are asked whether they are online: this, plus a millisecond for each of them.
const ROLL_CALL: Duration = Duration::from_secs(1);

/// How long rollouts wait after a restore, so that another `serve` can write back their progress; in milliseconds.
const AFTER_RESTORE: u64 = 4_000;

/// Runs all rollouts until it is dropped.
pub(crate) async fn run_rollouts(
    connections: &Connections,
    store: &Arc<StateStore>,
    roll: &Arc<Mutex<MemberRoll>>,
) {
    let run = async {
        let (mut running, mut names) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let snapshot = store.latest();
            for module in snapshot.modules.keys() {
                if let Some(rollout) =
                    snapshot.rollouts(module).active().filter(|_| names.insert(module.clone()))
                {
                    let (connections, store, module) =
                        (connections.clone(), Arc::clone(store), module.clone());
                    running.push(
                        Rc::new(RolloutPhase {
                            connections,
                            store,
                            roll: Arc::clone(roll),
                            module,
                            rollout: rollout.clone(),
                        })
                        .run(),
                    );
                }
            }
            tokio::select! {
                Some(module) = running.next() => drop(names.remove(&module)),
                () = sleep(POLL / 2) => {}
            }
        }
    };
    let secrets = async {
        loop {
            // This also reads the state. A mesh needn't have a vault.
            if let Err(error) = start_staged_secrets(connections, store).await {
                tracing::debug!(error = causes(&error), "could not start the rollouts of secrets");
            }
            sleep(2 * POLL).await;
        }
    };
    tokio::join!(run, secrets);
}

/// A rollout while it is running, finishing or rolling back.
pub(super) struct RolloutPhase {
    pub(super) connections: Connections,
    pub(super) store: Arc<StateStore>,
    roll: Arc<Mutex<MemberRoll>>,
    pub(super) module: String,
    /// As it was when the phase began.
    pub(super) rollout: ModuleRollout,
}

/// What a roll call has found.
#[derive(Default)]
struct RollCall {
    online: BTreeSet<String>,
    removed: BTreeSet<String>,
    /// Ephemeral machines are not waited for.
    ephemeral: BTreeSet<String>,
    /// Those that have joined, or have ever reported the module.
    reported: BTreeSet<String>,
    /// The machines that were asked.
    asked: BTreeSet<String>,
}

/// The steps that are under way, at most one for each machine.
#[derive(Default)]
struct Steps {
    tasks: JoinSet<(String, Result<MachineProgress, MeshError>)>,
    open: BTreeMap<String, AbortHandle>,
}

impl RolloutPhase {
    /// Returns the module when the phase is over.
    async fn run(self: Rc<Self>) -> String {
        let (module, ModuleRollout { id, what, state, .. }) = (&self.module, &self.rollout);
        tracing::info!(module, id, what, "a rollout is {}", state.phase().name());
        let mut has_warned = false;
        while let Err(error) = self.work().await {
            if !matches!(error, MeshError::Changed(_)) && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(module, error = causes(&error), "a rollout cannot continue, will retry");
            }
            sleep(2 * POLL).await;
        }
        module.clone()
    }

    fn is_current(&self, rollouts: &ModuleRollouts) -> bool {
        rollouts
            .active()
            .is_some_and(|one| one.id == self.rollout.id && one.state.phase() == self.rollout.state.phase())
    }

    /// Reads the state. Returns `None` if this phase is over.
    pub(super) async fn current(&self) -> Result<Option<Arc<Snapshot>>, MeshError> {
        Ok(Some(self.store.load().await?)
            .filter(|snapshot| self.is_current(&snapshot.rollouts(&self.module))))
    }

    /// Ends this phase, unless somebody else has.
    async fn end(&self, change: impl Fn(&mut ModuleRollouts, &ModuleRevisions)) -> Result<(), MeshError> {
        let change = |rollouts: &mut ModuleRollouts, module: &ModuleRevisions| {
            if self.is_current(rollouts) {
                change(rollouts, module);
            }
            Ok(())
        };
        self.store.update_rollouts(&self.module, change).await.map(drop)
    }

    async fn enter(&self, state: ModuleRolloutState) -> Result<(), MeshError> {
        self.end(|rollouts, module| {
            rollouts.last.iter_mut().for_each(|last| last.state = state);
            rollouts.rejected.retain(|id| state != Done || *id != module.target.id());
        })
        .await
    }

    async fn roll_call(&self, reported: Option<BTreeSet<String>>) -> Result<RollCall, MeshError> {
        let Connections { mesh, state } = &self.connections;
        let module = self.store.latest().modules.get(&self.module).cloned().unwrap_or_default();
        let asked: BTreeSet<_> = module
            .target
            .machines
            .keys()
            .filter(|node| module.target.plan_of(node).is_some())
            .cloned()
            .collect();
        let mut reported = if let Some(reported) = reported {
            reported
        } else {
            let rows = read_entries(mesh, APPLIED, &format!("*.{}", esc(&self.module))).await?;
            rows.iter().filter_map(|row| key::parts(&row.key).map(|[node, _]| node)).collect()
        };
        let (online, removed) = (online(mesh, &asked).await?, removed_machines(state).await?);
        let roll = lock(&self.roll);
        let members = asked.iter().filter_map(|node| roll.members.get(node));
        reported.extend(online.iter().cloned().chain(members.clone().map(|member| member.node().to_owned())));
        let ephemeral =
            members.filter(|member| member.is_ephemeral()).map(|member| member.node().to_owned()).collect();
        Ok(RollCall { online, removed, ephemeral, reported, asked })
    }

    /// Works until the phase is over. A machine's step only begins after the progress says so.
    async fn work(self: &Rc<Self>) -> Result<(), MeshError> {
        let module = &self.module;
        let Some(snapshot) = self.current().await? else { return Ok(()) };
        if serial_after(0).abs_diff(snapshot.restored()) < AFTER_RESTORE {
            return Err(MeshError::Changed("the state".to_owned()));
        }
        let (mut progress, mut revision) = self.store.progress(module).await?;
        let (mut saved, mut version, mut steps) = (progress.clone(), None, Steps::default());
        let (mut call, mut stalled) = (self.roll_call(None).await?, None);
        let (mut calling, mut finished) = (std::pin::pin!(Fuse::terminated()), Vec::new());
        while let Some(snapshot) = self.current().await? {
            let (Some(rollout), Some(revisions)) =
                (snapshot.rollouts(module).last, snapshot.modules.get(module))
            else {
                break;
            };
            if version.replace(snapshot.version_of(module)) != version {
                progress.follow(&rollout, revisions);
                self.give_secrets_to_others(revisions, &progress).await?;
            }
            for (node, next) in finished.drain(..) {
                let is_granted =
                    |next: &MachineProgress| next.state != MachineState::Changing || rollout.state != Paused;
                if let (Some(machine), true) = (progress.machines.get_mut(&node), is_granted(&next)) {
                    call.online.retain(|other| next.state != MachineState::Offline || *other != node);
                    *machine = next;
                }
            }
            call.mark(&mut progress, &mut steps, rollout.state);
            let is_over = self.judge(&rollout, &mut progress, &call, &mut stalled);
            let turns = if is_over.is_none() { turns(&rollout, &mut progress, &steps) } else { Vec::new() };
            if progress != saved {
                revision = self.store.save_progress(module, &mut progress, Some(revision)).await?;
                saved = progress.clone();
            }
            if let Some(ending) = is_over {
                return self.conclude(ending).await;
            }
            for (node, machine) in turns {
                steps.start(self, node, machine);
            }
            if calling.is_terminated() {
                let (pause, reported) =
                    (ROLL_CALL + Duration::from_millis(call.asked.len() as u64), call.reported.clone());
                calling.set(sleep(pause).then(|()| self.roll_call(Some(reported))).fuse());
            }
            // Results are collected for a moment, so that a large rollout isn't stored for each of its machines.
            let gather = Duration::from_micros(20 * progress.machines.len() as u64).min(POLL);
            let mut until = Instant::now() + POLL;
            loop {
                tokio::select! {
                    () = sleep_until(until) => break,
                    called = &mut calling => call = called?,
                    Some(result) = steps.next() => {
                        finished.extend(result);
                        until = until.min(Instant::now() + gather);
                    }
                }
            }
        }
        Ok(())
    }

    /// Decides whether the phase is over. `stalled` is the time since which only machines that are offline are left.
    fn judge(
        &self,
        rollout: &ModuleRollout,
        progress: &mut Progress,
        call: &RollCall,
        stalled: &mut Option<Instant>,
    ) -> Option<Ending> {
        use MachineState::{Changing, Failed, Healthy, Offline, Unchecked, Waiting};
        if rollout.state == RollingBack {
            return (!progress.machines.values().any(MachineProgress::is_changed))
                .then_some(Ending::Complete);
        }
        if rollout.state == Finishing {
            for machine in
                progress.machines.values_mut().filter(|machine| !matches!(machine.state, Healthy | Failed))
            {
                *machine = MachineProgress { state: Unchecked, ..MachineProgress::default() };
            }
            return Some(Ending::Complete);
        }
        let has = |state| progress.count(state) > 0;
        if progress.count(Failed) as u64 >= rollout.policy.max_failures {
            let (node, machine) = progress.machines.iter().find(|(_, machine)| machine.state == Failed)?;
            tracing::warn!(
                module = self.module,
                machine = node,
                reason = machine.reason,
                "a machine failed in a rollout"
            );
            return Some(Ending::Failed(format!(
                "{node}: {}",
                machine.reason.as_deref().unwrap_or_default()
            )));
        }
        let has_room =
            held_offline(rollout, progress) < rollout.limit(progress.machines.len(), progress.online);
        if rollout.state == Paused || has(Waiting) && has_room || has(Changing) {
            *stalled = None;
            return None;
        }
        let is_late = stalled.get_or_insert_with(Instant::now).elapsed() >= rollout.policy.offline_timeout.0;
        let is_missed = |(node, machine): (&String, &MachineProgress)| {
            machine.state == Offline && !call.ephemeral.contains(node)
        };
        if has(Waiting) {
            is_late.then_some(Ending::Untried)
        } else if has(Failed) && !has(Healthy) {
            Some(Ending::Failed("no machine is healthy".to_owned()))
        } else if !has(Offline)
            || rollout.skips_offline
            || has(Healthy) && (is_late || !progress.machines.iter().any(is_missed))
        {
            Some(Ending::Passed)
        } else {
            is_late.then_some(Ending::Untried)
        }
    }

    async fn conclude(&self, ending: Ending) -> Result<(), MeshError> {
        match ending {
            Ending::Passed => self.enter(Finishing).await,
            Ending::Failed(reason) => {
                self.end(|rollouts, module| rollouts.roll_back(reason.clone(), Some(module))).await
            }
            Ending::Untried => {
                self.end(|rollouts, _| {
                    rollouts.roll_back("the machines that had to try it stayed offline".to_owned(), None);
                })
                .await
            }
            Ending::Complete => {
                let (action, state) = if self.rollout.state == Finishing {
                    (StagingAction::Commit, Done)
                } else {
                    (StagingAction::Discard, RolledBack)
                };
                self.tell_vault(&self.rollout.secrets, action).await?;
                self.tell_vault(&self.rollout.discarded, StagingAction::Discard).await?;
                deliver(&self.connections, &self.store, &self.module, &Scope::default()).await?;
                self.enter(state).await?;
                tracing::info!(
                    module = self.module,
                    id = self.rollout.id,
                    what = self.rollout.what,
                    "a rollout is {}",
                    state.name()
                );
                Ok(())
            }
        }
    }

    async fn tell_vault(&self, secrets: &[StagedSecret], action: StagingAction) -> Result<(), MeshError> {
        for secret in secrets {
            self.connections.ask_vault(ServiceRequest::Staged(secret.clone(), action.clone())).await?;
        }
        Ok(())
    }
}

enum Ending {
    Passed,
    Failed(String),
    /// The machines that had to go first stayed offline.
    Untried,
    /// Finishing or rolling back has reached all machines.
    Complete,
}

impl RollCall {
    /// Updates the states of the machines that haven't had their turn, and drops those that have left.
    fn mark(&self, progress: &mut Progress, steps: &mut Steps, state: ModuleRolloutState) {
        use MachineState::{NeverSeen, Offline, Waiting};
        progress.online = self.online.len();
        for (node, machine) in &mut progress.machines {
            if self.removed.contains(node) {
                *machine = MachineProgress { state: NeverSeen, ..MachineProgress::default() };
            } else if state.phase() == Running
                && matches!(machine.state, Waiting | Offline | NeverSeen)
                && self.asked.contains(node)
            {
                let keeps_place = machine.state == Waiting && steps.open.contains_key(node);
                let absent = if self.reported.contains(node) || machine.carried.is_some() {
                    Offline
                } else {
                    NeverSeen
                };
                machine.state = if keeps_place || self.online.contains(node) { Waiting } else { absent };
            }
        }
        steps.open.retain(|node, step| {
            let stays = progress.machines.contains_key(node) && !self.removed.contains(node);
            if !stays {
                step.abort();
            }
            stays
        });
    }
}

/// The number of machines that went offline before they were healthy with a replaced target. They keep their places.
fn held_offline(rollout: &ModuleRollout, progress: &Progress) -> usize {
    let is_held = |machine: &&MachineProgress| {
        machine.state == MachineState::Offline && machine.carried == Some(Carried::Unsettled)
    };
    if rollout.skips_offline { 0 } else { progress.machines.values().filter(is_held).count() }
}

/// The machines whose next step can begin. Those on a replaced target go first, and in a rollback those that are not healthy.
fn turns(rollout: &ModuleRollout, progress: &mut Progress, steps: &Steps) -> Vec<(String, MachineProgress)> {
    let (limit, is_undone) =
        (rollout.limit(progress.machines.len(), progress.online), rollout.state == RollingBack);
    let has_place = |machine: &MachineProgress| {
        if is_undone { machine.is_restoring } else { machine.state == MachineState::Changing }
    };
    let limit = limit.saturating_sub(if is_undone { 0 } else { held_offline(rollout, progress) });
    let idle = progress.machines.iter_mut().filter(|(node, _)| !steps.open.contains_key(*node));
    let (mut placed, mut others): (Vec<_>, Vec<_>) = idle.partition(|(_, machine)| has_place(machine));
    others.retain(|(_, machine)| {
        if is_undone {
            machine.is_changed()
        } else {
            machine.state == MachineState::Waiting && rollout.state != Paused
        }
    });
    others.sort_by_key(|(_, machine)| match machine.carried {
        Some(Carried::Unsettled) => (0, MachineState::Failed),
        carried => (usize::from(carried.is_none() && !is_undone), machine.state),
    });
    others.truncate(limit.saturating_sub(steps.open.len() + placed.len()));
    for (_, machine) in &mut others {
        machine.is_restoring = is_undone;
    }
    placed.append(&mut others);
    placed.into_iter().map(|(node, machine)| (node.clone(), machine.clone())).collect()
}

impl Steps {
    fn start(&mut self, phase: &Rc<RolloutPhase>, node: String, machine: MachineProgress) {
        let (phase, name) = (Rc::clone(phase), node.clone());
        let step = self.tasks.spawn_local(async move {
            let result = match machine.state {
                _ if machine.is_restoring => phase.restore(&node, machine).await,
                MachineState::Changing => phase.change(&node, machine).await,
                _ => phase.prepare(&node, machine).await,
            };
            if let Err(error) = &result {
                if !matches!(error, MeshError::Changed(_)) {
                    tracing::warn!(
                        machine = node,
                        error = causes(error),
                        "could not change a machine, will retry"
                    );
                }
                sleep(2 * POLL).await;
            }
            (node, result)
        });
        self.open.insert(name, step);
    }

    /// Waits for the end of a step. One that has failed has no result, and is started again.
    async fn next(&mut self) -> Option<Option<(String, MachineProgress)>> {
        let ended = self.tasks.join_next_with_id().await?;
        let id = ended.as_ref().map_or_else(tokio::task::JoinError::id, |(id, _)| *id);
        let count = self.open.len();
        self.open.retain(|_, step| step.id() != id);
        let is_wanted = self.open.len() < count;
        Some(ended.ok().filter(|_| is_wanted).and_then(|(_, (node, result))| Some((node, result.ok()?))))
    }
}
