//! Runs a step with `once` one time for a server, whichever instance has the cycle.
//!
//! The server's record says which of them are done or owed. Records can be lost, forged or replayed, so what our
//! journal has as done always counts. If neither knows a step, it is for a server that has never been in service.

use quartermaster_kit::provider::{Members, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_providers::internal::continue_run;
use quartermaster_providers::steps::{
    EntryState, Ledger, LedgerRecord, StepContext, StepSpec, StepTemplate, StepsOutcome,
};
use tokio::time::Instant;

use super::CycleContext;
use super::cycle::Cycle;
use super::progress::STEP;
use super::provider_steps::{IS_NEW, UNDO_TRIES};
use crate::journal::AttemptRecord;
use crate::model::AttemptResult;
use crate::rollout::OnceSteps;

impl CycleContext {
    /// Puts into the record what this ledger of an unfinished provisioning knows. The record lacks it if it is
    /// from an earlier release, or has lost its seal.
    pub(crate) fn note_ledger(&self, host: &Identity, ledger: &Ledger) {
        let records = &self.rollout.records;
        if !records.has_once_steps() || !is_new(ledger.scope()) || ledger.undo_reason().is_some() {
            return;
        }

        let is_unknown = records.once_steps(host).is_none();
        records.change_once_steps(host, |once| {
            for entry in ledger.entries().iter().filter(|entry| records.runs_once(&entry.step)) {
                if let EntryState::Done(outputs, _) = &entry.state {
                    once.finish(&entry.step, outputs.as_ref());
                }
            }
            if is_unknown {
                self.owe(once, &self.settings.steps.after);
            }
        });
    }

    fn owe(&self, once: &mut OnceSteps, specs: &[StepSpec]) {
        for spec in specs.iter().filter(|spec| self.rollout.records.runs_once(&spec.name)) {
            once.owe(&spec.name);
        }
    }

    /// Tells the other instances of a step that is done, or is about to be undone.
    pub(super) async fn share_step(&self, host: &Identity, record: &LedgerRecord) {
        let records = &self.rollout.records;
        match record {
            LedgerRecord::Ok { step, outputs, .. } if records.runs_once(step) => {
                records.change_once_steps(host, |once| once.finish(step, outputs.as_ref()));
            }
            LedgerRecord::UndoSent { step, .. } if records.runs_once(step) => {
                records.change_once_steps(host, |once| once.undo(step));
            }
            _ => return,
        }

        // After a failure, it is written in the background.
        let _ = records.write_record(host).await;
    }
}

impl Cycle {
    /// Notes the debts of a new server, and drops those that the journal knows to be paid.
    pub(super) fn plan_once_steps(&self, roots: &Members) {
        let context = &self.context;
        let records = &context.rollout.records;
        if !records.has_once_steps() {
            return;
        }

        let history = context.journal.history(&self.identity);
        records.change_once_steps(&self.identity, |once| {
            let since = once.owed_since.0;
            for step in once.owed().clone() {
                if history.iter().any(|attempt| has_done(attempt, &step, since)) {
                    once.finish(&step, None);
                }
            }

            if is_new(Some(roots)) {
                context.owe(once, &context.settings.steps.before);
                context.owe(once, &context.settings.steps.after);
            }
        });
    }

    /// Runs the steps that are due. A called server is out of service, so it doesn't wait for an owed step that
    /// fails: that and the later ones stay owed. Returns `None` if a newer cycle has replaced this one.
    pub(super) async fn run_due_steps(
        &self,
        context: &StepContext,
        specs: &[StepSpec],
        roots: Members,
    ) -> Option<StepsOutcome> {
        let records = &self.context.rollout.records;
        if !records.has_once_steps() {
            return continue_run(context, specs, roots, &Members::new(), UNDO_TRIES).await;
        }

        let once = records.once_steps(&self.identity).unwrap_or_default();
        let earlier = once.outputs();
        let due = self.skipping_once_steps(specs, |step| !once.is_due(step, is_new(Some(&roots))));
        let outcome = continue_run(context, &due, roots.clone(), &earlier, UNDO_TRIES).await?;

        match &outcome {
            StepsOutcome::AllDone => records.change_once_steps(&self.identity, |once| {
                for spec in specs {
                    once.waive(&spec.name);
                }
            }),
            StepsOutcome::Failed { step, error, .. } if records.runs_once(step) && self.is_in_renewal() => {
                tracing::warn!(host = %self.identity, "step {step} failed, and stays owed: {error}");
                self.progress.note_owed(step, error, Instant::now().into_std());
                let others = self.skipping_once_steps(specs, |_| true);
                return continue_run(context, &others, roots, &earlier, UNDO_TRIES).await;
            }
            StepsOutcome::Failed { .. } | StepsOutcome::Stopped => {}
        }
        Some(outcome)
    }

    /// Later steps may refer to a skipped one, so it stays in the list until the ledger knows it.
    fn skipping_once_steps(&self, specs: &[StepSpec], is_skipped: impl Fn(&str) -> bool) -> Vec<StepSpec> {
        let mut kept = Vec::new();
        for spec in specs {
            if !self.context.rollout.records.runs_once(&spec.name) || !is_skipped(&spec.name) {
                kept.push(spec.clone());
            } else if self.steps.look(|ledger| ledger.entry(&spec.name).is_none()) {
                kept.push(StepSpec { when: Some(StepTemplate::Literal(false.into())), ..spec.clone() });
            }
        }
        kept
    }

    /// After an undo the server starts over, also with the steps that have no undo of their own.
    pub(super) fn note_undone(&self) {
        let ledger = self.steps.ledger();
        self.context.rollout.records.change_once_steps(&self.identity, |once| {
            for entry in ledger.entries() {
                once.undo(&entry.step);
            }
        });
    }
}

/// Whether the steps with these roots began for a server that had never been in service.
fn is_new(roots: Option<&Members>) -> bool {
    roots.and_then(|roots| roots.get(IS_NEW)) == Some(&Value::from(true))
}

/// Whether the attempt has finished this step without an error, after a debt arose at `since_ms`.
fn has_done(attempt: &AttemptRecord, step: &str, since_ms: i64) -> bool {
    let is_finished = matches!(attempt.ending, AttemptResult::Provisioned | AttemptResult::Serving);
    let has_ended_since = attempt.began_ms.saturating_add_unsigned(attempt.took_ms) >= since_ms;
    let mut runs = attempt.steps.iter().filter(|run| run.step.strip_prefix(STEP) == Some(step));
    is_finished && has_ended_since && runs.any(|run| run.error.is_none())
}
