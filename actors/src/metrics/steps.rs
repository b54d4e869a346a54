//! Provider steps of a server.

use prometheus::IntCounterVec;

use super::recorder::{MetricFactory, Recorder, log_event, name, text};
use crate::steps::{Ledger, LedgerRecord};

/// Values of the label `result`.
const RESULTS: [&str; 8] =
    ["done", "failed", "skipped", "undone", "undo_failed", "left", "unknown", "given_up"];

pub(super) fn counters(make: &MetricFactory<'_>) -> prometheus::Result<IntCounterVec> {
    let help = "Steps of providers, and their undos, by result. Check left, where an undo failed and is retried, and unknown, where an operator must decide";
    make.counters("quartermaster_steps_total", help, ["result"], RESULTS.map(|result| [result]))
}

impl Recorder {
    /// A provider step was executed, skipped or undone, or failed.
    pub fn step_recorded(&self, host: &str, record: &LedgerRecord, ledger: &Ledger) {
        let step = record.step().unwrap_or_default();
        let entry = ledger.entry(step);
        let provider = entry.map_or("", |entry| entry.provider.as_str());
        let action = entry.map_or("", |entry| entry.action.as_str());
        let result = match record {
            LedgerRecord::Ok { ms, undo, .. } => {
                if undo.as_ref().is_some_and(Vec::is_empty) {
                    log_event!(self, info, host; "Step {step} done; it cannot be undone";
                        step, provider, action, took_ms = ms);
                } else {
                    log_event!(self, info, host; "Step {step} done"; step, provider, action, took_ms = ms);
                }
                "done"
            }
            LedgerRecord::Failed { error, clean, undo, .. } => {
                if *clean || undo.as_ref().is_some_and(|undo| !undo.is_empty()) {
                    log_event!(self, warn, host, error; "Step {step} failed: {error}"; step, provider);
                } else {
                    log_event!(self, warn, host, error; "Step {step} failed and may be partly done: {error}";
                        step, provider);
                }
                "failed"
            }
            LedgerRecord::Skipped { why: None, .. } => {
                log_event!(self, info, host; "Step {step} skipped"; step);
                "skipped"
            }
            LedgerRecord::Skipped { why: Some(why), .. } => {
                log_event!(self, warn, host, why; "Step {step} skipped: {why}"; step);
                "skipped"
            }
            LedgerRecord::Undone { .. } => {
                log_event!(self, info, host; "Step {step} undone"; step);
                "undone"
            }
            LedgerRecord::UndoFailed { error, .. } => {
                log_event!(self, warn, host, error; "Could not undo step {step}, will retry: {error}"; step);
                "undo_failed"
            }
            LedgerRecord::Undoing { why } => {
                return log_event!(self, warn, host, why; "Undoing the steps of {host}: {why}");
            }
            LedgerRecord::Decided => {
                return log_event!(self, warn, host; "An operator resolved the steps of {host}");
            }
            LedgerRecord::Began { .. }
            | LedgerRecord::Sent { .. }
            | LedgerRecord::UndoSent { .. }
            | LedgerRecord::NotSent { .. } => return,
        };
        self.metrics.steps.with_label_values(&[result]).inc();
    }

    /// Provider steps could not be undone. `asks_operator`: an operator has to check them; otherwise the undo is retried.
    pub fn step_left(&self, host: &str, what: &str, asks_operator: bool) {
        if asks_operator {
            self.metrics.steps.with_label_values(&["unknown"]).inc();
            log_event!(self, error, host, what; "Could not undo the steps of {host}; check them, then run `retry` or `forget`: {what}");
        } else {
            self.metrics.steps.with_label_values(&["left"]).inc();
            log_event!(self, error, host, what; "Could not undo the steps of {host}, will retry: {what}");
        }
    }

    /// Provider steps will never be undone, because their server was forgotten or claimed by another instance.
    pub fn step_given_up(&self, host: &str, what: &str) {
        self.metrics.steps.with_label_values(&["given_up"]).inc();
        log_event!(self, warn, host, what; "Not undoing the steps of {host}, which was forgotten or claimed by another instance: {what}");
    }
}
