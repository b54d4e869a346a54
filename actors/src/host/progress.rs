//! The progress of a provisioning attempt: its own steps and its provider steps, with their times and errors.
//!
//! The attempt writes it. The scheduler reads it for operators and for the journal, even after the attempt's actor has
//! ended. The lock is never held for longer than it takes to copy the data, so a query never waits for a step.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quartermaster_kit::time::whole_ms;
use quartermaster_providers::steps::LedgerRecord;

use crate::journal::attempts::StepFailure;
use crate::journal::{AttemptRecord, Clocks, HelperRecord, ServerDetails, StepRecord};
use crate::model::{AttemptOutcome, AttemptResult, Step};

/// Maximum number of recorded steps. Each step is recorded once, and there are fewer than that.
const MAX_STEPS: usize = 32;
/// Maximum number of recorded provider steps per attempt.
const MAX_PROVIDER_STEPS: usize = 160;
/// Maximum number of failed provider steps whose explanation is kept. The latest ones count.
const MAX_FAILED_STEPS: usize = 3;
pub(super) const STEP_PREFIX: &str = "steps.";
pub(super) const UNDO_PREFIX: &str = "undo.";
/// The prefix of a step with `once` that the attempt has left outstanding.
pub(super) const OUTSTANDING_PREFIX: &str = "owed.";

/// Progress of a step of the attempt, of a provider step, or of its undo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepProgress {
    pub name: Cow<'static, str>,
    pub tries: u32,
    pub began: Instant,
    /// Duration of the step; `None` while it is running.
    pub took: Option<Duration>,
    /// Error of the last failed try.
    pub error: Option<String>,
}

impl StepProgress {
    fn new(name: Cow<'static, str>, began: Instant) -> Self {
        Self { name, tries: 0, began, took: None, error: None }
    }

    fn start_try(&mut self) {
        self.tries += 1;
        self.took = None;
    }

    /// Ends the step. Without an error, that of an earlier try is kept.
    fn end(&mut self, error: Option<&str>, now: Instant) {
        self.took = Some(now.duration_since(self.began));
        if let Some(error) = error {
            self.error = Some(error.to_owned());
        }
    }
}

#[derive(Debug, Default)]
struct ProgressData {
    /// The attempt's own steps, such as its requests to the server, oldest first.
    steps: Vec<StepProgress>,
    /// Provider steps and their undo.
    provider_steps: Vec<StepProgress>,
    helper: Option<HelperRecord>,
    /// What the server has reported and was sent, as operators see it.
    details: Option<ServerDetails>,
    /// The providers' explanations of failed steps: their `detail` and standard error.
    failed_steps: Vec<StepFailure>,
    /// How the attempt would have ended without its rollback. `None` if there was no rollback.
    rollback_cause: Option<AttemptOutcome>,
}

/// The progress of an attempt. Clones share the same data.
#[derive(Debug, Clone, Default)]
pub struct AttemptProgress(Arc<Mutex<ProgressData>>);

impl AttemptProgress {
    fn lock(&self) -> MutexGuard<'_, ProgressData> {
        self.0.lock()
    }

    /// Records that the attempt is in try number `tries` of one of its own steps; `error` is the error of the previous
    /// try. These steps run one at a time, so a different step ends the one that was running.
    pub fn note(&self, step: Step, tries: u32, error: Option<&str>, now: Instant) {
        let mut progress = self.lock();
        if let Some(running) = progress.steps.last_mut()
            && running.took.is_none()
        {
            if running.name == step.name() {
                running.tries = tries;
                running.error = error.map(ToOwned::to_owned);
                return;
            }
            running.end(None, now);
        }

        if progress.steps.len() < MAX_STEPS {
            let name = Cow::Borrowed(step.name());
            let error = error.map(ToOwned::to_owned);
            progress.steps.push(StepProgress { name, tries, began: now, took: None, error });
        }
    }

    /// Records that the current step has ended, and the attempt with it. `error` is set if the step failed.
    pub fn close(&self, error: Option<&str>, now: Instant) {
        if let Some(last) = self.lock().steps.last_mut()
            && last.took.is_none()
        {
            last.end(error, now);
        }
    }

    /// Updates the progress of a provider step, or of its undo, from a new record in the server's ledger.
    pub(crate) fn note_ledger_record(&self, record: &LedgerRecord, now: Instant) {
        let (prefix, step, has_ended, error) = match record {
            LedgerRecord::Sent { step, .. } => (STEP_PREFIX, step, false, None),
            LedgerRecord::Ok { step, .. } => (STEP_PREFIX, step, true, None),
            LedgerRecord::Failed { step, error, .. } => (STEP_PREFIX, step, true, Some(error.as_str())),
            LedgerRecord::UndoSent { step, .. } => (UNDO_PREFIX, step, false, None),
            LedgerRecord::Undone { step, .. } => (UNDO_PREFIX, step, true, None),
            LedgerRecord::UndoFailed { step, error, .. } => (UNDO_PREFIX, step, true, Some(error.as_str())),
            LedgerRecord::NotSent { step, index } => {
                // Only the calls of an undo have an index.
                let prefix = if index.is_some() { UNDO_PREFIX } else { STEP_PREFIX };
                (prefix, step, true, Some("stopped before it was sent"))
            }
            LedgerRecord::Began { .. }
            | LedgerRecord::Skipped { .. }
            | LedgerRecord::Undoing { .. }
            | LedgerRecord::Decided => {
                return;
            }
        };

        let name = format!("{prefix}{step}");
        let update = |step: &mut StepProgress| {
            if has_ended {
                step.end(error, now);
            } else {
                step.start_try();
            }
        };

        let mut progress = self.lock();
        if let Some(existing) = progress.provider_steps.iter_mut().rev().find(|step| step.name == name) {
            update(existing);
        } else if progress.provider_steps.len() < MAX_PROVIDER_STEPS {
            let mut step = StepProgress::new(Cow::Owned(name), now);
            update(&mut step);
            progress.provider_steps.push(step);
        }
    }

    /// Ends a provider step whose answer is no longer awaited.
    pub(super) fn note_given_up(&self, step: &str, error: &str, now: Instant) {
        let name = format!("{STEP_PREFIX}{step}");
        if let Some(running) = self.lock().provider_steps.iter_mut().rev().find(|step| step.name == name) {
            running.end(Some(error), now);
        }
    }

    /// Notes that the attempt continues without this step, which remains outstanding.
    pub(super) fn note_outstanding(&self, step: &str, error: &str, now: Instant) {
        let mut outstanding = StepProgress::new(format!("{OUTSTANDING_PREFIX}{step}").into(), now);
        outstanding.end(Some(error), now);
        self.lock().provider_steps.push(outstanding);
    }

    /// Stores the exit status, duration and standard error of the helper.
    pub(crate) fn note_helper(&self, helper: Option<HelperRecord>) {
        self.lock().helper = helper;
    }

    pub(super) fn note_failed_step(&self, failed: StepFailure) {
        let steps = &mut self.lock().failed_steps;
        if steps.len() == MAX_FAILED_STEPS {
            steps.remove(0);
        }
        steps.push(failed);
    }

    /// Drops the explanation of an earlier try.
    pub(super) fn forget_failed_step(&self, step: &str) {
        self.lock().failed_steps.retain(|failed| failed.step != step);
    }

    pub(crate) fn take_failed_steps(&self) -> Vec<StepFailure> {
        std::mem::take(&mut self.lock().failed_steps)
    }

    pub(super) fn note_rollback_cause(&self, instead_of: AttemptOutcome) {
        self.lock().rollback_cause = Some(instead_of);
    }

    /// How the attempt would have ended without its renewal rollback. `None` if there was no rollback.
    pub(crate) fn rollback_cause(&self) -> Option<AttemptOutcome> {
        self.lock().rollback_cause.clone()
    }

    pub(super) fn note_details(&self, details: ServerDetails) {
        self.lock().details = Some(details);
    }

    pub(crate) fn take_details(&self) -> Option<ServerDetails> {
        self.lock().details.take()
    }

    /// The running step.
    pub fn current(&self) -> Option<StepProgress> {
        self.lock().steps.last().filter(|last| last.took.is_none()).cloned()
    }

    pub fn helper(&self) -> Option<HelperRecord> {
        self.lock().helper.clone()
    }

    /// The record of the attempt, which has been running for `took`.
    ///
    /// `attempt` starts at 1 after each success, and increases with each failure.
    pub fn attempt(&self, attempt: u32, attempt_id: u64, took: Duration, clocks: Clocks) -> AttemptRecord {
        let Clocks { now, wall_ms } = clocks;
        let took_ms = whole_ms(took);
        AttemptRecord {
            attempt,
            attempt_id,
            began_ms: wall_ms.saturating_sub_unsigned(took_ms),
            took_ms,
            ending: AttemptResult::Running,
            cause: None,
            error: None,
            steps: self.records(now, wall_ms),
            helper: self.helper(),
        }
    }

    /// All steps in the journal's format; `wall_ms` is the wall-clock time at `now`.
    pub fn records(&self, now: Instant, wall_ms: i64) -> Vec<StepRecord> {
        let progress = self.lock();
        let record = |step: &StepProgress| StepRecord {
            step: step.name.to_string(),
            tries: step.tries,
            began_ms: wall_ms.saturating_sub_unsigned(whole_ms(now.duration_since(step.began))),
            took_ms: whole_ms(step.took.unwrap_or_else(|| now.duration_since(step.began))),
            error: step.error.clone(),
        };

        let mut records: Vec<StepRecord> =
            progress.steps.iter().chain(&progress.provider_steps).map(record).collect();
        // Stable, so the order of the attempt's own steps does not change.
        records.sort_by_key(|record| record.began_ms);
        records
    }
}
