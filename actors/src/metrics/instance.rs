//! The metrics and log lines about this instance itself: discovery (the broadcast that finds servers in provisioning
//! mode), the broker connection, the journal, pauses, and actors that exit.
//!
//! Each of those parts calls its `Recorder` methods here. Labels only take values from fixed lists, so the number of
//! series is bounded.

use std::time::Duration;

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge};
use quartermaster_common::supervise::ExitCause;

use super::{MetricFactory, Recorder, log_event, metric_group, name, text};
use crate::model::LinkEvent;
use crate::model::clock_skew::ClockSkew;

/// Values of the label `actor`: the modules with actors, and the separate connection and vault of the control
/// service. Providers share one value, and any other actor is counted as the last one.
const ACTORS: [&str; 20] = [
    "claim",
    "control",
    "control_link",
    "control_vault",
    "discovery",
    "election",
    "fleet",
    "fleet_link",
    "fleet_vault",
    "helper",
    "host",
    "journal",
    "link",
    "metrics",
    "overseer",
    "provider",
    "rollout",
    "service",
    "vault",
    "other",
];

metric_group! {
    InstanceMetrics {
        /// Discovery runs, including failed ones
        discover_attempts: IntCounter = counter("choria_provisioner_discover_cycles"),
        /// Failed discovery runs
        discovery_errors: IntCounter = counter("choria_provisioner_discovery_errors"),
        /// Discovered servers that a full queue dropped. `stage` and `lane` are equal
        dropped_sightings: IntCounterVec = counters(
            "quartermaster_dropped_sightings_total",
            ["stage", "lane"],
            ["discovery", "events", "queue"].map(|stage| [stage; 2])
        ),
        /// Invalid lifecycle events, typically from unknown senders, faulty servers or clock skew
        rejected_events: IntCounter = counter("quartermaster_rejected_events_total"),
        /// RPC replies with a wrong hash, sender, agent or format
        rejected_replies: IntCounter = counter("quartermaster_rejected_replies_total"),
        /// Requests with two different valid replies, from clones or forgery
        reply_conflicts: IntCounter = counter("quartermaster_reply_conflicts_total"),
        /// 1 while connected to a broker
        link_connected: IntGauge = gauge("quartermaster_link_connected"),
        /// Successful connections to a broker. A steady increase means that the connection keeps closing
        link_connects: IntCounter = counter("quartermaster_link_connects_total"),
        /// 1 while paused by an operator, or on standby
        paused: IntGauge = gauge("choria_provisioner_paused"),
        /// 1 while this instance is draining
        draining: IntGauge = gauge("quartermaster_draining"),
        /// Actors that exited and were restarted. Any cause but `stopped` is a bug
        actor_endings: IntCounterVec = counters(
            "quartermaster_actor_endings_total",
            ["actor", "cause"],
            ACTORS.into_iter().flat_map(|actor| ExitCause::ALL.map(|cause| [actor, cause.name()]))
        ),
        /// 1 while the state is being saved to disk
        journal_durable: IntGauge = gauge("quartermaster_journal_durable"),
        /// Duration of journal writes
        journal_seconds: Histogram = histogram("quartermaster_journal_commit_seconds"),
        /// Journal entries written to disk
        journal_writes: IntCounter = counter("quartermaster_journal_writes_total"),
        /// Failures to write or create the journal
        journal_errors: IntCounter = counter("quartermaster_journal_errors_total"),
    }
}

impl Recorder {
    pub fn discovery_ended(&self, found: usize, took: Duration) {
        self.metrics.instance.discover_attempts.inc();
        let took_ms = took.as_millis();
        log_event!(self, info, "broadcast_discovery"; "Discovered {found} hosts"; found, took_ms);
    }

    pub fn discovery_failed(&self, error: &str) {
        self.metrics.instance.discover_attempts.inc();
        self.metrics.instance.discovery_errors.inc();
        log_event!(self, error, "broadcast_discovery", error; "Could not discover hosts: {error}");
    }

    pub fn discovery_skipped(&self) {
        log_event!(self, warn, "hosts"; "Skipping discovery while paused");
    }

    pub fn event_rejected(&self, error: &str) {
        self.metrics.instance.rejected_events.inc();
        log_event!(self, warn, "hosts", error; "Ignoring a lifecycle event: {error}");
    }

    /// A server's startup event has a time at which Choria would refuse our requests.
    pub(crate) fn clock_skew_seen(&self, skew: &ClockSkew) {
        let (host, amount) = (skew.host.as_str(), skew.amount());
        log_event!(self, warn, host; "The clock of {host} is {amount} according to its startup event, so Choria ignores our requests; synchronize the clocks");
    }

    /// A discovered server was dropped, because this queue was full: `discovery`, `events` or `queue`. The
    /// next discovery finds it again.
    pub fn sighting_dropped(&self, stage: &'static str) {
        // The second label is the earlier name of `stage`, which old dashboards use.
        self.metrics.instance.dropped_sightings.with_label_values(&[stage; 2]).inc();
        log_event!(self, warn, "hosts"; "Dropped a discovered host: the {stage} queue is full");
    }

    /// An event of the broker connection.
    pub fn link_event(&self, event: &LinkEvent) {
        let metrics = &self.metrics.instance;
        match event {
            LinkEvent::ConnectionChanged { connected: true, detail } => {
                metrics.link_connected.set(1);
                metrics.link_connects.inc();
                log_event!(self, info, "client", detail; "Connected: {detail}");
            }
            LinkEvent::ConnectionChanged { connected: false, detail } => {
                metrics.link_connected.set(0);
                log_event!(self, warn, "client", detail; "Not connected: {detail}");
            }
            LinkEvent::ReplyRejected { host, reason } => {
                metrics.rejected_replies.inc();
                log_event!(self, warn, host, reason; "Ignoring a reply that claims to be from {host}: {reason}");
            }
            LinkEvent::ReplyConflict { host, agent, action } => {
                metrics.reply_conflicts.inc();
                log_event!(self, error, host; "Received two different replies from {host} to {agent}#{action}: two machines have this name, such as clones, or one reply is forged");
            }
            LinkEvent::EventRejected { error } => self.event_rejected(error),
            LinkEvent::SightingDropped { stage } => self.sighting_dropped(stage),
        }
    }

    /// This instance was paused by an operator or went on standby, or has resumed.
    pub fn paused(&self, paused: bool) {
        self.metrics.instance.paused.set(i64::from(paused));
        if paused {
            log_event!(self, warn, "provisioner"; "Paused");
        } else {
            log_event!(self, info, "provisioner"; "Working");
        }
    }

    pub(crate) fn draining(&self, is_draining: bool) {
        self.metrics.instance.draining.set(i64::from(is_draining));
    }

    /// An actor has exited, and its supervisor has decided what to do.
    pub fn actor_ended(&self, part: &str, cause: ExitCause, decision: &str) {
        self.metrics.instance.actor_endings.with_label_values(&[actor_label(part), cause.name()]).inc();
        log_event!(self, error, "provisioner", decision; "The {part} actor ended: {decision}";
            actor = part, cause = cause.name());
    }

    /// A batch of journal entries was written to disk. Not logged.
    pub(crate) fn journal_committed(&self, entries: usize, took: Duration) {
        self.metrics.instance.journal_seconds.observe(took.as_secs_f64());
        self.metrics.instance.journal_writes.inc_by(u64::try_from(entries).unwrap_or(0));
    }

    pub(crate) fn journal_failed(&self, error: &str) {
        self.metrics.instance.journal_errors.inc();
        self.metrics.instance.journal_durable.set(0);
        log_event!(self, warn, "journal", error; "Could not write the journal: {error}");
    }

    /// Whether the journal is saved on disk, or only in memory. Not logged.
    pub(crate) fn journal_durable(&self, durable: bool) {
        self.metrics.instance.journal_durable.set(i64::from(durable));
    }
}

/// Maps an actor's name to one of [`ACTORS`], so that the number of series is fixed.
fn actor_label(part: &str) -> &'static str {
    if part.starts_with("provider") {
        "provider"
    } else if part.starts_with("fleet_link") {
        "fleet_link"
    } else {
        ACTORS.into_iter().find(|known| *known == part).unwrap_or("other")
    }
}
