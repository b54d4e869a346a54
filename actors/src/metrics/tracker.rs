//! The metrics and log lines of the canary rollout, of renewal and of preflight checks. The module `servers` reports
//! them.
//!
//! Counters are incremented by events. Most gauges are set together from a summary of the fleet, so they can't drift
//! from it. Released metric names and labels keep older words: `staging` is the canary rollout, `stranded` means out
//! of service, and `held` means that renewal is stopped or backing off.

use prometheus::{GaugeVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use super::{MetricFactory, Recorder, log_event, metric_group, name, set, text};
use crate::model::{
    EXPIRY_DAYS, PausedBy, PreflightReason, RenewalForecast, RenewalResult, TrackerView, VAULT_TOKEN,
};

metric_group! {
    TrackerMetrics {
        /// Servers not seen in service since their configuration or reprovision request
        unconfirmed: IntGauge = gauge("quartermaster_hosts_unconfirmed"),
        /// The canary rollout's current limit, or 0 if disabled
        limit: IntGauge = gauge("quartermaster_staging_limit"),
        /// 1 while an operator or the canary rollout has paused provisioning
        paused: IntGaugeVec = gauge_family("quartermaster_provisioning_paused", &["cause"]),
        /// Servers whose credentials expire soon
        expiring: IntGaugeVec = gauge_family("quartermaster_credentials_expiring", &["within"]),
        /// Servers overdue for renewal
        overdue: IntGauge = gauge("quartermaster_credentials_overdue"),
        /// Servers that have expired credentials or did not come back
        stranded: IntGauge = gauge("quartermaster_hosts_stranded"),
        /// Servers in networks with `monitored: false`. They stay `unconfirmed`
        unmonitored: IntGauge = gauge("quartermaster_hosts_unmonitored"),
        /// Servers with configuration drift
        outdated: IntGauge = gauge("quartermaster_hosts_outdated"),
        /// Servers that fail their preflight check
        would_fail: IntGaugeVec = gauge_family("quartermaster_hosts_would_fail", &["reason"]),
        /// Absent servers whose certificate has expired
        locked_out: IntGauge = gauge("quartermaster_hosts_locked_out"),
        /// Time until the signing token, the CA or one of Quartermaster's credentials (labeled with its key) expires,
        /// or +Inf
        issuer_expires: GaugeVec = float_family("quartermaster_issuer_expires_seconds", &["what"]),
        /// Running servers that are not renewed, because the expiry date of their credentials or provisioning.jwt is
        /// unknown
        expiry_unknown: IntGauge = gauge("quartermaster_credentials_unknown"),
        /// 1 while renewal is backing off or stopped
        renewal_held: IntGauge = gauge("quartermaster_renewal_held"),
        /// 1 while `renewal.max_failures` stops renewal
        renewal_stopped: IntGauge = gauge("quartermaster_renewal_stopped"),
        /// 1 while a broker connection, JetStream or the signing token prevents provisioning or confirmation
        blocked: IntGauge = gauge("quartermaster_provisioning_blocked"),
        /// Second machines found with a running server's name
        duplicates: IntCounter = counter("quartermaster_duplicates_total"),
        /// Attempts to reprovision a server. `lost` servers did not come back, and `retired` ones were shut down
        renewals: IntCounterVec =
            counters("quartermaster_renewals_total", ["result"], RenewalResult::ALL.map(|result| [result.name()])),
        /// Locked-out servers that returned to provisioning mode, after a bad configuration or with expired credentials
        rescues: IntCounterVec = counters("quartermaster_rescues_total", ["cause"], [["configuration"], ["expired"]]),
        /// Servers with valid credentials that returned to provisioning mode without a reprovision request
        unexpected_returns: IntCounter = counter("quartermaster_unexpected_returns_total"),
    }
}

impl TrackerMetrics {
    /// Sets the gauges that come from the renewal forecast, which summarizes the preflight checks of all servers.
    pub(super) fn set_forecast_gauges(&self, forecast: &RenewalForecast) {
        set(&self.outdated, forecast.outdated);
        set(&self.locked_out, forecast.locked_out);
        self.renewal_stopped.set(forecast.is_stopped.into());

        for reason in PreflightReason::ALL.into_iter().filter(|reason| reason.is_failure()) {
            let group = forecast.reasons.iter().find(|group| group.preflight.reason == Some(reason));
            set(&self.would_fail.with_label_values(&[reason.name()]), group.map_or(0, |group| group.hosts));
        }
    }

    /// Sets the gauges of the canary rollout and of expiring credentials. `now` is in Unix seconds.
    pub(super) fn set_gauges(&self, view: &TrackerView, pause: Option<&PausedBy>, now: i64) {
        let credentials = &view.credentials;
        set(&self.unconfirmed, view.unconfirmed);
        set(&self.limit, view.limit.unwrap_or(0));
        set(&self.overdue, credentials.overdue);
        set(&self.stranded, credentials.stranded);
        set(&self.expiry_unknown, credentials.expiry_unknown + credentials.token_unknown);
        self.renewal_held.set(view.renewal_held.is_some().into());

        let by_canary = pause.is_some_and(|pause| pause.automatic);
        let by_operator = pause.is_some_and(|pause| !pause.automatic);
        self.paused.with_label_values(&["staging"]).set(by_canary.into());
        self.paused.with_label_values(&["operator"]).set(by_operator.into());

        for (index, days) in EXPIRY_DAYS.iter().enumerate() {
            let count = credentials.expiring.get(index).copied().unwrap_or(0);
            set(&self.expiring.with_label_values(&[format!("{days}d")]), count);
        }

        if credentials.logins.iter().all(|own| own.key != VAULT_TOKEN) {
            // Our token for HashiCorp Vault is only listed if we can't keep extending it. When such a token has
            // been replaced, its series must be removed. The error only means that there is no such series.
            let _ = self.issuer_expires.remove_label_values(&[VAULT_TOKEN]);
        }
        for own in &credentials.logins {
            self.set_issuer_expiry(own.key.as_str(), Some(own.expires), now);
        }
        self.set_issuer_expiry("signer", credentials.signer_expires, now);
        self.set_issuer_expiry("ca", credentials.ca_expires, now);
    }

    /// Both times are in Unix seconds.
    fn set_issuer_expiry(&self, what: &str, expires: Option<i64>, now: i64) {
        let seconds_left = expires.and_then(|expires| i32::try_from(expires.saturating_sub(now)).ok());
        self.issuer_expires.with_label_values(&[what]).set(seconds_left.map_or(f64::INFINITY, f64::from));
    }
}

impl Recorder {
    /// Updates the gauges from the current state of the tracker. `now` is in Unix seconds. Not logged.
    pub(crate) fn tracker_counted(
        &self,
        view: &TrackerView,
        pause: Option<&PausedBy>,
        is_blocked: bool,
        now: i64,
    ) {
        self.metrics.tracker.blocked.set(is_blocked.into());
        self.pending_counted(view.pending_after_call);
        self.metrics.tracker.set_gauges(view, pause, now);
    }

    pub(crate) fn unmonitored_counted(&self, servers: usize) {
        set(&self.metrics.tracker.unmonitored, servers);
    }

    pub(crate) fn paused_automatically(&self, reason: &str) {
        log_event!(self, error, "staging", reason; "Pausing, because {reason}");
    }

    /// JetStream, in which a cluster counts its unconfirmed servers, has become unusable (`error`) or works again.
    pub(crate) fn governor_changed(&self, error: Option<&str>) {
        if let Some(error) = error {
            log_event!(self, warn, "staging", error; "No server is configured until JetStream can be used: {error}");
        } else {
            log_event!(self, info, "staging"; "JetStream can be used");
        }
    }

    pub(crate) fn forecast_counted(&self, forecast: &RenewalForecast) {
        self.metrics.tracker.set_forecast_gauges(forecast);
    }

    /// A preflight check shows that reprovisioning this server would fail.
    pub(crate) fn preflight_failed(&self, host: &str, reason: &str) {
        log_event!(self, warn, host, reason; "Calling {host} back would fail: {reason}");
    }

    /// An emergency renewal: the server is reprovisioned despite a failed preflight check, because its credentials
    /// are about to expire.
    pub(crate) fn emergency_renewal_started(&self, host: &str) {
        log_event!(self, warn, host; "The credentials of {host} are about to expire, so it is called back although that will probably fail");
    }

    /// The rules or the helper shut down a server that was being reprovisioned.
    pub(crate) fn host_retired(&self, host: &str) {
        self.metrics.tracker.renewals.with_label_values(&[RenewalResult::Retired.name()]).inc();
        log_event!(self, info, host; "{host} was shut down after its call, and counts as retired");
    }

    /// A reprovision request is being sent to this server.
    pub(crate) fn reprovision_started(&self, host: &str) {
        log_event!(self, info, host; "Calling {host} back into provisioning mode");
    }

    /// This server is not reprovisioned now, for this reason.
    pub(crate) fn reprovision_skipped(&self, host: &str, reason: &str) {
        log_event!(self, warn, host, reason; "Not calling {host} back: {reason}");
    }

    pub(crate) fn renewal_ended(&self, host: &str, result: RenewalResult, reason: &str) {
        self.metrics.tracker.renewals.with_label_values(&[result.name()]).inc();
        if result == RenewalResult::Renewed {
            log_event!(self, info, host; "Renewed {host}");
        } else {
            log_event!(self, warn, host, reason; "Could not renew {host}: {reason}"; result = result.name());
        }
    }

    /// The first reprovisioned server with an unknown provisioning.jwt did not come back, so the `others` of that
    /// kind are not reprovisioned. A server needs that file to connect in provisioning mode.
    pub(crate) fn probe_did_not_return(&self, host: &str, others: usize) {
        log_event!(self, error, host;
            "{host} did not return; check its provisioning.jwt. Other servers whose provisioning.jwt is unknown are not called back"; others);
    }

    pub(crate) fn returned_unexpectedly(&self, host: &str) {
        self.metrics.tracker.unexpected_returns.inc();
        log_event!(self, warn, host; "{host} is in provisioning mode again, although it was not called back");
    }

    /// A server that could not connect, because of its configuration or expired credentials, has returned to
    /// provisioning mode.
    pub(crate) fn host_rescued(&self, host: &str, cause: &str, reason: &str) {
        self.metrics.tracker.rescues.with_label_values(&[cause]).inc();
        log_event!(self, warn, host, reason; "{host} is back in provisioning mode: {reason}");
    }

    pub(crate) fn resumed_automatically(&self) {
        log_event!(self, info, "staging"; "The automatic pause has ended");
    }

    pub(crate) fn host_absent(&self, host: &str) {
        log_event!(self, info, host; "{host} has not answered for long and counts as absent");
    }

    pub(crate) fn absent_dropped(&self, host: &str) {
        log_event!(self, info, host; "Forgetting {host}, which has been absent since before its credentials expired");
    }

    /// A machine in provisioning mode has the name of a running server. With `is_allowed`, it is provisioned anyway.
    pub(crate) fn duplicate_found(&self, host: &str, is_allowed: bool) {
        self.metrics.tracker.duplicates.inc();
        let effect = if is_allowed {
            "is provisioned too; `duplicates: wait` prevents that"
        } else {
            "is not provisioned"
        };
        log_event!(self, warn, host; "{host} is running, and another machine with its name is in provisioning mode. That one {effect}");
    }

    /// For this many `names`, of which `host` is one, several running machines have answered.
    pub(crate) fn names_shared(&self, host: &str, names: usize) {
        self.metrics.tracker.duplicates.inc_by(names as u64);
        log_event!(self, warn, host; "Several running machines answer to the name {host}, such as clones of one disk"; names);
    }

    pub(crate) fn duplicate_rejected(&self, host: &str) {
        log_event!(self, warn, host; "Shutting down the machine in provisioning mode that has the name of {host}");
    }
}
