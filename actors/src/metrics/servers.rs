//! The metrics and log lines of servers: how they are discovered, how their provisioning attempts end, and whether
//! they come into service afterwards. The modules `scheduler`, `host` and `servers` report them.
//!
//! Metrics named `choria_provisioner_*` exist in the Choria Provisioner too. They keep its names and meanings, so that
//! its dashboards keep working.

use std::time::Duration;

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use super::{MetricFactory, Recorder, log_event, metric_group, name, set, text};
use crate::model::{AttemptOutcome, Counts, HostState, PendingMachine};

metric_group! {
    ServerMetrics {
        /// Servers found by discovery
        discovered: IntCounter = counter("choria_provisioner_discovered"),
        /// Servers found through their startup event. It stays at 0 if events don't arrive
        event_discovered: IntCounter = counter("choria_provisioner_event_discovered"),
        /// Failed or deferred attempts, except on servers that another provisioner locked
        provision_errors: IntCounter = counter("choria_provisioner_provision_errors"),
        /// Attempts that configured, upgraded or shut down a server
        provisioned: IntCounter = counter("choria_provisioner_provisioned"),
        /// Servers that the helper or rules shut down
        shutdown_requests: IntCounter = counter("choria_provisioner_helper_shutdown_requests"),
        /// Servers being provisioned
        busy_workers: IntGauge = gauge("choria_provisioner_busy_workers"),
        /// Servers in the queue. If it is high while few workers are busy, the helper is slow or the instance is paused
        work_queue_entries: IntGauge = gauge("choria_provisioner_work_queue_entries"),
        /// Servers queued, in progress or waiting for a retry
        waiting_nodes: IntGauge = gauge("choria_provisioner_waiting_nodes"),
        /// Known servers
        by_state: IntGaugeVec = gauge_family("quartermaster_hosts", &["state"]),
        /// Time that servers spent in the queue
        queue_wait: Histogram = histogram("quartermaster_queue_wait_seconds"),
        /// Duration of attempts that configured and restarted a server
        attempt_seconds: Histogram = histogram("quartermaster_cycle_seconds"),
        /// Finished provisioning attempts
        attempt_ends: IntCounterVec = counters(
            "quartermaster_cycle_ends_total",
            ["cause"],
            AttemptOutcome::labels().map(|label| [label])
        ),
        /// Time from an attempt's start until its server was in service
        confirm_seconds: Histogram = histogram("quartermaster_confirm_seconds"),
        /// Servers seen in service after their restart
        confirmed: IntCounter = counter("quartermaster_hosts_confirmed_total"),
        /// Servers not seen in time after their restart
        unconfirmed: IntCounter = counter("quartermaster_hosts_unconfirmed_total"),
        /// Servers removed because discovery no longer found them
        aged_out: IntCounter = counter("quartermaster_hosts_aged_out_total"),
    }
}

impl ServerMetrics {
    pub(super) fn set_gauges(&self, counts: Counts) {
        set(&self.waiting_nodes, counts.waiting + counts.provisioning + counts.retrying);
        set(&self.work_queue_entries, counts.waiting);
        set(&self.busy_workers, counts.provisioning);

        for state in HostState::ALL {
            set(&self.by_state.with_label_values(&[state.name()]), counts.of(state));
        }
    }
}

impl Recorder {
    /// A server was added to the queue because it answered discovery.
    pub fn host_discovered(&self, host: &str) {
        self.metrics.servers.discovered.inc();
        log_event!(self, info, "hosts", host; "Adding {host} to the provision list after discovering it"; host);
    }

    /// A server was added to the queue because of its startup event.
    pub fn host_announced(&self, host: &str) {
        self.metrics.servers.event_discovered.inc();
        log_event!(self, info, "hosts", host; "Adding {host} to the provision list after receiving an event"; host);
    }

    /// A provisioning attempt has started after the server had `waited` in the queue.
    pub fn attempt_started(&self, host: &str, attempt: u32, waited: Duration) {
        self.metrics.servers.queue_wait.observe(waited.as_secs_f64());
        log_event!(self, info, host; "Provisioning {host}"; attempt, waited_ms = waited.as_millis());
    }

    /// The helper requested the shutdown of a server, and the server agreed.
    pub fn shutdown_requested(&self, host: &str, message: &str) {
        self.metrics.servers.shutdown_requests.inc();
        log_event!(self, warn, host, message; "Shutting down {host}: {message}");
    }

    /// A provisioning attempt has ended. `retry_in` is the delay before the next attempt; `None` if there won't be
    /// one.
    pub fn attempt_ended(
        &self,
        host: &str,
        outcome: &AttemptOutcome,
        attempt: u32,
        took: Duration,
        retry_in: Option<Duration>,
    ) {
        let metrics = &self.metrics.servers;
        let took_ms = took.as_millis();
        let retry_in = match retry_in {
            Some(after) => format!("{:.1} s", after.as_secs_f64()),
            None => "never".to_owned(),
        };

        match outcome {
            AttemptOutcome::Provisioned => {
                metrics.provisioned.inc();
                metrics.attempt_seconds.observe(took.as_secs_f64());
                log_event!(self, info, host; "Provisioned {host}"; took_ms);
            }
            AttemptOutcome::Updating => {
                metrics.provisioned.inc();
                log_event!(self, info, host; "Updating {host}; it will return with the new version"; took_ms);
            }
            AttemptOutcome::ShutDown { .. } => {
                metrics.provisioned.inc();
                log_event!(self, info, host; "Shut down {host}"; took_ms);
            }
            AttemptOutcome::AlreadyServing => {
                log_event!(self, info, host; "Skipping {host}: already provisioned");
            }
            AttemptOutcome::Interrupted => {
                log_event!(self, info, host; "Interrupted {host} between two steps");
            }
            AttemptOutcome::Deferred { message } => {
                metrics.provision_errors.inc();
                log_event!(self, warn, host, message; "Deferred {host}: {message}";
                    cause = "deferred", retry_in);
            }
            // The machine is not allowed to have this name, for example until an operator accepts it.
            AttemptOutcome::Pending(PendingMachine { reason, .. }) => {
                log_event!(self, warn, host, reason; "{host} is pending: {reason}"; cause = "pending", retry_in);
            }
            AttemptOutcome::Busy => {
                log_event!(self, warn, host; "Another provisioner holds the lock of {host}"; cause = "busy", retry_in);
            }
            AttemptOutcome::Failed(error) => {
                metrics.provision_errors.inc();
                let cause = error.cause();
                let error = &error.message();
                log_event!(self, error, host, error; "Could not provision {host}: {error}"; cause, attempt, retry_in);
            }
            // These attempts did not try to provision the server: another instance has it, or they only undid what an
            // earlier attempt had changed in other systems.
            AttemptOutcome::Elsewhere | AttemptOutcome::Undone => return,
        }

        metrics.attempt_ends.with_label_values(&[outcome.label()]).inc();
    }

    /// A server was seen in service, this long after the start of its provisioning attempt.
    pub(crate) fn host_confirmed(&self, host: &str, took: Duration) {
        self.metrics.servers.confirmed.inc();
        self.metrics.servers.confirm_seconds.observe(took.as_secs_f64());
        log_event!(self, info, host; "Confirmed {host} as a server after its restart"; took_ms = took.as_millis());
    }

    /// A server was not seen in time after its restart. An instance `sees_restarts` if it has the fleet connection, or
    /// has seen one before. If not, it may lack the permission to see running servers.
    pub fn host_unconfirmed(&self, host: &str, sees_restarts: bool) {
        self.metrics.servers.unconfirmed.inc();
        if sees_restarts {
            log_event!(self, warn, host; "{host} was not seen as a server after its restart");
        } else {
            log_event!(self, info, host; "The restart of {host} cannot be confirmed, because no server has been seen after a restart so far");
        }
    }

    /// A server was removed from the list because discovery no longer finds it, or because it never answered.
    pub(crate) fn host_aged_out(&self, host: &str) {
        self.metrics.servers.aged_out.inc();
        log_event!(self, info, "hosts", host; "Removed {host} from the list: not seen again"; host);
    }

    /// The number of servers per state has changed.
    pub fn fleet_counted(&self, counts: Counts) {
        self.metrics.servers.set_gauges(counts);
        log_event!(self, debug, "hosts"; "Counted the fleet"; waiting = counts.waiting, busy = counts.provisioning);
    }
}
