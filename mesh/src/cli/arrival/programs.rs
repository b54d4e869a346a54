//! Makes `--wait` ask the machines how their programs are doing now. A status poll only has what their clients
//! observed last, which may be a minute old.
//!
//! A machine that has the files of a change is judged as in a rollout, but for a shorter time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quartermaster_mesh_proto::health::{ChangeHealth, PlannedPrograms, Verdict, check_failure};
use quartermaster_mesh_proto::plan::Plan;
use quartermaster_mesh_proto::rollout::ShortDigest;

use crate::cli::rollout::retry_during_failover;
use crate::control::rollout::{HealthObserver, SILENT, WatchResult, WatchTimes, ask_outside_rollout};
use crate::control::state::{MachineProgress, Snapshot, read_plan};
use crate::control::status_poll::{Finding, MachineView, PolledState};
use crate::error::MeshError;
use crate::operator::Operator;

/// How long a machine that got a change at once must stay healthy, unless `min_healthy_time` is shorter.
const WATCH_TIME: Duration = Duration::from_secs(5);
/// Number of requests that wait for their replies at once.
const AT_ONCE: usize = 256;

/// A machine and a module.
type Place = (String, String);

/// What a command knows about a module on a machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interest {
    None,
    /// It has had its files for a while, or a rollout has watched it. One good reply is enough.
    Settled,
    /// It has just got a change.
    Fresh,
}

struct Watch {
    began: Instant,
    observer: HealthObserver,
    times: WatchTimes,
    /// What replaces the status poll's finding.
    found: Finding,
}

impl Watch {
    fn new(times: WatchTimes) -> Self {
        let found = Finding::of_programs(PolledState::Behind, "");
        Self { began: Instant::now(), observer: HealthObserver::default(), times, found }
    }

    fn update(&mut self, health: Option<ChangeHealth>) {
        let progress = match health.as_ref().map(|health| &health.verdict) {
            None => "the machine does not report the health of the module's services".to_owned(),
            Some(Verdict::Pending(reason)) => reason.clone(),
            Some(Verdict::CheckFailed(error)) => check_failure(error),
            Some(_) => "the module's services are still being monitored".to_owned(),
        };

        let before = MachineProgress::default();
        self.found = match self.observer.update(&before, health, self.began.elapsed(), self.times) {
            None => Finding::of_programs(PolledState::Behind, &progress),
            Some(WatchResult::Healthy) => Finding::of_programs(PolledState::Applied, ""),
            Some(WatchResult::Failed(reason)) => Finding::of_programs(PolledState::Failed, &reason),
            Some(WatchResult::Silent) => Finding::of_programs(PolledState::Failed, SILENT),
            Some(WatchResult::Unchecked(reason)) => Finding::of_programs(PolledState::Unchecked, &reason),
            Some(WatchResult::Skipped(reason)) => Finding::skipped(&reason),
            Some(WatchResult::Incomplete) => {
                Finding::of_programs(PolledState::Unchecked, "the module is missing a value")
            }
        };
    }
}

#[derive(Default)]
pub(super) struct ProgramWatch {
    watches: BTreeMap<Place, Watch>,
    /// By the ID of a plan; `None` if it has no programs.
    times: BTreeMap<ShortDigest, Option<WatchTimes>>,
}

impl ProgramWatch {
    /// Asks about the modules of interest that have their files, and replaces their findings.
    pub(super) async fn update(
        &mut self,
        operator: &Operator,
        views: &mut BTreeMap<String, MachineView>,
        interest: impl Fn(&str, &str) -> Interest,
    ) -> Result<(), MeshError> {
        self.select(&operator.store.latest(), views, interest);

        let undecided = self.watches.iter_mut().filter(|(_, watch)| !watch.found.is_settled);
        let ask = async |((node, module), watch): (&Place, &mut Watch)| {
            let request = async || ask_outside_rollout(&operator.connections.mesh, node, module).await;
            watch.update(retry_during_failover(true, request).await?);
            Ok::<_, MeshError>(())
        };
        stream::iter(undecided).map(Ok).try_for_each_concurrent(AT_ONCE, ask).await?;

        for ((node, module), watch) in &self.watches {
            if let Some(view) = views.get_mut(node) {
                view.modules.insert(module.clone(), watch.found.clone());
            }
        }
        Ok(())
    }

    /// Begins and ends watches, so that each module of interest that has files and programs has one.
    fn select(
        &mut self,
        snapshot: &Snapshot,
        views: &BTreeMap<String, MachineView>,
        interest: impl Fn(&str, &str) -> Interest,
    ) {
        let mut earlier = std::mem::take(&mut self.watches);

        for (node, view) in views {
            for (module, polled) in view.modules.iter().filter(|(_, found)| found.has_files) {
                let interest = interest(node, module);
                if interest == Interest::None {
                    continue;
                }
                let Some(mut times) = self.times_of(snapshot, node, module) else { continue };
                if interest == Interest::Settled {
                    times.min_healthy = Duration::ZERO;
                }

                // A machine may get worse while the command waits for others.
                let is_outdated = |watch: &Watch| {
                    let is_good = |found: &Finding| found.state == PolledState::Applied || found.is_skipped();
                    is_good(&watch.found) && !is_good(polled)
                };
                let place = (node.clone(), module.clone());
                let kept = earlier.remove(&place).filter(|watch| !is_outdated(watch));
                let watch = kept.unwrap_or_else(|| Watch::new(times));
                self.watches.insert(place, Watch { times, ..watch });
            }
        }
    }

    fn times_of(&mut self, snapshot: &Snapshot, node: &str, module: &str) -> Option<WatchTimes> {
        let revisions = snapshot.modules.get(module)?;
        let id = revisions.revision(snapshot.rollouts(module).declared_role()).plan_of(node)?;
        *self.times.entry(id).or_insert_with(|| watch_times(&read_plan(revisions.text(id))?))
    }
}

fn watch_times(plan: &Plan) -> Option<WatchTimes> {
    let programs = PlannedPrograms(&plan.contents);
    if programs.is_empty() {
        return None;
    }

    let check_deadline =
        plan.contents.rollout.as_ref().map_or(WATCH_TIME, |policy| policy.min_healthy_time.0);
    let min_healthy = if programs.is_observable() { check_deadline.min(WATCH_TIME) } else { Duration::ZERO };
    Some(WatchTimes { min_healthy, check_deadline })
}
