//! The metrics of providers, and the metrics and log lines of the provider steps that provisioning attempts run.
//!
//! Labels come from the configuration and from the actions in the providers' schemas, so the number of series is
//! bounded.

use prometheus::{HistogramVec, IntCounterVec, IntGaugeVec};
use quartermaster_providers::provider::ProviderEvent;
use quartermaster_providers::steps::{Ledger, LedgerRecord};

use super::{MetricFactory, Recorder, log_event, metric_group, name, set, text};

const PROVIDER_LABEL: &[&str] = &["provider"];

metric_group! {
    /// The metric families. Those without series aren't exported.
    ProviderMetrics {
        /// Completed calls. `code` is `ok`, an error code of the protocol, or `other`
        calls: IntCounterVec =
            counter_family("quartermaster_provider_calls_total", &["provider", "method", "action", "code"]),
        /// Duration of calls
        call_seconds: HistogramVec = histogram_family("quartermaster_provider_call_seconds", PROVIDER_LABEL),
        /// Time that calls spent in the queue
        wait_seconds: HistogramVec = histogram_family("quartermaster_provider_wait_seconds", PROVIDER_LABEL),
        /// Calls in progress
        open: IntGaugeVec = gauge_family("quartermaster_provider_open_calls", PROVIDER_LABEL),
        /// Calls waiting to be sent
        queued: IntGaugeVec = gauge_family("quartermaster_provider_queued_calls", PROVIDER_LABEL),
        /// Processes ready for calls
        ready: IntGaugeVec = gauge_family("quartermaster_provider_ready_processes", PROVIDER_LABEL),
        /// Processes that crashed, or were replaced to cancel a call
        restarts: IntCounterVec =
            counter_family("quartermaster_provider_restarts_total", &["provider", "why"]),
        /// Times that a crashing or unusable provider was disabled
        failures: IntCounterVec = counter_family("quartermaster_provider_failures_total", PROVIDER_LABEL),
        /// Responses that arrived too late
        late: IntCounterVec = counter_family("quartermaster_provider_late_answers_total", PROVIDER_LABEL),
        /// Invalid output lines, and responses that match no call
        bad_frames: IntCounterVec = counter_family("quartermaster_provider_bad_frames_total", PROVIDER_LABEL),
        /// Bytes exchanged with the provider
        bytes: IntCounterVec =
            counter_family("quartermaster_provider_bytes_total", &["provider", "direction"]),
        /// Excess lines of standard error that were not logged
        unlogged: IntCounterVec = counter_family("quartermaster_provider_stderr_dropped_total", PROVIDER_LABEL),
    }
}

impl ProviderMetrics {
    /// Creates the series of a provider, except those of its calls.
    pub(super) fn create_series(&self, name: &str) -> prometheus::Result<()> {
        for histograms in [&self.call_seconds, &self.wait_seconds] {
            histograms.get_metric_with_label_values(&[name])?;
        }
        for gauges in [&self.open, &self.queued, &self.ready] {
            gauges.get_metric_with_label_values(&[name])?;
        }
        for counters in [&self.failures, &self.late, &self.bad_frames, &self.unlogged] {
            counters.get_metric_with_label_values(&[name])?;
        }

        for why in ["crashed", "replaced"] {
            self.restarts.get_metric_with_label_values(&[name, why])?;
        }
        for direction in ["read", "written"] {
            self.bytes.get_metric_with_label_values(&[name, direction])?;
        }
        Ok(())
    }

    /// Counts an event of the provider `name`.
    pub(super) fn update(&self, name: &str, event: &ProviderEvent) {
        let provider = &[name];
        match event {
            ProviderEvent::Called(call) => {
                self.call_seconds.with_label_values(provider).observe(call.took.as_secs_f64());
                self.wait_seconds.with_label_values(provider).observe(call.waited.as_secs_f64());
                self.calls.with_label_values(&[name, call.method, &call.action, call.code]).inc();
            }
            ProviderEvent::Transferred(read, written) => {
                self.bytes.with_label_values(&[name, "read"]).inc_by(*read);
                self.bytes.with_label_values(&[name, "written"]).inc_by(*written);
            }
            ProviderEvent::Load(load) => {
                set(&self.open.with_label_values(provider), load.open);
                set(&self.queued.with_label_values(provider), load.queued);
                set(&self.ready.with_label_values(provider), load.ready);
            }
            ProviderEvent::Log(_, line) => self.unlogged.with_label_values(provider).inc_by(line.dropped),
            ProviderEvent::Crashed(..) => self.restarts.with_label_values(&[name, "crashed"]).inc(),
            ProviderEvent::Replaced(..) => self.restarts.with_label_values(&[name, "replaced"]).inc(),
            ProviderEvent::Failed(..) => self.failures.with_label_values(provider).inc(),
            ProviderEvent::LateAnswer(_) => self.late.with_label_values(provider).inc(),
            ProviderEvent::BadFrame(_) => self.bad_frames.with_label_values(provider).inc(),
            ProviderEvent::Ready(_) | ProviderEvent::Warning(..) | ProviderEvent::Ended(_) => {}
        }
    }
}

const STEP_RESULT_LABELS: [&str; 8] =
    ["done", "failed", "skipped", "undone", "undo_failed", "left", "unknown", "given_up"];

pub(super) fn step_counters(factory: &MetricFactory<'_>) -> prometheus::Result<IntCounterVec> {
    let help = "Provider steps and their undos. `left` will be retried, and `unknown` needs an operator";
    factory.counters("quartermaster_steps_total", help, ["result"], STEP_RESULT_LABELS.map(|result| [result]))
}

impl Recorder {
    /// A provider step was executed, skipped or undone, or failed.
    pub(crate) fn step_recorded(&self, host: &str, record: &LedgerRecord, ledger: &Ledger) {
        let step = record.step().unwrap_or_default();
        let entry = ledger.entry(step);
        let provider = entry.map_or("", |entry| entry.provider.as_str());
        let action = entry.map_or("", |entry| entry.action.as_str());

        let result = match record {
            LedgerRecord::Ok { ms, undo, .. } => {
                // `undo` has the calls that undo the step. `None` only means that they could not be saved.
                if undo.as_ref().is_some_and(Vec::is_empty) {
                    log_event!(self, info, host; "Step {step} done; it cannot be undone";
                        step, provider, action, took_ms = ms);
                } else {
                    log_event!(self, info, host; "Step {step} done"; step, provider, action, took_ms = ms);
                }
                "done"
            }
            LedgerRecord::Failed { error, clean, undo, .. } => {
                // A `clean` failure has certainly had no effect.
                let can_be_undone = undo.as_ref().is_some_and(|undo| !undo.is_empty());
                if *clean || can_be_undone {
                    log_event!(self, warn, host, error; "Step {step} failed: {error}"; step, provider);
                } else {
                    log_event!(self, warn, host, error; "Step {step} failed and may be partly done: {error}";
                        step, provider);
                }
                "failed"
            }
            // The step's condition is false.
            LedgerRecord::Skipped { why: None, .. } => {
                log_event!(self, info, host; "Step {step} skipped"; step);
                "skipped"
            }
            // The step's attributes could not be evaluated, and its failure is ignored.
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
            // An operator has settled all unknown outcomes: such steps count as not executed, and undos are sent again.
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

    /// Provider steps could not be undone. With `asks_operator`, an operator has to check them; otherwise the undo is
    /// retried.
    pub(crate) fn undo_incomplete(&self, host: &str, what: &str, asks_operator: bool) {
        if asks_operator {
            self.metrics.steps.with_label_values(&["unknown"]).inc();
            log_event!(self, error, host, what; "Could not undo the steps of {host}; check them, then run `retry` or `forget`: {what}");
        } else {
            self.metrics.steps.with_label_values(&["left"]).inc();
            log_event!(self, error, host, what; "Could not undo the steps of {host}, will retry: {what}");
        }
    }

    /// Provider steps will never be undone, because their server was forgotten or claimed by another
    /// instance.
    pub(crate) fn step_given_up(&self, host: &str, what: &str) {
        self.metrics.steps.with_label_values(&["given_up"]).inc();
        log_event!(self, warn, host, what; "Not undoing the steps of {host}, which was forgotten or claimed by another instance: {what}");
    }
}
