//! Keeps the files of one module of this node up to date: loads its templates, fills in the values, sends the files to the engine
//! and reports the result. Start reading at [`Module::reconcile`].

mod debounce;
mod values;
mod writing;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quartermaster_kit::time::WallClock;

use self::debounce::Debounce;
use self::values::{Skipped, Values};
use self::writing::{Applied, Filled, Touched, Writing};
use crate::archive::{FetchError, Templates};
use crate::backoff::RetryDelays;
use crate::check::{self, CheckError, Prepared};
use crate::client::service::ModuleState;
use crate::client::{ModuleSignals, Node, OwnAssignment};
use crate::fetch::Unavailable;
use crate::wire::Kind;
use crate::wire::fill::Write;
use crate::wire::plan::{Plan, Planned, Templates as TemplatesPlan};
use crate::wire::records::CollectionItem;
use crate::wire::registry::RegistryEntry;
use crate::wire::report::{Action, MissingReason, MissingValue, Outcome, Report};

/// A missing value: kind, name and reason.
type MissingKey = (String, String, MissingReason);

/// Why the files of a module don't match its assignment.
#[derive(Debug)]
enum Blocked {
    /// The assignment has no plan.
    Unplanned,
    Missing(BTreeSet<MissingKey>),
    /// An error that only a change of the plan or of a value can fix.
    Failed {
        reason: String,
        /// When the vault is asked again, if it refused a value.
        retry_at: Option<WallClock>,
    },
    /// At least one file or program failed.
    NotWritten {
        reason: String,
        touched: Touched,
    },
    /// The engine is unavailable, or has another version of the plan.
    Engine(MissingReason),
}

impl Blocked {
    const fn failed(reason: String) -> Self {
        Self::Failed { reason, retry_at: None }
    }
}

/// The checked plan, or its first error, with the registry for which the needs were recorded.
type CheckedPlan = (Arc<BTreeMap<Kind, RegistryEntry>>, Result<Arc<Prepared>, String>);

/// A module of this node. It outlives its assignments.
pub(super) struct Module {
    node: Arc<Node>,
    name: String,
    signals: Arc<ModuleSignals>,
    /// Revision of the assignment.
    revision: u64,
    templates: Option<(TemplatesPlan, Arc<Templates>)>,
    checked: Option<CheckedPlan>,
    writing: Writing,
    /// Number of consecutive requests that the engine didn't answer or couldn't process yet.
    engine_failed: u32,
    skipped: Skipped,
    last_report: Option<Arc<Report>>,
    /// Since when each value has been missing, by kind and name.
    missing_since: BTreeMap<(String, String), WallClock>,
}

impl Module {
    /// Creates a module whose periodic writes have this offset.
    pub fn new(node: Arc<Node>, name: String, phase: Duration) -> Self {
        Self {
            signals: node.signals(&name),
            last_report: None,
            missing_since: BTreeMap::new(),
            node,
            name,
            revision: 0,
            templates: None,
            checked: None,
            writing: Writing::with_phase(phase),
            engine_failed: 0,
            skipped: Skipped::new(),
        }
    }

    /// Follows the assignment until it is removed.
    pub async fn run(mut self) {
        let (node, name, signals) = (Arc::clone(&self.node), self.name.clone(), Arc::clone(&self.signals));
        let mut debounce = Debounce::default();
        while let Some(assigned) = node.assigned(&name) {
            self.revision = assigned.revision;
            self.checked = None;
            self.writing.all = true;
            self.engine_failed = 0;
            tokio::select! {
                // What was started for the previous assignment is cancelled.
                () = node.replaced(&name, &signals, &assigned) => {}
                () = self.follow(&assigned, &mut debounce) => {}
            }
        }
        self.remove_records();
    }

    /// Reconciles the module now, and again whenever something that it has read changes, a timer fires or an answer arrives.
    async fn follow(&mut self, assigned: &OwnAssignment, debounce: &mut Debounce) {
        let (node, signals) = (Arc::clone(&self.node), Arc::clone(&self.signals));
        loop {
            signals.released().await;
            debounce.started(node.timers.now().mono);
            let changes = signals.changes.load(Ordering::SeqCst);
            let result = {
                let mut run = pin!(self.reconcile(assigned));
                loop {
                    tokio::select! {
                        result = &mut run => break result,
                        is_list = signals.changed() => debounce.changed(node.timers.now().mono, is_list),
                    }
                }
            };
            let retry = self.finish(result, debounce);
            signals.reconciled.store(changes, Ordering::SeqCst);
            self.wait(debounce, retry).await;
        }
    }

    /// Makes the module's files match its assignment, as far as everything for them is available. This can be repeated, and cancelled
    /// while it waits. Returns `None` if there was nothing to send to the engine.
    async fn reconcile(&mut self, assigned: &OwnAssignment) -> Result<Option<Applied>, Blocked> {
        let plan = match &assigned.planned {
            Planned::Plan(plan) => plan,
            Planned::Nothing => return Err(Blocked::Unplanned),
            Planned::Unreadable(fault) => {
                return Err(Blocked::failed(format!("the plan cannot be read: {fault}")));
            }
        };
        let templates = self.templates(&plan.templates).await;
        // A rollback may have begun while the templates were loading.
        self.signals.released().await;
        let prepared = self.check(plan, &templates)?;
        let (registry, found) = self.node.read(&self.name, assigned.revision, &prepared.wants);
        let values = Values { plan, registry, found };
        self.record_items(&prepared, &values);
        values.complete(&prepared)?;
        let files = self.fill(&prepared, &values)?;
        self.write(assigned, files).await
    }

    /// Loads the templates. Retries until they are available; a new assignment cancels this.
    async fn templates(&mut self, plan: &TemplatesPlan) -> Arc<Templates> {
        if let Some((known, templates)) = &self.templates
            && known == plan
        {
            return Arc::clone(templates);
        }
        let missing = |why| [("templates".to_owned(), plan.reference.to_string(), why)];
        self.report_missing(ModuleState::Fetching, missing(MissingReason::NotLoaded));
        let mut connects = self.node.connects.clone();
        let mut failed = 0;
        loop {
            connects.mark_unchanged();
            let Unavailable { error, retry } = match self.node.templates.get(plan).await {
                Ok(templates) => {
                    self.templates = Some((plan.clone(), Arc::clone(&templates)));
                    return templates;
                }
                Err(unavailable) => unavailable,
            };
            let now = self.node.timers.now();
            let retry = retry.map(|backoff| now.mono + backoff.delay(failed));
            failed = failed.saturating_add(1);
            match error {
                FetchError::Waiting(why) => self.report_missing(ModuleState::Fetching, missing(why)),
                error => {
                    let retry_at = retry.map(|retry| now.wall_at(retry));
                    self.report(
                        ModuleState::Failed,
                        Outcome::failed(&format!("templates: {error}"), retry_at),
                    );
                }
            }
            tokio::select! {
                // If there is no retry, only another plan can help.
                () = self.node.timers.sleep_until(retry) => {}
                Ok(()) = connects.changed(), if retry.is_some() => {}
            }
        }
    }

    /// Checks the plan with its templates and records the values that it needs. The result is kept until the registry changes, which
    /// names the owners of the values.
    fn check(&mut self, plan: &Plan, templates: &Templates) -> Result<Arc<Prepared>, Blocked> {
        let registry = self.node.registry();
        if let Some((known, checked)) = &self.checked
            && Arc::ptr_eq(known, &registry)
        {
            return checked.clone().map_err(Blocked::failed);
        }
        let (node, module) = (&self.node.name, &self.name);
        let checked = check::read(&plan.contents, templates).and_then(|sources| {
            let needs = check::needs(node, module, plan, &sources, &registry);
            self.node.record(|records| records.set_needs(module, needs));
            check::prepare(node, module, plan, sources)
        });
        let checked = checked.map(Arc::new).map_err(|error| error.to_string());
        if checked.is_err() {
            self.node.record(|records| records.set_items(module, BTreeSet::new(), Vec::new()));
        }
        self.checked = Some((registry, checked.clone()));
        checked.map_err(Blocked::failed)
    }

    /// Records the items for collections. A value that is missing for a file doesn't delay them.
    fn record_items(&self, prepared: &Prepared, values: &Values<'_>) {
        let filled = prepared.items.iter().filter(|item| values.complete_for(&item.filled).is_ok());
        let filled = filled.filter_map(|item| {
            Some(CollectionItem {
                node: self.node.name.clone(),
                collection: item.collection.clone(),
                contributor: self.name.clone(),
                text: values.fill_item(&item.collection, &item.filled).ok()?,
            })
        });
        let filled = filled.collect();
        let keep = prepared.items.iter().map(|item| item.collection.clone()).collect();
        self.node.record(|records| records.set_items(&self.name, keep, filled));
    }

    /// Fills all files. An item that can't be filled is an error, too.
    fn fill(&mut self, prepared: &Prepared, values: &Values<'_>) -> Result<Vec<Filled>, Blocked> {
        let mut skipped = Skipped::new();
        let files = prepared.files.iter().map(|file| {
            let content = values.fill(&file.filled, &mut skipped)?;
            Ok(Filled { path: file.path.clone(), content, sensitive: file.sensitive })
        });
        let refused = |error: CheckError| Blocked::failed(error.to_string());
        let files = files.collect::<Result<Vec<_>, _>>().map_err(refused)?;
        for item in &prepared.items {
            values.fill_item(&item.collection, &item.filled).map_err(refused)?;
        }
        for (credential, why) in skipped.difference(&self.skipped) {
            tracing::warn!(module = self.name, credential, why, "a consumer was skipped");
        }
        self.skipped = skipped;
        Ok(files)
    }

    /// Sends the engine the files that it doesn't have yet, or all of them if a full write is due.
    async fn write(
        &mut self,
        assigned: &OwnAssignment,
        files: Vec<Filled>,
    ) -> Result<Option<Applied>, Blocked> {
        // The last report may belong to an older plan or to a wait. Then send everything again, to get a result to report.
        self.writing.all |= !self.last_report.as_ref().is_some_and(|last| {
            last.revision == assigned.revision && matches!(last.outcome, Outcome::Applied { .. })
        });
        let now = self.node.timers.now().mono;
        let Some((sent, files)) = self.writing.begin(now, files, &self.node.digest_key) else {
            return Ok(None);
        };
        self.node.statuses.set_state(&self.name, ModuleState::Writing);
        let request =
            Write { module: self.name.clone(), plan: assigned.digest, revision: assigned.revision, files };
        let began = Instant::now();
        let answer = self.node.engine.write(request).await;
        self.node.metrics.written(&answer, began.elapsed().as_secs_f64());
        self.node.statuses.written(&self.name, &answer, self.node.timers.now().wall);
        self.writing.end(sent, &answer).map(Some)
    }

    /// Reports the result of [`Self::reconcile`]. Returns when to try again, if that can help.
    fn finish(
        &mut self,
        result: Result<Option<Applied>, Blocked>,
        debounce: &mut Debounce,
    ) -> Option<Duration> {
        let now = self.node.timers.now();
        if !matches!(result, Err(Blocked::Engine(_))) {
            self.engine_failed = 0;
        }
        let mut touch = |touched: Touched| {
            debounce.finished(touched.disk || touched.program);
            if touched.program {
                debounce.notified(now.mono);
            }
        };
        match result {
            Ok(None) => {
                touch(Touched::default());
                self.node.statuses.set_state(&self.name, ModuleState::Applied);
            }
            Ok(Some(Applied { files, programs, touched })) => {
                touch(touched);
                self.report(ModuleState::Applied, Outcome::Applied { files, programs });
            }
            Err(Blocked::Unplanned) => {
                self.remove_records();
                self.node.statuses.set_state(&self.name, ModuleState::Unplanned);
            }
            Err(Blocked::Missing(missing)) => self.report_missing(ModuleState::Gathering, missing),
            Err(Blocked::Failed { reason, retry_at }) => {
                self.report(ModuleState::Failed, Outcome::failed(&reason, retry_at));
            }
            Err(Blocked::NotWritten { reason, touched }) => {
                touch(touched);
                let retry_at = self.writing.next_round(now.mono).map(|round| now.wall_at(round));
                self.report(ModuleState::Failed, Outcome::failed(&reason, retry_at));
            }
            Err(Blocked::Engine(why)) => {
                self.report_missing(ModuleState::Writing, [("engine".to_owned(), String::new(), why)]);
                let delay = RetryDelays::ENGINE.delay(self.engine_failed);
                self.engine_failed = self.engine_failed.saturating_add(1);
                return Some(now.mono + delay);
            }
        }
        None
    }

    /// Waits until the module must be reconciled again.
    async fn wait(&mut self, debounce: &mut Debounce, retry: Option<Duration>) {
        let timers = &self.node.timers;
        let mut round = self.writing.next_round(timers.now().mono);
        loop {
            tokio::select! {
                biased;
                () = timers.sleep_until(round) => {
                    self.writing.all = true;
                    // Pending changes are processed within a second, and the other files with them.
                    if debounce.due().is_none() {
                        return;
                    }
                    round = None;
                }
                () = timers.sleep_until(debounce.due()) => return,
                () = timers.sleep_until(retry) => return,
                is_list = self.signals.changed() => debounce.changed(timers.now().mono, is_list),
            }
        }
    }

    /// Reports the removal, if anything was reported before, and has the module's records deleted.
    fn remove_records(&mut self) {
        if self.last_report.is_some() {
            self.report(ModuleState::Unplanned, Outcome::Removed);
        }
        self.last_report = None;
        self.skipped.clear();
        self.writing.start_over();
        self.node.record(|records| records.remove(&self.name));
    }

    /// Values that were already missing keep their start time, even if the reason has changed.
    fn report_missing(&mut self, state: ModuleState, missing: impl IntoIterator<Item = MissingKey>) {
        let now = self.node.timers.now().wall;
        let before = std::mem::take(&mut self.missing_since);
        let mut waiting = Vec::new();
        for (kind, name, why) in missing {
            let key = (kind.clone(), name.clone());
            let since = before.get(&key).copied().unwrap_or(now);
            self.missing_since.insert(key, since);
            waiting.push(MissingValue { kind, name, why, since });
        }
        self.report(state, Outcome::Waiting { waiting });
    }

    /// Publishes and logs a report, unless it says nothing new. It contains names and reasons, but no values.
    fn report(&mut self, state: ModuleState, outcome: Outcome) {
        let report = Report {
            node: self.node.name.clone(),
            module: self.name.clone(),
            run: self.node.run.clone(),
            revision: self.revision,
            at: self.node.timers.now().wall,
            outcome,
        };
        if !matches!(report.outcome, Outcome::Waiting { .. }) {
            self.missing_since.clear();
        }
        let is_repeated = |last: &Report| last.equals_except_time(&report) || is_quiet(last, &report);
        if self.last_report.as_deref().is_some_and(is_repeated) {
            return self.node.statuses.set_state(&self.name, state);
        }
        let report = Arc::clone(self.last_report.insert(Arc::new(report)));
        let module = self.name.as_str();
        match &report.outcome {
            Outcome::Applied { files, .. } => tracing::info!(module, files = files.len(), "applied"),
            Outcome::Waiting { waiting } => {
                let names =
                    waiting.iter().map(|one| format!("{} {} ({})", one.kind, one.name, one.why.name()));
                tracing::info!(module, "for" = names.collect::<Vec<_>>().join(", "), "waiting");
            }
            Outcome::Failed { reason, .. } => tracing::warn!(module, reason, "failed"),
            Outcome::Removed => tracing::info!(module, "removed"),
        }
        self.node.statuses.set_report(module, state, &report);
        self.node.record(|records| records.set_report(module, report));
    }
}

/// Returns true if a successful write changed nothing and had the same contents as the one before.
fn is_quiet(last: &Report, next: &Report) -> bool {
    let (Outcome::Applied { files: before, .. }, Outcome::Applied { files, programs }) =
        (&last.outcome, &next.outcome)
    else {
        return false;
    };
    last.revision == next.revision
        && programs.is_empty()
        && files.iter().all(|file| matches!(file.action, Action::Unchanged | Action::Kept))
        && files
            .iter()
            .map(|file| (&file.path, &file.digest))
            .eq(before.iter().map(|file| (&file.path, &file.digest)))
}

#[cfg(test)]
mod tests;
