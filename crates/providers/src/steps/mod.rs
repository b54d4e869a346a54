//! Runs provider steps in order, and undoes them in reverse order if the run fails. A provisioning attempt runs the
//! steps for its server, and `quartermaster steps` runs them from a file; this module knows about neither.
//!
//! A record is written before and after each call (`record.rs`), and `ledger.rs` computes from the records what was
//! done. The next action always follows from the records, so an interrupted run or undo continues where they end.
//! If a step was sent but not answered, its outcome is determined first.
//!
//! `call.rs` makes one call, with its retries and unknown outcomes. `expression` evaluates the `${…}` placeholders
//! in values.

mod call;
pub(crate) mod config;
pub(crate) mod earlier;
mod expression;
mod inserted;
mod ledger;
mod record;
pub(crate) mod reopen;
pub(crate) mod resolve;
mod retry;
mod scope;
#[cfg(test)]
mod tests;

pub use self::config::{StepConfig, StepsConfig};
pub use self::earlier::{EarlierRun, OutputPath, output_path, select_outputs};
pub use self::reopen::continue_run;
pub use self::resolve::{KnownStep, ResolvedStep, StepProblem, failing_at_renewal, resolve_steps};
pub use call::{Boxed, Providers, StepCall, StepPort};
pub use config::{OnFailure, StepError};
pub use expression::{BinaryOperator, PartialValue, Scope, StepFunction, StepReference, StepTemplate};
pub use inserted::{Insertion, InsertionError, InsertionProblem, InsertionResult, TracedValue};
pub(crate) use ledger::UndoState;
pub use ledger::{EntryState, Ledger, StepEntry, StepLog, UnresolvedReason, UnresolvedStep};
pub use record::LedgerRecord;
pub use retry::StepRetry;
pub use scope::{helper_secrets, mask, referenced_values};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{Members, UndoRequest};

use self::call::{CallEnd, PendingCall, error_for_record};

/// How often a call that waits for its next attempt checks whether it may still start.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Writes a record to the journal. Completes when it is on disk, or at once if there is no journal.
pub type WriteRecord = Arc<dyn Fn(LedgerRecord) -> Boxed<()> + Send + Sync>;
/// Returns true if no further step may start.
pub type StopCheck = Arc<dyn Fn() -> bool + Send + Sync>;
/// Called for each record after it is written.
pub type RecordObserver = Arc<dyn Fn(&LedgerRecord, &Ledger) + Send + Sync>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepSpec {
    pub name: String,
    /// The provider's name in the configuration.
    pub provider: String,
    pub action: String,
    pub attrs: StepTemplate,
    /// The condition; `None` means that the step always runs.
    pub when: Option<StepTemplate>,
    /// Timeout of one call; `None` uses that of the action or the provider.
    pub timeout: Option<Duration>,
    /// Whether to ask the provider how to undo the step.
    pub undo: UndoRequest,
    /// Maximum number of attempts, as long as the step was certainly not executed.
    pub tries: u32,
    pub retry: StepRetry,
    /// Continue with the next step if this one fails.
    pub ignore_failure: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepsOutcome {
    /// All steps succeeded, were skipped, or failed with `ignore_failure`.
    AllDone,
    Failed {
        step: String,
        /// Contains no secrets.
        error: String,
        /// It is unknown whether the step was executed, and only an operator can find out.
        unknown: bool,
    },
    /// Stopped before the next step.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UndoResult {
    pub undone: usize,
    /// What could not be undone.
    pub left: Vec<UnresolvedStep>,
    /// True if an operator must check some of what is left. Another undo would not help.
    pub asks_operator: bool,
    /// True if it was stopped before its end.
    pub stopped: bool,
}

#[derive(Clone)]
pub struct StepContext {
    pub port: Arc<dyn StepPort>,
    /// What the records say so far. Only its current owner can add to it.
    pub log: StepLog,
    /// The number of the provisioning attempt. An attempt that replaces it takes the log over.
    pub owner: u64,
    pub write: WriteRecord,
    pub stops: StopCheck,
    pub told: RecordObserver,
    /// Hides secrets in error messages.
    pub mask: Arc<dyn Fn(&str) -> String + Send + Sync>,
    /// The wall clock, in Unix milliseconds.
    pub wall_ms: fn() -> i64,
}

impl StepContext {
    /// Writes a record. Returns false if the log has another owner now; the caller must then stop.
    pub async fn write(&self, record: LedgerRecord) -> bool {
        if !self.log.write(self.owner, &record) {
            return false;
        }

        (self.write)(record.clone()).await;
        if !self.log.is_owned_by(self.owner) {
            return false;
        }

        self.log.look(|ledger| (self.told)(&record, ledger));
        true
    }

    /// Waits before the next attempt of a call. Returns false if it may not start any more.
    async fn wait(&self, mut delay: Duration) -> bool {
        while !(self.stops)() {
            if delay.is_zero() {
                return true;
            }
            let part = delay.min(STOP_CHECK_INTERVAL);
            tokio::time::sleep(part).await;
            delay = delay.saturating_sub(part);
        }
        false
    }

    /// Runs the steps that the log doesn't show as finished. `roots` are the values that steps can refer to, besides
    /// the outputs of earlier steps. Returns `None` if the log has another owner now.
    pub async fn run(&self, specs: &[StepSpec], roots: Members) -> Option<StepsOutcome> {
        self.run_after(specs, roots, &EarlierRun::default()).await
    }

    async fn run_after(
        &self,
        specs: &[StepSpec],
        roots: Members,
        earlier: &EarlierRun,
    ) -> Option<StepsOutcome> {
        let mut scope = Scope::known(roots);

        for spec in specs {
            let failed = |error, unknown| StepsOutcome::Failed { step: spec.name.clone(), error, unknown };
            let entry = self.log.look(|ledger| ledger.entry(&spec.name).cloned());

            match entry.as_ref().map(|entry| &entry.state) {
                Some(EntryState::Failed { error, .. }) if !spec.ignore_failure => {
                    return Some(failed(error.clone(), false));
                }
                Some(EntryState::Done(..) | EntryState::Failed { .. }) => continue,
                None if self.log.look(|ledger| ledger.skipped.contains(&spec.name)) => continue,
                Some(EntryState::Sent) | None => {}
            }

            if (self.stops)() {
                return Some(StepsOutcome::Stopped);
            }

            let outputs = earlier.outputs.clone().into_iter().chain(self.log.look(Ledger::outputs));
            scope.steps = outputs.map(|(step, outputs)| (step, PartialValue::Known(outputs))).collect();
            let prepared = match entry {
                // It was sent before an interruption, so its outcome has to be found out first.
                Some(entry) => Ok(Some(PendingCall {
                    retry: spec.retry.clone(),
                    ..interrupted_call(&entry, spec.undo, spec.timeout, spec.tries)
                })),
                None => self.prepare_call(spec, &scope, earlier),
            };

            let mut pending = match prepared {
                Ok(Some(pending)) => pending,
                // Recorded, so that later steps see that this one has no outputs.
                Ok(None) => {
                    self.record_skip(spec, None).await?;
                    continue;
                }
                Err(error) if spec.ignore_failure => {
                    self.record_skip(spec, Some(error)).await?;
                    continue;
                }
                Err(error) => return Some(failed(error, false)),
            };

            match self.call(&mut pending).await? {
                CallEnd::Stopped => return Some(StepsOutcome::Stopped),
                CallEnd::Failed(error) if !spec.ignore_failure => return Some(failed(error, false)),
                CallEnd::Unknown { why, may_resolve_later } if !spec.ignore_failure => {
                    return Some(failed(why, !may_resolve_later));
                }
                CallEnd::Done | CallEnd::Failed(_) | CallEnd::Unknown { .. } => {}
            }
        }

        Some(StepsOutcome::AllDone)
    }

    async fn record_skip(&self, spec: &StepSpec, why: Option<String>) -> Option<()> {
        self.write(LedgerRecord::Skipped { step: spec.name.clone(), why }).await.then_some(())
    }

    /// Evaluates the step's condition and attributes. Returns `None` if the condition is false.
    fn prepare_call(
        &self,
        spec: &StepSpec,
        scope: &Scope,
        earlier: &EarlierRun,
    ) -> Result<Option<PendingCall>, String> {
        let step = resolve::resolve_step(spec, None, self.port.is_builtin(&spec.provider), scope);
        // A skipped step doesn't read its attributes.
        let read = spec.when.iter().chain((step.runs != Some(false)).then_some(&spec.attrs));
        if let Some(why) = earlier.dropped_output(read) {
            return Err(error_for_record(&why));
        }
        if let Some(problem) = step.problems.first() {
            return Err(error_for_record(&problem.to_string()));
        }
        if step.runs != Some(true) {
            return Ok(None);
        }
        let attrs = step.known_attrs().ok_or("attrs: the value of an attribute could not be determined")?;

        let call = StepCall {
            step: spec.name.clone(),
            provider: spec.provider.clone(),
            action: spec.action.clone(),
            attrs,
            undo: spec.undo,
            is_undo: false,
            key: format!("{}/{}", self.log.look(|ledger| ledger.run().to_owned()), spec.name),
            attempt: 0,
            timeout: spec.timeout,
        };
        Ok(Some(PendingCall {
            call,
            undo_index: None,
            tries: spec.tries,
            retry: spec.retry.clone(),
            is_outcome_unknown: false,
            has_readable_attrs: true,
        }))
    }

    /// Undoes all steps, newest first. Steps with an unknown outcome are resolved first. `tries` is the maximum
    /// number of attempts per call; `why` is recorded as the reason. Returns `None` if the log has another owner now.
    pub async fn undo(&self, why: &str, tries: u32) -> Option<UndoResult> {
        let is_new = self.log.look(|ledger| ledger.undo_reason().is_none() && !ledger.is_empty());
        if is_new && !self.write(LedgerRecord::Undoing { why: why.to_owned() }).await {
            return None;
        }

        let mut result = UndoResult::default();
        // The calls that failed, or whose outcome is still unknown.
        let mut given_up = BTreeSet::new();
        while let Some(mut pending) = self.log.look(|ledger| next_to_undo(ledger, &given_up, tries)) {
            let end = if (self.stops)() { CallEnd::Stopped } else { self.call(&mut pending).await? };
            match end {
                // Without an `undo_index`, the call has only found out the outcome of the step itself.
                CallEnd::Done => result.undone += usize::from(pending.undo_index.is_some()),
                CallEnd::Stopped => {
                    result.stopped = true;
                    break;
                }
                end => {
                    result.asks_operator |= matches!(end, CallEnd::Unknown { may_resolve_later: false, .. });
                    given_up.insert((pending.call.step, pending.undo_index));
                }
            }
        }

        result.left = self.log.look(Ledger::left);
        // `Lost`: the stored undo calls can't be read, so trying again won't help.
        let is_lost = result.left.iter().any(|left| left.why == UnresolvedReason::Lost);
        result.asks_operator = is_lost || (result.asks_operator && !result.left.is_empty());
        Some(result)
    }
}

/// A step that was sent before an interruption.
fn interrupted_call(
    entry: &StepEntry,
    undo: UndoRequest,
    timeout: Option<Duration>,
    tries: u32,
) -> PendingCall {
    let call = StepCall {
        step: entry.step.clone(),
        provider: entry.provider.clone(),
        action: entry.action.clone(),
        attrs: entry.attrs.clone().unwrap_or_default(),
        undo,
        is_undo: false,
        key: entry.key.clone(),
        attempt: entry.attempts,
        timeout,
    };
    PendingCall {
        call,
        undo_index: None,
        tries,
        retry: StepRetry::DEFAULT,
        is_outcome_unknown: true,
        has_readable_attrs: entry.attrs.is_some(),
    }
}

/// Returns the next call of an undo: of the newest step that isn't undone, to resolve its outcome or to undo
/// it.
fn next_to_undo(
    ledger: &Ledger,
    given_up: &BTreeSet<(String, Option<usize>)>,
    tries: u32,
) -> Option<PendingCall> {
    ledger.entries().iter().rev().find_map(|entry| undo_call(entry, given_up, tries))
}

/// Like [`next_to_undo`], for one step.
fn undo_call(
    entry: &StepEntry,
    given_up: &BTreeSet<(String, Option<usize>)>,
    tries: u32,
) -> Option<PendingCall> {
    let may_try = |entry: &StepEntry, index| !given_up.contains(&(entry.step.clone(), index));
    let undos = match &entry.state {
        EntryState::Sent => {
            // The step may have to be repeated to find out its outcome. Then its undo is needed.
            // With 0 tries, a step that turns out to have failed is not tried again.
            let pending = || interrupted_call(entry, UndoRequest::Auto, None, 0);
            return may_try(entry, None).then(pending);
        }
        EntryState::Done(_, undos) | EntryState::Failed { undo: undos, .. } => undos.as_ref()?,
    };

    // The undo calls of a step must run in order, so a failed one blocks the next ones.
    let (index, undo) = undos.iter().enumerate().find(|(_, undo)| undo.state != UndoState::Done)?;
    let call = StepCall {
        step: entry.step.clone(),
        provider: entry.provider.clone(),
        action: undo.call.action.clone(),
        attrs: undo.call.attrs.clone(),
        undo: UndoRequest::Never,
        is_undo: true,
        key: format!("{}/undo/{index}", entry.key),
        attempt: undo.attempts,
        timeout: None,
    };

    let is_outcome_unknown = undo.state == UndoState::Sent;
    let pending = PendingCall {
        call,
        undo_index: Some(index),
        tries,
        retry: StepRetry::DEFAULT,
        is_outcome_unknown,
        has_readable_attrs: true,
    };
    may_try(entry, Some(index)).then_some(pending)
}
