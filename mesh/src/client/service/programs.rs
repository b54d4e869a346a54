//! Asks the engine how the programs of the modules are doing, and keeps the latest verdict for status polls.
//!
//! A module with a unit or a check is observed after each change, and then once a minute. So a status poll needn't
//! ask the engine, and its reply only changes when a verdict does.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_mesh_proto::health::{
    ChangeHealth, HealthCause, ModuleFacts, Observation, PlannedPrograms, Verdict,
};
use quartermaster_mesh_proto::report::Outcome;

use crate::client::engine::observe_programs;
use crate::client::{Node, OwnAssignment};
use crate::local::tasks::TaskError;

/// The shortest and the longest time between two observations of a module.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// Number of modules that are observed at once. Each takes a connection to the engine.
const MAX_OBSERVATIONS: usize = 16;

/// The latest verdict on a module, without regard to the modules that it affects. Times count from the client's
/// start.
#[derive(Debug, Clone)]
pub(super) struct CachedVerdict {
    pub verdict: Verdict,
    pub cause: HealthCause,
    /// Since when the verdict has been of this kind.
    since: Duration,
    due: Duration,
}

impl CachedVerdict {
    /// The interval doubles while the verdict stays, because units die and checks begin to pass soon after a
    /// change. A healthy module that only has a check gets the longest interval at once.
    fn after(last: Option<&Self>, verdict: Verdict, has_unit: bool, now: Duration) -> Self {
        let is_same =
            |last: &&Self| std::mem::discriminant(&last.verdict) == std::mem::discriminant(&verdict);
        let since = last.filter(is_same).map_or(now, |last| last.since);

        let interval = if verdict == Verdict::Healthy && !has_unit {
            MAX_INTERVAL
        } else {
            now.saturating_sub(since).clamp(MIN_INTERVAL, MAX_INTERVAL)
        };
        Self { verdict, cause: HealthCause::Other, since, due: now + interval }
    }
}

pub(super) fn planned_programs(assigned: &OwnAssignment) -> Option<PlannedPrograms<'_>> {
    assigned.plan().map(|plan| PlannedPrograms(&plan.contents))
}

/// Asks the engine about a module whose files are applied.
pub(super) async fn observe(node: &Node, socket: &Path, module: &str) -> ModuleFacts {
    let report = node.statuses.report(module);
    let assigned = node.state().assigned.get(module).cloned();
    let Some(programs) =
        assigned.as_deref().and_then(planned_programs).filter(|programs| !programs.is_empty())
    else {
        return ModuleFacts::Applied(Observation { actions: Some(0), ..Observation::default() });
    };

    let facts = match observe_programs(socket, &node.name, module.to_owned()).await {
        Some(observed) => {
            if !observed.is_busy {
                node.statuses.note_check(module, programs.check(), observed.check_error.is_some());
            }
            ModuleFacts::Applied(observed)
        }
        None => ModuleFacts::Pending("the engine does not respond".to_owned()),
    };

    if let Some(report) = report {
        let ChangeHealth { verdict, cause, .. } = ChangeHealth::of(facts.clone(), &[]);
        let now = node.timers.now().mono;
        let next = |last: Option<&CachedVerdict>| CachedVerdict {
            cause,
            ..CachedVerdict::after(last, verdict, programs.has_unit(), now)
        };
        node.statuses.cache_verdict(module, &report, next);
    }
    facts
}

/// The applied modules that have a unit or a check, each with the time of its next observation.
fn schedule(node: &Node) -> Vec<(Duration, String)> {
    let state = node.state();
    let mut schedule = Vec::new();

    for (module, assigned) in &state.assigned {
        let is_applied = node.statuses.report(module).is_some_and(|report| {
            report.revision == assigned.revision && matches!(report.outcome, Outcome::Applied { .. })
        });
        if is_applied && planned_programs(assigned).is_some_and(PlannedPrograms::is_observable) {
            let due = node.statuses.verdict(module).map_or(Duration::ZERO, |cached| cached.due);
            schedule.push((due, module.clone()));
        }
    }

    schedule.sort_unstable();
    schedule
}

/// Observes each module when it is due. Never ends.
pub(super) async fn watch_programs(node: Arc<Node>, socket: PathBuf) -> Result<(), TaskError> {
    let (node, socket) = (&*node, socket.as_path());
    let mut observations = FuturesUnordered::new();
    let mut observing = BTreeSet::new();

    loop {
        let now = node.timers.now().mono;
        let mut next = None;
        for (due, module) in schedule(node) {
            if due > now {
                next = Some(due);
                break;
            }
            if observing.len() < MAX_OBSERVATIONS && observing.insert(module.clone()) {
                observations.push(async move {
                    observe(node, socket, &module).await;
                    module
                });
            }
        }

        tokio::select! {
            Some(module) = observations.next() => {
                observing.remove(&module);
            }
            () = node.statuses.changed() => {}
            () = node.timers.sleep_until(next) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of the first observations, if each has this verdict.
    fn seconds(verdict: &Verdict, has_unit: bool) -> Vec<u64> {
        let next = |last: &CachedVerdict| {
            Some(CachedVerdict::after(Some(last), verdict.clone(), has_unit, last.due))
        };
        let first = CachedVerdict::after(None, verdict.clone(), has_unit, Duration::ZERO);
        std::iter::successors(Some(first), next).take(9).map(|cached| cached.due.as_secs()).collect()
    }

    #[test]
    fn observations_slow_down_to_one_a_minute() {
        let doubling = [1, 2, 4, 8, 16, 32, 64, 124, 184];
        assert_eq!(seconds(&Verdict::Healthy, true), doubling);
        assert_eq!(seconds(&Verdict::CheckFailed(String::new()), false), doubling);
        assert_eq!(seconds(&Verdict::Healthy, false)[..2], [60, 120]);
    }
}
