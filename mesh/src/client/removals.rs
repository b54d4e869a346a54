//! Follows the modules that have lost their plan, until the engine has removed their files. Only then are
//! they reported as removed.
//!
//! The engine is a separate program, and removes files on its own when an assignment goes. So the client
//! polls it. A module whose removal is unfinished is a leftover; it gets a report if that is slow or has
//! failed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::key::module_key;
use quartermaster_mesh_proto::plan::Planned;
use quartermaster_mesh_proto::report::{MissingReason, MissingValue, Outcome, Report};
use tokio::time::{Instant, sleep};

use super::{Node, NodeState, engine};
use crate::local::tasks::TaskError;

/// The pauses between requests to the engine grow between these two while a removal is unfinished.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// The pause otherwise. The engine may fail to remove a module that this run of the client never had.
const IDLE_PAUSE: Duration = Duration::from_mins(1);
/// A removal that takes longer is reported as waiting.
const SLOW_REMOVAL: Duration = Duration::from_secs(2);

/// The modules that the engine still has, each with the reason if its removal has failed.
type EngineModules = BTreeMap<String, Option<String>>;

/// How far the engine has come with the removal of one module.
enum RemovalProgress<'a> {
    Done,
    Running,
    Failed(&'a str),
    /// The engine doesn't answer.
    Unknown,
}

impl<'a> RemovalProgress<'a> {
    fn of(module: &str, remaining: Option<&'a EngineModules>) -> Self {
        let Some(remaining) = remaining else { return Self::Unknown };
        match remaining.get(module) {
            None => Self::Done,
            Some(None) => Self::Running,
            Some(Some(reason)) => Self::Failed(reason),
        }
    }
}

/// Polls the engine for the modules that it still has, and updates the leftovers.
pub(super) async fn follow_removals(node: Arc<Node>, socket: PathBuf) -> Result<(), TaskError> {
    // Wait for all assignments, or a module would seem to have lost a plan that has only not arrived yet. A
    // removal or a restore of the broker ends the wait too, because after a restore they count as incomplete
    // for minutes.
    let mut has_assignments = node.has_assignments.subscribe();
    tokio::select! {
        loaded = has_assignments.wait_for(|is_loaded| *is_loaded) => {
            loaded.map_err(TaskError::other)?;
        }
        () = node.wake.removals.notified() => {}
    }

    let mut began = Instant::now();
    loop {
        // The leftovers are read first, because the reply says nothing about a removal that begins later.
        let known = node.statuses.leftovers().into_keys().collect();
        let remaining = engine::remaining_modules(&socket, &node.name).await;
        node.update_leftovers(known, remaining.as_ref(), began.elapsed() > SLOW_REMOVAL);
        if let Some(remaining) = &remaining {
            node.adopt_removals(remaining);
        }

        let has_leftovers = !node.statuses.leftovers().is_empty();
        let pause = if has_leftovers {
            (began.elapsed() / 2).clamp(FIRST_PAUSE, LONGEST_PAUSE)
        } else if remaining.is_some() {
            IDLE_PAUSE
        } else if !node.statuses.knows_leftovers() {
            // An operator's `--wait` may depend on the first answer.
            LONGEST_PAUSE
        } else {
            began.elapsed().clamp(LONGEST_PAUSE, IDLE_PAUSE)
        };
        tokio::select! {
            () = node.wake.removals.notified() => began = Instant::now(),
            () = sleep(pause) => {}
        }
    }
}

impl NodeState {
    /// A plan that can't be read counts, because the files of the previous one stay.
    pub(super) fn has_plan(&self, module: &str) -> bool {
        self.assigned.get(module).is_some_and(|assigned| !matches!(assigned.planned, Planned::Nothing))
    }
}

/// The callers hold the lock of the state, so that the module can't get a plan meanwhile.
impl Node {
    pub(super) fn begin_removal(&self, module: &str) {
        self.set_leftover(module, None);
        self.wake.removals.notify_one();
    }

    pub(super) fn end_removal(&self, module: &str) {
        self.statuses.remove_leftover(module);
        self.record(|records| records.remove_leftover(module));
    }

    fn set_leftover(&self, module: &str, report: Option<Arc<Report>>) {
        self.statuses.set_leftover(module, report.clone());
        self.record(|records| records.set_leftover(module, report));
    }
}

impl Node {
    /// Follows the removals of modules that this run of the client never had. The engine may also have a
    /// module whose assignment the client has yet to receive, so the lack of a plan is not enough.
    fn adopt_removals(&self, remaining: &EngineModules) {
        let state = self.state();
        let known = self.statuses.leftovers();

        for module in
            remaining.keys().filter(|module| !state.has_plan(module) && !known.contains_key(*module))
        {
            let is_unassigned =
                module_key(&self.name, module).is_ok_and(|key| self.seen_versions.is_removed(&key));
            if is_unassigned || state.is_assigned(module) {
                self.begin_removal(module);
            }
        }
        self.statuses.note_leftovers_known();
    }

    /// Ends the removals that are done, and reports those that are slow or have failed. `remaining` is `None`
    /// if the engine doesn't answer.
    fn update_leftovers(
        &self,
        mut modules: BTreeSet<String>,
        remaining: Option<&EngineModules>,
        is_slow: bool,
    ) {
        let failed = remaining.into_iter().flatten().filter(|(_, failure)| failure.is_some());
        modules.extend(failed.map(|(module, _)| module.clone()));

        let at = self.timers.now().wall;
        let state = self.state();
        let mut reports = self.statuses.leftovers();
        for module in modules.iter().filter(|module| !state.has_plan(module)) {
            let last = reports.remove(module).flatten();
            let outcome = match RemovalProgress::of(module, remaining) {
                RemovalProgress::Done => {
                    self.end_removal(module);
                    continue;
                }
                RemovalProgress::Failed(reason) => {
                    Outcome::failed(&format!("the module could not be removed: {reason}"), None)
                }
                _ if !is_slow => continue,
                RemovalProgress::Running => waiting(MissingReason::NotLoaded, last.as_deref(), at),
                RemovalProgress::Unknown => waiting(MissingReason::NoAnswer, last.as_deref(), at),
            };
            if last.is_some_and(|last| last.outcome == outcome) {
                continue;
            }

            if let Outcome::Failed { reason, .. } = &outcome {
                tracing::warn!(module, reason, "failed");
            }
            let revision = state.assigned.get(module).map_or(0, |assigned| assigned.revision);
            let report = Report {
                node: self.name.clone(),
                module: module.clone(),
                run: self.run.clone(),
                version: self.engine.versions().oldest(),
                revision,
                at,
                outcome,
            };
            self.set_leftover(module, Some(Arc::new(report)));
            // Its other entries in the broker's buckets can go already; the report above stays.
            self.record(|records| records.remove(module));
        }
    }
}

/// The outcome of a module that waits for the engine. A wait in the `last` report keeps its start time.
fn waiting(why: MissingReason, last: Option<&Report>, now: WallClock) -> Outcome {
    let since = match last.map(|last| &last.outcome) {
        Some(Outcome::Waiting { waiting }) => waiting.first().map_or(now, |value| value.since),
        _ => now,
    };

    let engine = MissingValue { kind: "engine".to_owned(), name: String::new(), why, since };
    Outcome::Waiting { waiting: vec![engine] }
}
