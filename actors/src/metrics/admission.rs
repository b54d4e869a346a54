//! The metrics and log lines of admission, which decides whether a machine may have the name that it claims.
//!
//! Admission and provisioning attempts call these `Recorder` methods. A name is *bound* to the SSH host key of the
//! machine that was admitted under it. The comments in `metric_group!` are the help texts that users see.

use prometheus::{IntCounter, IntGauge};

use super::{MetricFactory, Recorder, log_event, metric_group, name, set, text};

metric_group! {
    AdmissionMetrics {
        /// Server names bound to an SSH host key
        bound: IntCounter = counter("quartermaster_names_bound_total"),
        /// Servers pending admission after a reprovision request. They count toward `renewal.max_failures`
        pending_after_reprovision: IntGauge = gauge("quartermaster_hosts_pending_after_call"),
        /// Machines refused because of `admission.max_pending`
        unlisted: IntCounter = counter("quartermaster_pending_dropped_total"),
        /// Missing or forged admission records that were restored in the shared bucket
        restored: IntCounter = counter("quartermaster_admission_restored_total"),
    }
}

impl Recorder {
    /// A name was bound to the host key `key`.
    pub(crate) fn name_bound(&self, host: &str, key: &str) {
        self.metrics.admission.bound.inc();
        log_event!(self, info, host, key; "The name {host} now belongs to the machine {key}");
    }

    /// The binding of an ephemeral machine was removed, because the machine stayed absent.
    pub(crate) fn ephemeral_forgotten(&self, host: &str) {
        log_event!(self, info, host; "Forgot the ephemeral machine {host}, which has stayed away");
    }

    /// Several machines answer under one name, and the attempt continues with the one that has this host key.
    pub(crate) fn machine_selected(&self, host: &str, key: &str) {
        log_event!(self, warn, host, key; "Several machines answer as {host}; continuing with the machine {key}");
    }

    /// Sets the number of reprovisioned servers that now wait for admission. Not logged.
    pub(crate) fn pending_counted(&self, pending_after_reprovision: usize) {
        set(&self.metrics.admission.pending_after_reprovision, pending_after_reprovision);
    }

    /// A machine was refused without being listed as pending, because that list is full. Not logged.
    pub(crate) fn pending_dropped(&self) {
        self.metrics.admission.unlisted.inc();
    }

    /// A binding or invitation was written back to the cluster's bucket. `is_forged` says that the bucket had a value
    /// that failed authentication, as opposed to none.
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
