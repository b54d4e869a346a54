//! The status of each module. It never contains a value, and is kept in memory.
//!
//! The tasks of the modules record their progress in [`Statuses`]. The status socket, the metrics and the
//! health requests read it. [`Status`] is the form that the socket sends as JSON. A state is set together
//! with its report, so that a status never contradicts itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quartermaster_kit::named_enum;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::report::{Action, MissingValue, Outcome, Report};
use quartermaster_mesh_proto::stamp;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::programs::CachedVerdict;
use crate::client::engine::EngineReply;

named_enum! {
    /// State of a module, as shown to users.
    #[derive(Default, PartialOrd, Ord)]
    pub enum ModuleState {
        /// The module is assigned without a plan.
        #[default]
        Unplanned = "unplanned",
        /// Waiting for the template archive.
        Fetching = "fetching",
        /// Waiting for values.
        Gathering = "gathering",
        /// A request to the engine is running or about to be sent.
        Writing = "writing",
        /// All files match the plan.
        Applied = "applied",
        /// An error prevents the plan from being applied.
        Failed = "failed",
    }
}

/// The data for `quartermaster-mesh node status`. It contains no file contents, values or digests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub node: String,
    /// Identifies this run of the client.
    pub run: String,
    pub connected: bool,
    /// The broker's last refusal since the connection was established, or the reason why there is no
    /// connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// The modules of this node by name.
    pub modules: BTreeMap<String, ModuleStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct ModuleStatus {
    /// `unplanned`, `fetching`, `gathering`, `writing`, `applied` or `failed`.
    pub state: String,
    /// Revision of the assignment to which the last report belongs.
    pub revision: u64,
    #[serde(default)]
    pub waiting: Vec<Missing>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Time of the next attempt, if waiting can help (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<String>,
    /// Number of files, as far as they have been written.
    #[serde(default)]
    pub files: usize,
    /// When the client last changed a file of the module in this run (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_write: Option<String>,
    /// When the engine last confirmed that all files are as planned (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_look: Option<String>,
}

/// A missing value as in the report, with hints on how to find it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Missing {
    /// What is missing, why, and since when.
    #[serde(flatten)]
    pub waiting: MissingValue,
    /// Where it was looked for: a key in a bucket, a name in the vault, or a place in the plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub looked: Option<String>,
    /// A similar name that exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near: Option<String>,
}

/// The state of a module.
#[derive(Debug, Clone, Default)]
struct ModuleProgress {
    state: ModuleState,
    report: Option<Arc<Report>>,
    /// What was observed of its programs since that report.
    verdict: Option<CachedVerdict>,
    /// The report is about a failed action, and all files are written.
    has_failed_action: bool,
    /// Its check command, if that failed at the last observation.
    failing_check: Option<Vec<String>>,
    /// The checks of other modules that were failing before its latest change.
    failing_before: BTreeSet<Vec<String>>,
    files: usize,
    last_write: Option<WallClock>,
    last_look: Option<WallClock>,
}

impl ModuleProgress {
    fn shown(&self) -> ModuleStatus {
        let mut status = ModuleStatus {
            state: self.state.name().to_owned(),
            revision: self.report.as_ref().map_or(0, |report| report.revision),
            waiting: Vec::new(),
            reason: None,
            retry_at: None,
            files: self.files,
            last_write: self.last_write.map(stamp::text),
            last_look: self.last_look.map(stamp::text),
        };

        match self.report.as_ref().map(|report| &report.outcome) {
            Some(Outcome::Waiting { waiting }) => {
                for value in waiting {
                    status.waiting.push(Missing { waiting: value.clone(), looked: None, near: None });
                }
            }
            Some(Outcome::Failed { reason, retry_at }) => {
                status.reason = Some(reason.clone());
                status.retry_at = retry_at.map(stamp::text);
            }
            _ => {}
        }
        status
    }
}

/// The states of all modules.
#[derive(Debug, Default)]
pub(in crate::client) struct Statuses {
    modules: Mutex<BTreeMap<String, ModuleProgress>>,
    leftovers: Mutex<Leftovers>,
    /// The engine has said which modules it has. Until then, those from before this run are missing.
    knows_leftovers: AtomicBool,
    /// A module has a new report or verdict.
    changed: Notify,
}

/// The modules whose removal is unfinished. They have a report once it is slow or has failed.
type Leftovers = BTreeMap<String, Option<Arc<Report>>>;

impl Statuses {
    fn change(&self, module: &str, change: impl FnOnce(&mut ModuleProgress)) {
        change(self.modules.lock().entry(module.to_owned()).or_default());
    }

    pub(crate) fn set_state(&self, module: &str, state: ModuleState) {
        self.change(module, |progress| progress.state = state);
    }

    /// Sets the state together with its report, so that a status never contradicts itself.
    pub(crate) fn set_report(&self, module: &str, state: ModuleState, report: &Arc<Report>) {
        self.change(module, |progress| {
            progress.state = state;
            progress.report = Some(Arc::clone(report));
            progress.verdict = None;
            progress.has_failed_action = false;
        });
        self.changed.notify_one();
    }

    /// Says that the latest report is about an action that has failed.
    pub(in crate::client) fn set_failed_action(&self, module: &str) {
        self.change(module, |progress| progress.has_failed_action = true);
    }

    pub(super) fn has_failed_action(&self, module: &str) -> bool {
        self.modules.lock().get(module).is_some_and(|progress| progress.has_failed_action)
    }

    /// Takes the result of a module's check. It holds for all modules that have the same command.
    pub(super) fn note_check(&self, module: &str, check: &[String], has_failed: bool) {
        for (name, progress) in &mut *self.modules.lock() {
            if name == module {
                progress.failing_check = has_failed.then(|| check.to_vec());
            } else if !has_failed {
                progress.failing_check.take_if(|failing| failing == check);
            }
        }
    }

    /// Remembers which checks are failing just before a module changes, so that the change isn't blamed for them.
    pub(in crate::client) fn begin_change(&self, module: &str) {
        let mut modules = self.modules.lock();
        let others = modules.iter().filter(|(name, _)| *name != module);
        let failing = others.filter_map(|(_, progress)| progress.failing_check.clone()).collect();
        if let Some(progress) = modules.get_mut(module) {
            progress.failing_before = failing;
        }
    }

    pub(super) fn was_failing_before(&self, module: &str, check: &[String]) -> bool {
        self.modules.lock().get(module).is_some_and(|progress| progress.failing_before.contains(check))
    }

    /// Replaces the verdict on a module's programs, unless it has a newer report than this one.
    pub(super) fn cache_verdict(
        &self,
        module: &str,
        report: &Arc<Report>,
        next: impl FnOnce(Option<&CachedVerdict>) -> CachedVerdict,
    ) {
        if let Some(progress) = self.modules.lock().get_mut(module)
            && progress.report.as_ref().is_some_and(|latest| Arc::ptr_eq(latest, report))
        {
            progress.verdict = Some(next(progress.verdict.as_ref()));
        }
        self.changed.notify_one();
    }

    pub(super) fn verdict(&self, module: &str) -> Option<CachedVerdict> {
        self.modules.lock().get(module)?.verdict.clone()
    }

    /// Waits for a new report or verdict. Only one task may do so.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Records the engine's reply to a write request.
    pub(crate) fn written(&self, module: &str, answer: &EngineReply, now: WallClock) {
        let EngineReply::Written(written) = answer else { return };

        self.change(module, |progress| {
            // A request may contain only the files that have changed.
            progress.files = progress.files.max(written.files.len());
            if written.files.iter().all(|file| file.err.is_none()) {
                progress.last_look = Some(now);
            }
            if written.files.iter().any(|file| file.action.is_some_and(Action::is_change)) {
                progress.last_write = Some(now);
            }
        });
    }

    pub(in crate::client) fn report(&self, module: &str) -> Option<Arc<Report>> {
        self.modules.lock().get(module)?.report.clone()
    }

    pub(crate) fn remove(&self, module: &str) {
        self.modules.lock().remove(module);
    }

    pub(crate) fn leftovers(&self) -> Leftovers {
        self.leftovers.lock().clone()
    }

    pub(crate) fn knows_leftovers(&self) -> bool {
        self.knows_leftovers.load(Ordering::SeqCst)
    }

    pub(crate) fn note_leftovers_known(&self) {
        self.knows_leftovers.store(true, Ordering::SeqCst);
    }

    pub(crate) fn set_leftover(&self, module: &str, report: Option<Arc<Report>>) {
        self.leftovers.lock().insert(module.to_owned(), report);
    }

    pub(crate) fn remove_leftover(&self, module: &str) {
        self.leftovers.lock().remove(module);
    }

    /// All modules, including those whose removal is unfinished.
    fn all(&self) -> BTreeMap<String, ModuleProgress> {
        let mut all = self.modules.lock().clone();
        for (module, report) in self.leftovers() {
            let has_failed =
                report.as_ref().is_some_and(|report| matches!(report.outcome, Outcome::Failed { .. }));
            let state = if has_failed { ModuleState::Failed } else { ModuleState::Writing };
            all.insert(module, ModuleProgress { state, report, ..ModuleProgress::default() });
        }
        all
    }

    pub(crate) fn counts(&self) -> BTreeMap<ModuleState, i64> {
        let mut counts = BTreeMap::new();
        for progress in self.all().values() {
            *counts.entry(progress.state).or_default() += 1;
        }
        counts
    }

    pub(crate) fn shown(&self) -> BTreeMap<String, ModuleStatus> {
        self.all().iter().map(|(module, progress)| (module.clone(), progress.shown())).collect()
    }
}
