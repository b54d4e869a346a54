//! Keeps the files of one module of this node up to date: loads its templates, renders them, sends the files to the
//! engine and reports the result. Start reading at [`Module::reconcile`].
//!
//! A run of `reconcile` depends only on current state, so it can be repeated, and cancelled while it waits.
//! Changes that arrive meanwhile schedule the next run. A module is not applied until the broker has taken
//! its items.
//!
//! Each revision is announced to the engine. For one that can't be rendered, the engine remembers the files as they
//! are, so that a rollback to it can restore them.

mod debounce;
mod input_rollback;
mod inputs;
mod items;
mod notices;
mod writing;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::engine_socket::Write;
use quartermaster_mesh_proto::plan::{Plan, Planned, Templates as TemplatesPlan};
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::report::{Action, MissingReason, MissingValue, Outcome, Report};
use quartermaster_mesh_proto::revision::Manifest;
use quartermaster_mesh_render::archive::{FetchError, Templates};
use quartermaster_mesh_render::check::{self, CheckError, Prepared};
use quartermaster_mesh_render::render::{Incomplete, MissingKey, Skipped, Values};

use self::debounce::Debounce;
use self::items::{ItemDigests, OwnItems};
use self::notices::RevisionNoticeState;
use self::writing::{Applied, RenderedContent, WriteEffects, WriteState};
use crate::broker::backoff::RetryDelays;
use crate::broker::fetch::Unavailable;
use crate::broker::seen::RenderedInputs;
use crate::client::records::RecordFault;
use crate::client::service::ModuleState;
use crate::client::{ModuleSignals, Node, OwnAssignment};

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
        effects: WriteEffects,
    },
    /// The engine is unavailable, or has another version of the plan.
    Engine(MissingReason),
}

impl Blocked {
    const fn failed(reason: String) -> Self {
        Self::Failed { reason, retry_at: None }
    }
}

impl From<Incomplete> for Blocked {
    fn from(incomplete: Incomplete) -> Self {
        match incomplete {
            Incomplete::Missing(missing) => Self::Missing(missing),
            Incomplete::Refused { reason, retry_at } => Self::Failed { reason, retry_at },
        }
    }
}

/// The cached result of [`Module::check`].
struct CheckedPlan {
    /// The mesh's table of who supplies each kind of value. The result is valid until it changes.
    registry: Arc<BTreeMap<Kind, RegistryEntry>>,
    /// The plan, ready to be rendered, or its first error.
    result: Result<Arc<Prepared>, String>,
}

/// The result of [`Module::render`]. It holds for this assignment until a value changes.
struct RenderedFiles {
    /// The number of changes that it takes into account.
    changes: u64,
    /// The manifest of the values.
    manifest: Option<Manifest>,
    files: Arc<[RenderedContent]>,
    items: OwnItems,
    inputs: Option<RenderedInputs>,
}

/// A module of this node. It outlives its assignments.
pub(super) struct Module {
    node: Arc<Node>,
    name: String,
    signals: Arc<ModuleSignals>,
    /// Revision of the assignment.
    revision: u64,
    templates: Option<(TemplatesPlan, Arc<Templates>)>,
    checked: Option<CheckedPlan>,
    rendered: Option<RenderedFiles>,
    writing: WriteState,
    revision_notice: RevisionNoticeState,
    items: ItemDigests,
    /// Number of consecutive requests that the engine didn't answer or couldn't process yet.
    engine_failures: u32,
    /// The consumers that the last rendering left out for lack of a usable credential, so that each is logged
    /// only once.
    skipped: Skipped,
    last_report: Option<Arc<Report>>,
    /// Since when each value has been missing, by kind and name.
    missing_since: BTreeMap<(String, String), WallClock>,
}

impl Module {
    /// Creates a module whose periodic writes have this offset.
    pub(super) fn new(node: Arc<Node>, name: String, phase: Duration) -> Self {
        Self {
            signals: node.signals(&name),
            last_report: None,
            missing_since: BTreeMap::new(),
            node,
            name,
            revision: 0,
            templates: None,
            checked: None,
            rendered: None,
            writing: WriteState::with_phase(phase),
            revision_notice: RevisionNoticeState::default(),
            items: ItemDigests::default(),
            engine_failures: 0,
            skipped: Skipped::new(),
        }
    }

    /// Follows the assignment until it is removed.
    pub(super) async fn run(mut self) {
        let node = Arc::clone(&self.node);
        let name = self.name.clone();
        let signals = Arc::clone(&self.signals);
        let mut debounce = Debounce::default();

        while let Some(assigned) = node.assigned(&name) {
            self.revision = assigned.revision;
            self.checked = None;
            self.rendered = None;
            self.writing.needs_full_write = true;
            self.engine_failures = 0;
            signals.end_wait();

            tokio::select! {
                // What was started for the previous assignment is cancelled.
                () = node.wait_until_reassigned(&name, &signals, &assigned) => {}
                () = self.follow(&assigned, &mut debounce) => {}
            }
        }

        self.remove_records();
    }

    /// Reconciles the module now, and again whenever something that it has read changes, a timer fires or an
    /// answer arrives.
    async fn follow(&mut self, assigned: &OwnAssignment, debounce: &mut Debounce) {
        let node = Arc::clone(&self.node);
        let signals = Arc::clone(&self.signals);

        loop {
            // A rollout holds the module back while it changes several inputs that belong together.
            signals.wait_until_released().await;
            debounce.started(node.timers.now().mono);
            let changes = signals.changes.load(Ordering::SeqCst);

            // Changes that arrive meanwhile don't interrupt this run. They schedule the next one.
            let result = {
                let mut run = pin!(self.reconcile_or_announce(assigned));
                loop {
                    tokio::select! {
                        result = &mut run => break result,
                        is_list = signals.changed() => debounce.changed(node.timers.now().mono, is_list),
                    }
                }
            };

            let retry = self.finish(result, debounce).or(self.revision_notice.retry_at);
            // Other tasks compare the two counters to tell whether the last report covers all changes.
            signals.reconciled.store(changes, Ordering::SeqCst);
            self.wait(debounce, retry).await;
        }
    }

    /// Reconciles the module. If that is blocked, tells the engine, which may have to roll the files back.
    async fn reconcile_or_announce(&mut self, assigned: &OwnAssignment) -> Result<Option<Applied>, Blocked> {
        // The last run's manifest describes the values that it has read, so it doesn't apply to this run.
        self.revision_notice.manifest = None;
        self.revision_notice.inputs = None;
        self.revision_notice.is_input_rollback = false;
        self.revision_notice.retry_at = None;

        match self.reconcile(assigned).await {
            Err(blocked) => Err(self.announce_blocked(assigned, blocked).await),
            applied => applied,
        }
    }

    /// Makes the module's files match its assignment, as far as everything for them is available. This can be
    /// repeated, and cancelled while it waits. Returns `None` if there was nothing to send to the engine.
    async fn reconcile(&mut self, assigned: &OwnAssignment) -> Result<Option<Applied>, Blocked> {
        let changes = self.signals.changes.load(Ordering::SeqCst);
        let rendered =
            if let Some(rendered) = self.rendered.take().filter(|rendered| rendered.changes == changes) {
                rendered
            } else {
                self.render_files(assigned, changes).await?
            };

        self.revision_notice.manifest.clone_from(&rendered.manifest);
        if let Some(inputs) = &rendered.inputs {
            self.revision_notice.inputs = Some(inputs.id());
            self.revision_notice.is_input_rollback = self.is_input_rollback(inputs);
            self.note_sent_inputs(inputs);
        }

        let files = Arc::clone(&rendered.files);
        let items = rendered.items.clone();
        let inputs = rendered.inputs.clone();
        self.rendered = Some(rendered);

        let written = self.write(assigned, &files).await;
        // The files are in place, even if their program has failed.
        if let Ok(_)
        | Err(Blocked::NotWritten { effects: WriteEffects { are_files_written: true, .. }, .. }) = &written
        {
            self.revision_notice.is_input_rollback = false;
            self.note_written_inputs(inputs);
            self.publish_items(items);
        }
        self.check_items(written?)
    }

    /// Waits for the templates and the values of one revision, and renders the files and the items.
    async fn render_files(
        &mut self,
        assigned: &OwnAssignment,
        changes: u64,
    ) -> Result<RenderedFiles, Blocked> {
        let plan = match &assigned.planned {
            Planned::Plan(plan) => plan,
            Planned::Nothing => return Err(Blocked::Unplanned),
            Planned::Unreadable(fault) => {
                return Err(Blocked::failed(format!("the module's plan cannot be read: {fault}")));
            }
        };

        let templates = self.templates(assigned, &plan.templates).await;
        // A rollback may have begun while the templates were loading.
        self.signals.wait_until_released().await;
        let prepared = self.check(plan, &templates)?;

        // Plan, values and secrets arrive separately. This waits until they match.
        let (registry, found) = self.whole_revision(assigned, &prepared.wants).await;
        let groups = assigned.scope.as_ref().and_then(|scope| scope.groups.as_deref());
        let plan = &plan.for_machine(&self.node.name, groups.unwrap_or_default());
        let mut values = Values { plan, registry, found };
        self.accept_revision(&prepared, &values)?;

        let items = self.render_items(&prepared, &mut values);
        let complete = values.complete(&prepared);
        let may_publish_items_without_files =
            complete.as_ref().is_err_and(|gap| Self::may_publish_items_without_files(assigned, gap));
        // Items that were rolled back are published at once, even if the files can't be rendered or written.
        if may_publish_items_without_files || self.is_item_rollback(&items) {
            self.publish_items(items.clone());
        }
        complete.inspect_err(|_| self.note_absent_secrets(assigned, &values.found))?;

        let files = self.render(&prepared, &values)?;
        let inputs = self.input_digests(assigned, &values.found);
        Ok(RenderedFiles {
            changes,
            manifest: self.revision_notice.manifest.clone(),
            files: files.into(),
            items,
            inputs,
        })
    }

    /// A module is not applied if the broker doesn't take its items.
    fn check_items(&self, applied: Option<Applied>) -> Result<Option<Applied>, Blocked> {
        let Some((collection, fault)) = self.node.records().item_fault(&self.name) else {
            return Ok(applied);
        };

        Err(match fault {
            RecordFault::Refused(why) => Blocked::NotWritten {
                reason: format!("item {collection}: {why}"),
                effects: applied.map_or_default(|applied| applied.effects),
            },
            RecordFault::Unavailable(_) => {
                Blocked::Missing([("item".to_owned(), collection, MissingReason::NoAnswer)].into())
            }
        })
    }

    /// Loads the templates. Retries until they are available; a new assignment cancels this.
    async fn templates(&mut self, assigned: &OwnAssignment, plan: &TemplatesPlan) -> Arc<Templates> {
        if let Some((known, templates)) = &self.templates
            && known == plan
        {
            return Arc::clone(templates);
        }

        let missing = |why| [("templates".to_owned(), plan.reference.to_string(), why)];
        self.report_missing(ModuleState::Fetching, missing(MissingReason::NotLoaded));
        self.signals.begin_wait(self.revision);

        let mut connects = self.node.connects.clone();
        let mut failures = 0;
        loop {
            connects.mark_unchanged();
            let Unavailable { error, retry } = match self.node.templates.get(plan).await {
                Ok(templates) => {
                    self.signals.end_wait();
                    self.templates = Some((plan.clone(), Arc::clone(&templates)));
                    return templates;
                }
                Err(unavailable) => unavailable,
            };

            let now = self.node.timers.now();
            let retry = retry.map(|backoff| now.mono + backoff.delay(failures));
            failures = failures.saturating_add(1);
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
            // The result isn't needed: the report above stays, and the engine logs what it could not roll
            // back.
            self.announce_blocked(assigned, Blocked::Missing(missing(MissingReason::NoAnswer).into())).await;
            let retry = retry.or(self.revision_notice.retry_at.take());

            tokio::select! {
                // If there is no retry, only another plan can help.
                () = self.node.timers.sleep_until(retry) => {}
                Ok(()) = connects.changed(), if retry.is_some() => {}
            }
        }
    }

    /// Checks the plan with its templates and records the values that it needs. The result is kept until the
    /// registry changes, which names the owners of the values.
    fn check(&mut self, plan: &Plan, templates: &Templates) -> Result<Arc<Prepared>, Blocked> {
        let registry = self.node.registry();
        if let Some(checked) = &self.checked
            && Arc::ptr_eq(&checked.registry, &registry)
        {
            return checked.result.clone().map_err(Blocked::failed);
        }

        let node = &self.node.name;
        let module = &self.name;
        let checked = check::read(&plan.contents, templates).and_then(|sources| {
            let needs = check::needs(node, module, plan, &sources, &registry);
            self.node.record(|records| records.set_needs(module, needs));
            check::prepare(node, module, plan, sources)
        });
        let checked = checked.map(Arc::new).map_err(|error| error.to_string());

        // An invalid plan changes no items, unless a rollback has brought it back.
        if checked.is_err() && self.has_rolled_back_revision(&self.name) {
            self.publish_items(OwnItems::default());
        }

        self.checked = Some(CheckedPlan { registry, result: checked.clone() });
        checked.map_err(Blocked::failed)
    }

    /// Renders all files. An item that can't be rendered is an error, too.
    fn render(&mut self, prepared: &Prepared, values: &Values<'_>) -> Result<Vec<RenderedContent>, Blocked> {
        let refused = |error: CheckError| Blocked::failed(error.to_string());

        let mut skipped = Skipped::new();
        let mut files = Vec::new();
        for file in &prepared.files {
            let content = values.render(&file.rendered, &mut skipped).map_err(refused)?;
            files.push(RenderedContent::new(file, content));
        }
        for item in &prepared.items {
            values.render_item(&item.collection, &item.rendered).map_err(refused)?;
        }

        for (credential, why) in skipped.difference(&self.skipped) {
            tracing::warn!(module = self.name, credential, why, "skipped a consumer of this provider module");
        }
        self.skipped = skipped;
        Ok(files)
    }

    /// Sends the engine the files that it doesn't have yet, or all of them if a full write is due.
    async fn write(
        &mut self,
        assigned: &OwnAssignment,
        files: &[RenderedContent],
    ) -> Result<Option<Applied>, Blocked> {
        self.announce_write(assigned).await?;

        // The last report may belong to an older plan or to a wait. Then send everything again, to get a
        // result to report.
        let is_reported = self.last_report.as_ref().is_some_and(|last| {
            last.revision == assigned.revision && matches!(last.outcome, Outcome::Applied { .. })
        });
        if !is_reported {
            self.writing.needs_full_write = true;
        }

        let now = self.node.timers.now().mono;
        let Some((sent, files)) = self.writing.begin(now, files, &self.node.digest_key) else {
            return Ok(None);
        };

        self.node.statuses.set_state(&self.name, ModuleState::Writing);
        if self.writing.note_if_changed(assigned.revision, &sent) {
            self.node.statuses.begin_change(&self.name);
        }

        let request =
            Write { module: self.name.clone(), plan: assigned.digest, revision: assigned.revision, files };
        let began = Instant::now();
        // Once the engine has the files, a reported wait is over. An earlier result holds until the next one.
        let has_waited =
            self.last_report.as_ref().is_some_and(|last| matches!(last.outcome, Outcome::Waiting { .. }));
        let on_sent = || {
            if has_waited {
                self.signals.outdate_report();
            }
        };
        let answer = self.node.engine.write(request, on_sent).await;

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
            self.engine_failures = 0;
        }

        // The delay of the next change depends on when a file was last written or a program last notified.
        let mut note_effects = |effects: WriteEffects| {
            debounce.finished(effects.has_changed_file || effects.has_notified_program);
            if effects.has_notified_program {
                debounce.notified(now.mono);
            }
        };

        match result {
            Ok(None) => {
                note_effects(WriteEffects::default());
                self.node.statuses.set_state(&self.name, ModuleState::Applied);
            }
            Ok(Some(Applied { files, programs, effects })) => {
                note_effects(effects);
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
            Err(Blocked::NotWritten { reason, effects }) => {
                note_effects(effects);
                let retry_at =
                    self.writing.next_full_write(now.mono).map(|full_write_at| now.wall_at(full_write_at));
                self.report(ModuleState::Failed, Outcome::failed(&reason, retry_at));
                if effects.has_failed_action {
                    self.node.statuses.set_failed_action(&self.name);
                }
            }
            Err(Blocked::Engine(why)) => {
                self.report_missing(ModuleState::Writing, [("engine".to_owned(), String::new(), why)]);
                let delay = RetryDelays::ENGINE.delay(self.engine_failures);
                self.engine_failures = self.engine_failures.saturating_add(1);
                return Some(now.mono + delay);
            }
        }
        None
    }

    /// Waits until the module must be reconciled again.
    async fn wait(&mut self, debounce: &mut Debounce, retry: Option<Duration>) {
        let timers = &self.node.timers;
        // Once a minute all files are sent, so that the engine can restore those that were edited.
        let mut full_write_at = self.writing.next_full_write(timers.now().mono);

        loop {
            tokio::select! {
                biased;
                () = timers.sleep_until(full_write_at) => {
                    self.writing.needs_full_write = true;
                    // Pending changes are processed within a second, and the other files with them.
                    if debounce.due().is_none() {
                        return;
                    }
                    full_write_at = None;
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
        self.note_written_inputs(None);
        self.node.record(|records| records.remove(&self.name));
    }

    /// Reports what the module waits for. Values that were already missing keep their start time, even if the
    /// reason has changed.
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
            version: self.node.engine.versions().oldest(),
            revision: self.revision,
            at: self.node.timers.now().wall,
            outcome,
        };
        if !matches!(report.outcome, Outcome::Waiting { .. }) {
            self.missing_since.clear();
        }

        let is_repeated =
            |last: &Report| last.equals_except_time(&report) || is_unchanged_write(last, &report);
        if self.last_report.as_deref().is_some_and(is_repeated) {
            self.node.statuses.set_state(&self.name, state);
            return;
        }

        let report = Arc::new(report);
        self.last_report = Some(Arc::clone(&report));
        log_outcome(&self.name, &report.outcome);
        self.node.statuses.set_report(&self.name, state, &report);
        self.node.record(|records| records.set_report(&self.name, report));
    }
}

fn log_outcome(module: &str, outcome: &Outcome) {
    match outcome {
        Outcome::Applied { files, .. } => tracing::info!(module, files = files.len(), "applied"),
        Outcome::Waiting { waiting } => {
            let names =
                waiting.iter().map(|value| format!("{} {} ({})", value.kind, value.name, value.why.name()));
            tracing::info!(module, "for" = names.collect::<Vec<_>>().join(", "), "waiting");
        }
        Outcome::Failed { reason, .. } => tracing::warn!(module, reason, "failed"),
        Outcome::Removed => tracing::info!(module, "removed"),
    }
}

/// Returns true if a successful write changed nothing and had the same contents as the one before.
fn is_unchanged_write(last: &Report, next: &Report) -> bool {
    let (Outcome::Applied { files: before, .. }, Outcome::Applied { files, programs }) =
        (&last.outcome, &next.outcome)
    else {
        return false;
    };

    let changed_nothing = programs.is_empty()
        && files.iter().all(|file| matches!(file.action, Action::Unchanged | Action::Kept));
    let old_digests = before.iter().map(|file| (&file.path, &file.digest));
    let new_digests = files.iter().map(|file| (&file.path, &file.digest));
    last.revision == next.revision && changed_nothing && new_digests.eq(old_digests)
}

#[cfg(test)]
mod tests;
