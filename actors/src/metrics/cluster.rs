//! The metrics and log lines of a cluster, reported by the modules `election` and `claim` and their users.
//!
//! The instances of a cluster either elect one leader that does all the work, or share the work by *claims*: a claim
//! is an expiring lock that lets one instance change one server. The election's metrics only exist if the recorder
//! was created for an election.

use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{Gauge, GaugeVec, IntCounter, IntCounterVec, IntGauge, Opts};
use quartermaster_kit::text::escape_bounded;
use tokio::time::Instant;

use super::{MetricFactory, Recorder, log_event, metric_group, name, set};

/// The name of the election, which is fixed.
const ELECTION: &str = "provisioner";
/// Maximum length of a leader's name in a label, in characters.
const MAX_NAME_CHARS: usize = 255;

metric_group! {
    /// All are 0 if the instance doesn't share its work with others.
    ClaimMetrics {
        /// Servers that this instance has claimed
        held: IntGauge = gauge("quartermaster_claims_held"),
        /// Discovered servers that are left to other instances at first. It stays high if they fall behind
        elsewhere: IntGauge = gauge("quartermaster_claims_elsewhere"),
        /// Instances in `shared` mode, including this one
        members: IntGauge = gauge("quartermaster_cluster_members"),
        /// Claims that another instance won
        contended: IntCounter = counter("quartermaster_claims_contended_total"),
        /// Claims lost during a provisioning attempt. This should stay at 0
        lost: IntCounter = counter("quartermaster_claims_lost_total"),
    }
}

/// The `choria_election_*` metrics have the same names as those of the Choria Provisioner's election library,
/// and the labels `election` and `identity` instead of `site`.
#[derive(Debug)]
pub(super) struct ElectionMetrics {
    campaigns: IntCounterVec,
    leader: IntGauge,
    interval: Gauge,
    /// Has one series, whose label names the leader. The label is empty if no leader is known.
    leader_age: GaugeVec,
    /// The last leader that was seen renewing its lease.
    last_leader: Mutex<Option<Leader>>,
}

impl ElectionMetrics {
    pub(super) fn new(factory: &MetricFactory<'_>, identity: &str) -> prometheus::Result<Self> {
        let opts = |name: &str, help: &str| {
            Opts::new(name, help).const_label("election", ELECTION).const_label("identity", identity)
        };

        let help = "Attempts to become or remain the leader";
        let campaigns = IntCounterVec::new(opts("choria_election_campaigns", help), &["state"])?;
        for state in ["candidate", "leader"] {
            campaigns.get_metric_with_label_values(&[state])?;
        }

        let help = "1 while this instance is the leader. A cluster's sum should be 1";
        let leader = IntGauge::with_opts(opts("choria_election_leader", help))?;
        let interval =
            Gauge::with_opts(opts("choria_election_interval_seconds", "Seconds until the next campaign"))?;

        let help = "Time since the leader was elected, or 0 if none is known";
        let leader_age = factory.opts("quartermaster_election_leader_age_seconds", help);

        Ok(Self {
            campaigns: factory.register(campaigns)?,
            leader: factory.register(leader)?,
            interval: factory.register(interval)?,
            leader_age: factory.register(GaugeVec::new(leader_age, &["leader"])?)?,
            last_leader: Mutex::default(),
        })
    }

    /// Updates the gauge with the current leader. Called before the metrics are rendered.
    pub(super) fn update_leader_age(&self) {
        let leader = self.last_leader.lock().clone();
        let (name, age) = match leader {
            Some(leader) if Instant::now() < leader.until => {
                (leader.name, leader.since.elapsed().as_secs_f64())
            }
            _ => (String::new(), 0.0),
        };

        // Remove the series of an earlier leader.
        self.leader_age.reset();
        self.leader_age.with_label_values(&[name]).set(age);
    }
}

#[derive(Debug, Clone)]
struct Leader {
    name: String,
    since: Instant,
    until: Instant,
}

impl Recorder {
    /// Another instance has claimed the server, so this provisioning attempt ends before its first RPC call.
    pub(crate) fn claim_contended(&self, host: &str) {
        self.metrics.claims.contended.inc();
        log_event!(self, debug, host; "Another instance has claimed this host");
    }

    /// A claim was lost during the server's provisioning attempt.
    pub(crate) fn claim_lost(&self, host: &str) {
        self.metrics.claims.lost.inc();
        log_event!(self, warn, host; "Lost the claim on this host; its cycle ends at the next safe point");
    }

    /// Updates the number of claimed servers, of servers left to other instances, and of running instances
    /// including this one. Not logged.
    pub(crate) fn claims_counted(&self, held: usize, elsewhere: usize, members: usize) {
        set(&self.metrics.claims.held, held);
        set(&self.metrics.claims.elsewhere, elsewhere);
        set(&self.metrics.claims.members, members);
    }

    /// This instance tries to win the election, or to stay the leader. Not logged, because leaders do this
    /// twice a second.
    pub fn campaigned(&self, leading: bool) {
        if let Some(election) = &self.metrics.election {
            let state = if leading { "leader" } else { "candidate" };
            election.campaigns.with_label_values(&[state]).inc();
        }
    }

    /// The next campaign follows after this time. Not logged.
    pub fn campaign_due(&self, after: Duration) {
        if let Some(election) = &self.metrics.election {
            election.interval.set(after.as_secs_f64());
        }
    }

    fn set_leader_gauge(&self, leading: bool) {
        if let Some(election) = &self.metrics.election {
            election.leader.set(i64::from(leading));
        }
    }

    pub fn leadership_won(&self) {
        self.set_leader_gauge(true);
        log_event!(self, info, "hosts"; "Became leader after winning election");
    }

    pub fn leadership_lost(&self) {
        self.set_leader_gauge(false);
        log_event!(self, warn, "hosts"; "Lost leadership");
    }

    /// This instance is stopping and has handed over leadership.
    pub(crate) fn leadership_handed_over(&self) {
        self.set_leader_gauge(false);
        log_event!(self, info, "election"; "Leadership was handed over");
    }

    /// The leader was seen renewing its lease, which began at `since` and now expires at `until`. This happens twice
    /// a second, so only a new leader is logged.
    pub(crate) fn leader_heard(&self, leader: &str, is_new: bool, since: Instant, until: Instant) {
        if let Some(election) = &self.metrics.election {
            let leader = Leader { name: escape_bounded(leader, MAX_NAME_CHARS), since, until };
            *election.last_leader.lock() = Some(leader);
        }

        if is_new {
            log_event!(self, info, "election"; "Another instance is the leader"; leader = name(leader));
        }
    }
}
