//! Carries out what the [`Schedule`] of a rollout decides.
//!
//! Each round reads the rollout, decides, stores the progress, and starts the machines' next steps. A step
//! only begins after the stored progress says so. That is written by compare-and-swap, so two workers
//! together can't change more machines at once than the rollout allows. After an error, the worker starts
//! again from the stored progress.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Fuse, FusedFuture as _};
use quartermaster_common::text::causes;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::POLL;
use super::port::PhasePort;
use super::schedule::{Decision, Schedule};
use super::step::{StepRules, next_step};
use crate::control::state::{MachineProgress, MachineState, Movement};
use crate::error::MeshError;

/// How often the machines are asked whether they are online: this, plus a millisecond for each of them.
const ONLINE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A step that lasts this long is watching whether its machine stays healthy, and so isn't stuck. One that
/// can't reach broker or vault ends sooner.
const MIN_WATCHING_TIME: Duration = Duration::from_secs(25);
/// How often the progress records that such a step is under way, so that the rollout doesn't look stalled.
const HEARTBEAT: Duration = Duration::from_secs(10);
/// How long further results are collected after the first, for each machine of the rollout.
const GATHER_MICROS_PER_MACHINE: u64 = 20;

/// Works until the phase is over. After an error, it starts again from the stored progress.
pub(super) async fn run_phase(port: &Rc<impl PhasePort>) {
    let module = port.module();
    let mut has_warned = false;

    while let Err(error) = work(port).await {
        if has_warned || matches!(error, MeshError::Changed(_)) {
            tracing::debug!(module, error = causes(&error), "reloading the progress of a rollout");
        } else {
            has_warned = true;
            tracing::warn!(module, error = causes(&error), "a rollout cannot continue, will retry");
        }
        sleep(2 * POLL).await;
    }
}

async fn work(port: &Rc<impl PhasePort>) -> Result<(), MeshError> {
    let Some((mut saved_progress, mut stored_version)) = port.load_progress().await? else { return Ok(()) };
    let mut schedule = Schedule::new(saved_progress.clone(), port.find_online(None).await?);

    let began = Instant::now();
    let mut moved_at = began;
    let mut module_version = None;
    let mut scheduled_version = None;
    let mut steps = Steps::default();
    let mut find_online = std::pin::pin!(Fuse::terminated());

    while let Some(rollout) = port.refresh(&mut schedule.progress, &mut module_version).await? {
        // A new version of the module may have added or removed any machine.
        if scheduled_version != module_version {
            scheduled_version.clone_from(&module_version);
            schedule.mark_all_dirty();
        }

        // Operators see a rollout as stalled when `moved` gets old.
        let is_new_state = schedule.progress.moved.is_none_or(|moved| moved.state != rollout.state);
        let is_watching = moved_at.elapsed() >= HEARTBEAT && steps.is_watching();
        if is_new_state || is_watching || steps.has_finished_machine() {
            schedule.progress.moved = Some(Movement { state: rollout.state, at: port.unix_time() });
            moved_at = Instant::now();
        }

        for (node, result) in steps.ended.drain(..) {
            schedule.step_ended(&rollout, &node, result);
        }
        let decision = schedule.decide(&rollout, began.elapsed());
        steps.cancel_unwanted(&schedule);

        let dirty = std::mem::take(&mut schedule.dirty);
        if let Some(update) = schedule.progress.since(&saved_progress, &dirty) {
            stored_version = port.save_progress(&stored_version, &update).await?;
            saved_progress.apply(&update);
        }

        let turns = match decision {
            Decision::End(ending) => return port.end(&ending).await,
            Decision::Start(turns) => turns,
        };
        let rules = StepRules {
            min_healthy: rollout.policy.min_healthy_time.0,
            tolerates_silence: rollout.policy.is_default && schedule.has_healthy_machine(),
        };
        for (node, machine) in turns {
            steps.start(port, node, machine, rules);
        }

        if find_online.is_terminated() {
            let pause = ONLINE_CHECK_INTERVAL + Duration::from_millis(schedule.presence.asked.len() as u64);
            let known = schedule.presence.known.clone();
            find_online.set(sleep(pause).then(|()| port.find_online(Some(known))).fuse());
        }

        // Results are collected for a moment, so that a large rollout isn't stored for each of its machines.
        let gather = Duration::from_micros(GATHER_MICROS_PER_MACHINE * saved_progress.machines.len() as u64);
        let mut until = Instant::now() + POLL;
        loop {
            tokio::select! {
                biased;
                presence = &mut find_online => {
                    schedule.presence = presence?;
                    schedule.mark_all_dirty();
                }
                Some(()) = steps.collect_next() => until = until.min(Instant::now() + gather),
                () = sleep_until(until) => break,
            }
        }
    }
    Ok(())
}

struct OpenStep {
    node: String,
    task: AbortHandle,
    began: Instant,
}

/// The steps that are under way, at most one for each machine.
#[derive(Default)]
struct Steps {
    tasks: JoinSet<Option<MachineProgress>>,
    open: HashMap<Id, OpenStep>,
    /// A step that has failed has no result.
    ended: Vec<(String, Option<MachineProgress>)>,
}

impl Steps {
    fn start(&mut self, port: &Rc<impl PhasePort>, node: String, machine: MachineProgress, rules: StepRules) {
        let port = Rc::clone(port);
        let name = node.clone();

        let step = self.tasks.spawn_local(async move {
            match next_step(&*port, &node, machine, rules).await {
                Ok(next) => return Some(next),
                Err(error @ MeshError::Changed(_)) => {
                    tracing::debug!(machine = node, %error, "restarting the update of a machine in a rollout");
                }
                Err(error) => {
                    tracing::warn!(
                        machine = node,
                        error = causes(&error),
                        "could not update a machine in a rollout, will retry"
                    );
                }
            }

            sleep(2 * POLL).await;
            None
        });

        self.open.insert(step.id(), OpenStep { node: name, task: step, began: Instant::now() });
    }

    fn is_watching(&self) -> bool {
        self.open.values().any(|step| step.began.elapsed() >= MIN_WATCHING_TIME)
    }

    fn has_finished_machine(&self) -> bool {
        let mut results = self.ended.iter().filter_map(|(_, result)| result.as_ref());
        results.any(|machine| !matches!(machine.state, MachineState::Changing | MachineState::Offline))
    }

    fn cancel_unwanted(&mut self, schedule: &Schedule) {
        self.open.retain(|_, step| {
            let is_wanted = schedule.wants_step(&step.node);
            if !is_wanted {
                step.task.abort();
            }
            is_wanted
        });
    }

    /// Waits for the end of a step. Returns `None` if there is none.
    async fn collect_next(&mut self) -> Option<()> {
        let (id, result) = match self.tasks.join_next_with_id().await? {
            Ok(ended) => ended,
            Err(error) => {
                if error.is_panic() {
                    tracing::warn!(%error, "could not update a machine in a rollout, will retry");
                }
                (error.id(), None)
            }
        };

        if let Some(step) = self.open.remove(&id) {
            self.ended.push((step.node, result));
        }
        Some(())
    }
}
