//! Runs a provider step with `once` only one time for each server, whichever instance provisions it.
//!
//! `provider_steps.rs` runs all steps through this module. The server's record, which all instances share, says which
//! of these steps are done or outstanding. Records can be lost, forged or replayed, so a step that this instance's
//! journal has as done always counts as done. If neither knows a step, it only runs for a server that has never been
//! in service.
//!
//! An attempt uses this module in this order:
//!
//! 1. `plan_once_steps` marks the steps of a new server as outstanding. An attempt that continues an interrupted one
//!    uses `resume_once_steps`.
//! 2. `run_due_steps` runs the steps, and skips those with `once` that are not due.
//! 3. `share_once_step` copies each success and each undo to the record, whose part for these steps is `OnceSteps`.
//!
//! Steps are stored in two more places, which only this instance has. The *ledger* has the provider calls and outputs
//! of the provisioning that is under way, and the journal's *history* has the names of the steps that earlier attempts
//! ran.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_kit::provider::{Members, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_providers::steps::{
    EarlierRun, EntryState, Ledger, LedgerRecord, StepContext, StepSpec, StepsOutcome, StopCheck,
    continue_run,
};
use tokio::time::{Instant, sleep};

use super::attempt::Attempt;
use super::progress::{OUTSTANDING_PREFIX, STEP_PREFIX};
use super::provider_steps::{IS_NEW_SERVER, UNDO_TRIES};
use super::{AttemptContext, Resume};
use crate::journal::AttemptRecord;
use crate::model::{AttemptResult, Step};
use crate::servers::OnceSteps;

/// The delay before a failed write of the server's record is repeated.
const WRITE_AGAIN_AFTER: Duration = Duration::from_secs(1);

impl AttemptContext {
    /// Copies the steps that are done from the ledger of an unfinished provisioning into the server's record.
    ///
    /// The record lacks them if it is from an earlier release, or has lost its encrypted part. A ledger is ignored if
    /// its server had already been in service, or if its steps are being undone.
    pub(crate) fn copy_ledger_to_record(&self, host: &Identity, ledger: &Ledger) {
        let store = &self.tracker.store;
        if !store.has_once_steps() || !is_for_new_server(ledger.scope()) || ledger.undo_reason().is_some() {
            return;
        }

        // Of a finished step's outputs, the record keeps those that other steps refer to.
        let record_knows_no_steps = store.once_steps(host).is_none();
        let referenced_outputs = self.settings.steps.referenced_outputs();
        store.change_once_steps(host, |once| {
            for entry in ledger.entries().iter().filter(|entry| store.runs_once(&entry.step)) {
                if let EntryState::Done(outputs, _) = &entry.state {
                    once.finish(&entry.step, outputs.as_ref(), &referenced_outputs);
                }
            }
            // The steps after `configure` that are not done are still to run.
            if record_knows_no_steps {
                self.mark_outstanding(once, &self.settings.steps.after);
            }
        });
    }

    fn mark_outstanding(&self, once: &mut OnceSteps, specs: &[StepSpec]) {
        for spec in specs.iter().filter(|spec| self.tracker.store.runs_once(&spec.name)) {
            once.mark_outstanding(&spec.name);
        }
    }

    /// Tells the other instances of a step that is done, or is about to be undone.
    pub(super) async fn share_once_step(
        &self,
        host: &Identity,
        record: &LedgerRecord,
        must_stop: &StopCheck,
    ) {
        let store = &self.tracker.store;
        match record {
            LedgerRecord::Ok { step, outputs, .. } if store.runs_once(step) => {
                let referenced_outputs = self.settings.steps.referenced_outputs();
                store
                    .change_once_steps(host, |once| once.finish(step, outputs.as_ref(), &referenced_outputs));
                // If this write fails, the record is written in the background.
                let _ = store.write_record(host).await;
            }
            LedgerRecord::UndoSent { step, .. } if store.runs_once(step) => {
                store.change_once_steps(host, |once| once.undo(step));
                // Store this before the undo, or another instance could skip a step that is no longer in effect.
                while store.write_record(host).await.is_err() && !must_stop() {
                    sleep(WRITE_AGAIN_AFTER).await;
                }
            }
            _ => {}
        }
    }
}

impl Attempt {
    /// Before an earlier attempt is continued or undone: waits for the shared records, and adds what our ledger
    /// knows.
    pub(super) async fn resume_once_steps(&self, resume: &Resume) {
        let store = &self.context.tracker.store;
        if !store.has_once_steps() || *resume == (Resume::Restart { sent: true }) {
            return;
        }

        // A record that has not been read yet is not missing. Each try waits for some seconds.
        while store.wait_until_read().await.is_err() && !self.stop.is_cancelled() {}
        if *resume != Resume::Undo {
            self.context.copy_ledger_to_record(&self.identity, &self.steps.log().ledger());
        }
    }

    /// Marks the steps of a new server as outstanding, except for those that the journal has as done.
    pub(super) fn plan_once_steps(&self, roots: &Members) {
        let context = &self.context;
        let store = &context.tracker.store;
        if !store.has_once_steps() {
            return;
        }

        let mut history = context.journal.history(&self.identity);
        // Only the attempts count that ended after the steps last became outstanding. Earlier ones were for a machine
        // that has been forgotten, or ran steps that were undone.
        let since = store.once_steps_since(&self.identity);
        history.retain(|attempt| {
            since.is_some_and(|since| attempt.began_ms.saturating_add_unsigned(attempt.took_ms) >= since.0)
        });

        store.change_once_steps(&self.identity, |once| {
            // The journal's attempts have no outputs of steps, so none are stored.
            for step in store.once_step_names().filter(|step| has_done(&history, step)) {
                once.finish(step, None, &BTreeSet::new());
            }
            if is_for_new_server(Some(roots)) {
                context.mark_outstanding(once, &context.settings.steps.before);
                context.mark_outstanding(once, &context.settings.steps.after);
            }
        });
    }

    /// Runs the steps that are due. Returns `None` if a newer attempt has replaced this one.
    ///
    /// A server that has been in service doesn't wait for an outstanding step that fails: that step and the later
    /// ones remain outstanding.
    pub(super) async fn run_due_steps(
        &self,
        context: &StepContext,
        specs: &[StepSpec],
        roots: Members,
    ) -> Option<StepsOutcome> {
        let store = &self.context.tracker.store;
        if !store.has_once_steps() {
            return continue_run(context, specs, roots, &EarlierRun::default(), UNDO_TRIES).await;
        }

        let once = store.once_steps(&self.identity).unwrap_or_default();
        let is_new_server = is_for_new_server(Some(&roots));
        // Set after an outstanding step has failed. The later steps with `once` are then skipped.
        let mut is_postponing = false;

        for spec in specs {
            let runs_once = store.runs_once(&spec.name);
            // A step is due if it is outstanding, or if the server is new and the step is not done.
            if runs_once && (is_postponing || !once.is_due(&spec.name, is_new_server)) {
                continue;
            }

            // This step gets the stored outputs of `once` steps from earlier attempts. Only steps of the first
            // provisioning see them: all steps of a new server, and outstanding ones. For others, they are null.
            let visible_steps = if is_new_server || runs_once { &once } else { &OnceSteps::default() };
            let mut earlier = visible_steps.earlier_run(store.once_step_names());
            // Reading an output that the record has dropped is an error, unless the step is in the ledger, which has
            // all of its outputs.
            earlier.incomplete.retain(|step, _| self.steps.log().look(|ledger| ledger.entry(step).is_none()));
            match continue_run(context, std::slice::from_ref(spec), roots.clone(), &earlier, UNDO_TRIES)
                .await?
            {
                StepsOutcome::AllDone => {
                    // A step that was skipped by its condition, or whose failure is ignored, is not outstanding any
                    // more. `share_once_step` has already recorded one that succeeded.
                    store.change_once_steps(&self.identity, |once| once.waive(&spec.name));
                }
                StepsOutcome::Failed { step, error, .. }
                    if runs_once && (!is_new_server || self.is_in_renewal()) =>
                {
                    tracing::warn!(host = %self.identity, "step {step} failed, and remains outstanding: {error}");
                    self.progress.note_outstanding(&step, &error, Instant::now().into_std());
                    is_postponing = true;
                }
                ended => return Some(ended),
            }
        }
        Some(StepsOutcome::AllDone)
    }

    /// After an undo the server starts over, also with the steps that have no undo of their own.
    pub(super) fn reset_once_steps(&self) {
        let ledger = self.steps.log().ledger();
        self.context.tracker.store.change_once_steps(&self.identity, |once| {
            for entry in ledger.entries() {
                once.undo(&entry.step);
            }
        });
    }
}

/// Whether the steps with these roots began for a server that had never been in service.
fn is_for_new_server(roots: Option<&Members>) -> bool {
    roots.and_then(|roots| roots.get(IS_NEW_SERVER)) == Some(&Value::from(true))
}

/// Whether one of these attempts, oldest first, has got past the step, and no undo may have followed.
///
/// An attempt lists each provider step that it has started with `STEP_PREFIX`. If the step failed and the attempt went
/// on without it, the step is also listed with `OUTSTANDING_PREFIX`.
fn has_done(history: &[AttemptRecord], step: &str) -> bool {
    let lists_step = |attempt: &AttemptRecord, name: &str| attempt.steps.iter().any(|run| run.step == name);
    // An attempt is `Lost` if the instance, or a part of it, ended meanwhile. It may have undone steps.
    let mut since_undo = history.iter().rev().take_while(|attempt| {
        !lists_step(attempt, Step::Undo.name()) && attempt.ending != AttemptResult::Lost
    });

    since_undo.any(|attempt| {
        let mut sent: Vec<_> =
            attempt.steps.iter().filter_map(|run| run.step.strip_prefix(STEP_PREFIX)).collect();
        let is_finished = matches!(attempt.ending, AttemptResult::Provisioned | AttemptResult::Serving);
        // The last step of an unfinished attempt may have failed.
        if !is_finished {
            sent.pop();
        }
        sent.contains(&step) && !lists_step(attempt, &format!("{OUTSTANDING_PREFIX}{step}"))
    })
}
