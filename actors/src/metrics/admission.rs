//! Metrics and log lines of admission, which decides whether a machine may have the name that it claims.

use prometheus::{IntCounter, IntGauge};

use super::{MetricFactory, Recorder, log_event, metric_group, name, set, text};

metric_group! {
    AdmissionMetrics {
        /// Server names that were bound to a machine's SSH host key
        bound: IntCounter = counter("quartermaster_names_bound_total"),
        /// Servers that are pending admission after a reprovision request. They are out of service, and count toward
        /// `renewal.max_failures`
        called_back: IntGauge = gauge("quartermaster_hosts_pending_after_call"),
        /// Machines that were refused without being listed as pending, because the limit `admission.max_pending` was
        /// reached
        unlisted: IntCounter = counter("quartermaster_pending_dropped_total"),
        /// Host key bindings and invitations that were restored in the shared JetStream bucket, because they were
        /// missing or failed authentication
        restored: IntCounter = counter("quartermaster_admission_restored_total"),
    }
}

impl Recorder {
    pub(crate) fn name_bound(&self, host: &str, key: &str) {
        self.metrics.admission.bound.inc();
        log_event!(self, info, host, key; "The name {host} now belongs to the machine {key}");
    }

    pub(crate) fn ephemeral_forgotten(&self, host: &str) {
        log_event!(self, info, host; "Forgot the ephemeral machine {host}, which has stayed away");
    }

    pub(crate) fn machine_singled_out(&self, host: &str, key: &str) {
        log_event!(self, warn, host, key; "Several machines answer as {host}; continuing with the machine {key}");
    }

    pub(crate) fn pending_counted(&self, called_back: usize) {
        set(&self.metrics.admission.called_back, called_back);
    }

    pub(crate) fn pending_dropped(&self) {
        self.metrics.admission.unlisted.inc();
    }

    /// `is_forged`: the bucket had a value that is not authentic.
    pub(crate) fn admission_restored(&self, key: &str, is_forged: bool) {
        self.metrics.admission.restored.inc();
        if is_forged {
            log_event!(self, warn, "admission", key;
                "Replaced {key} in the bucket: it was forged, or an instance has another admission.key_file");
        } else {
            log_event!(self, info, "admission", key; "Wrote {key} to the bucket, which lacked it");
        }
    }

    pub(crate) fn admission_unreadable(&self, key: &str, error: &str) {
        log_event!(self, error, "admission", key, error;
            "{key} in the journal cannot be read, so it admits no machine until the name is accepted or removed: {error}");
    }
}
