//! The status, liveness and readiness of one instance, as JSON for the web UI, the control service and scripts.
//!
//! The types are the JSON format, so their fields must not be renamed or removed, and their comments appear in the
//! OpenAPI document. `ApiContext` fills them with the functions at the end of this file. These only convert the state
//! that actors have published, so a report never waits for an actor.

use quartermaster_actors::broker::{LinkSnapshot, LinkState};
use quartermaster_actors::cluster::claim::ClaimSnapshot;
use quartermaster_actors::cluster::election::{ElectionSnapshot, ElectionState};
use quartermaster_actors::control::RunState;
use quartermaster_actors::model::{ClockSkewSummary, Counts, RenewalForecast, TrackerView};
use quartermaster_actors::scheduler::SchedulerSnapshot;
use quartermaster_common::clock::rfc3339;
use quartermaster_common::supervise::{ChildSnapshot, ExitCause};
use quartermaster_common::telemetry::plain_text;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::HealthProblem;

/// Liveness of the process, as returned by `/healthz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct HealthView {
    /// True if the process makes progress.
    pub live: bool,
    /// Reasons why the process is not live. Empty if it is.
    pub reasons: Vec<String>,
}

/// Readiness of the instance, as returned by `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReadyView {
    /// True if the instance works as intended. This includes instances that are paused or on standby.
    pub ready: bool,
    /// `leading`, `sharing` (works together with other instances), `standby`, `paused` or `draining`.
    pub role: String,
    /// Current leader. Missing if it is unknown or there is no election.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<LeaderView>,
    /// Reasons why the instance is not ready. Empty if it is.
    pub reasons: Vec<String>,
}

/// Leader of an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderView {
    /// Identity of the leader.
    pub name: String,
    /// True if this instance is the leader.
    pub own: bool,
    /// Time since this instance first saw the leader, in seconds. The leader may have been elected earlier.
    pub for_seconds: u64,
    /// Time since the leader's last heartbeat, in seconds.
    pub silent_seconds: u64,
}

/// State of the leader election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ElectionView {
    /// Role of this instance: `candidate`, `winning` or `leader`.
    pub state: String,
    /// Number of times this instance has tried to become the leader.
    pub campaigns: u64,
    /// Current leader. Null if it is unknown.
    pub leader: Option<LeaderView>,
    /// Problem that prevents the election from working. Null if there is none.
    pub trouble: Option<String>,
}

/// The other instances and the brokers, as seen by this instance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// Only with `cluster.mode: election`.
    pub election: Option<ElectionView>,
    /// Only with `cluster.mode: shared`.
    pub claims: Option<ClaimsView>,
    /// The instances that no longer take part.
    pub missing: Vec<String>,
    /// What is wrong with the connections to the brokers, and the settings that have changed since the start.
    pub problems: Vec<HealthProblem>,
}

/// How this instance shares the work with others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClaimsView {
    /// Identities of all instances that share the work, including this one.
    pub members: Vec<String>,
    /// Number of hosts that this instance has claimed.
    pub held: usize,
    /// Number of hosts that this instance has discovered but leaves to other instances for now.
    pub elsewhere: usize,
    /// Problem that prevents this instance from claiming hosts. Null if there is none.
    pub trouble: Option<String>,
}

/// Status of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatusReport {
    /// Identity of the instance.
    pub instance: String,
    /// Deployment name (`site`) of the instance. May be empty.
    pub site: String,
    /// Cluster mode: `off`, `election` or `shared`.
    pub cluster: String,
    /// Version of Quartermaster.
    pub version: String,
    /// Time since the instance started, in seconds.
    pub uptime_seconds: u64,
    /// Readiness, as returned by `/readyz`.
    pub ready: ReadyView,
    /// Problems that an operator should fix, although the instance works. Empty if there are none.
    pub warnings: Vec<String>,
    /// Those of `warnings` that only give advice or early notice. Any other one means that something is wrong now.
    #[serde(default)]
    pub advice: Vec<String>,
    /// Those of `warnings` that concern the connections to brokers and other instances, each with its kind.
    #[serde(rename = "findings", default)]
    pub problems: Vec<HealthProblem>,
    /// Instances that have taken part in the cluster within the last day, and no longer do.
    #[serde(default)]
    pub missing: Vec<String>,
    /// Name of the first deferred host, and why it was deferred. Null if there is none.
    #[serde(default)]
    pub deferral: Option<String>,
    /// Servers whose startup event shows a wrong clock.
    #[serde(default)]
    pub clock_skews: ClockSkewSummary,
    /// Whether the instance is working, paused, on standby or draining.
    pub run_state: RunStateView,
    /// Connection to the broker.
    pub link: LinkView,
    /// State of the leader election. Null unless the cluster mode is `election`.
    pub election: Option<ElectionView>,
    /// How the work is shared. Null unless the cluster mode is `shared`.
    pub claims: Option<ClaimsView>,
    /// Number of hosts by state, and totals.
    pub fleet: FleetView,
    /// Canary rollout, and expiry of the hosts' credentials.
    #[serde(rename = "rollout")]
    pub tracker: TrackerView,
    /// What would happen if the hosts were reprovisioned.
    #[serde(rename = "outlook", default)]
    pub forecast: Option<RenewalForecast>,
    /// Internal components (actors), in start order.
    pub actors: Vec<ActorView>,
}

impl StatusReport {
    /// A summary in one line, for the service manager.
    pub(crate) fn to_line(&self) -> String {
        let Counts { waiting, provisioning, restarting, serving, unconfirmed, retrying, failed, .. } =
            self.fleet.counts;
        let broker = if self.link.connected { "connected" } else { "not connected" };

        let line = format!(
            "{}; {broker}; {waiting} waiting, {provisioning} provisioning, {restarting} restarting, {serving} serving, \
             {unconfirmed} unconfirmed, {} failing",
            self.run_state.text,
            retrying + failed
        );
        plain_text(&line, false)
    }
}

/// Run state of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunStateView {
    /// Who paused the instance, and why. Null if it is not paused.
    pub paused: Option<PauseView>,
    /// False if the instance is on standby.
    pub leading: bool,
    /// True if a stop or drain has been requested.
    pub draining: bool,
    /// Run state as text, for example `paused by ann@ops since 2026-03-01T08:00:00Z because of the move`.
    #[serde(rename = "says")]
    pub text: String,
}

impl RunStateView {
    /// Whether the instance is neither on standby, paused nor draining.
    pub(crate) const fn is_working(&self) -> bool {
        self.leading && self.paused.is_none() && !self.draining
    }
}

/// Pause by an operator or by the canary rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PauseView {
    /// Person or tool that requested the pause.
    pub who: String,
    /// Reason for the pause.
    pub why: String,
    /// Start of the pause, as Unix time in seconds.
    pub since: i64,
}

/// Connection to the broker. Counters start at zero when the instance starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkView {
    /// True if the instance is connected and authenticated.
    pub connected: bool,
    /// Address of the broker. Null if not connected.
    pub server: Option<String>,
    /// Error of the last connection attempt; empty before the first one. Null if connected.
    pub last_error: Option<String>,
    /// True if the broker rejected the credentials in the last connection attempt.
    pub login_refused: bool,
    /// Time since the connection was established or lost, in seconds.
    pub since_seconds: u64,
    /// Number of successful connections.
    pub connects: u64,
    /// Number of times the broker rejected the credentials.
    pub refused_logins: u64,
    /// Number of requests that are currently waiting for a reply.
    pub pending: u64,
    /// Number of requests sent.
    pub requests: u64,
    /// Number of accepted replies.
    pub replies: u64,
    /// Number of invalid replies.
    pub rejected: u64,
    /// Number of requests that received two different replies.
    pub conflicts: u64,
    /// Number of events and discovered hosts that were dropped because a queue was full.
    pub dropped: u64,
}

/// Number of hosts by state, and totals since the instance started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetView {
    /// Number of hosts by state. Hosts that are `serving` or `unconfirmed` are included for one day.
    #[serde(flatten)]
    pub counts: Counts,
    /// Number of hosts by the records that the instances of a cluster share, which each of them counts. All 0 if there are none.
    #[serde(default)]
    pub shared: Counts,
    /// Number of hosts that this instance knows by itself. Only in the HTTP API of a cluster, whose other numbers include all
    /// instances.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own: Option<Counts>,
    /// True if any host has been seen after its restart. If false, `unconfirmed` hosts may be running, because the
    /// instance may not have permission to see running servers.
    pub sees_restarts: bool,
    /// Number of times a host was configured and told to restart. Its state shows whether it came back.
    pub provisioned_total: u64,
    /// Number of failed attempts.
    pub failed_total: u64,
    /// Number of times a discovered host was ignored because the queue was full. The next discovery finds it again.
    pub turned_away_total: u64,
}

/// State of an internal component (actor).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ActorView {
    /// Name of the actor.
    pub name: String,
    /// `starting`, `running`, `waiting` (for its restart), `owner down` or `retired`.
    pub state: String,
    /// Number of times the actor has been started.
    pub lives: u64,
    /// Number of times the actor has ended, by cause.
    pub endings: EndingsView,
    /// What the supervisor did when the actor last ended, as text. Empty if it has never ended.
    pub last_decision: String,
}

/// Number of times an actor has ended, by cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EndingsView {
    /// Ended normally.
    pub stopped: u64,
    /// Ended by a panic.
    pub panicked: u64,
    /// Replaced because it made no progress.
    pub stuck: u64,
    /// Ended with an error.
    pub failed: u64,
}

pub(crate) fn run_state_view(state: &RunState) -> RunStateView {
    let paused = state.paused.as_ref().map(|paused| PauseView {
        who: paused.who.clone(),
        why: paused.why.clone(),
        since: paused.since,
    });
    // Leadership lapses if it is not renewed in time; another instance may lead by now.
    let leading = state.leading && !state.has_lapsed();
    RunStateView { paused, leading, draining: state.draining, text: describe_run_state(state) }
}

fn describe_run_state(state: &RunState) -> String {
    let mut parts = Vec::new();
    if state.draining {
        parts.push("draining, no new provisioning attempts are started".to_owned());
    }
    if let Some(paused) = &state.paused {
        parts.push(format!(
            "paused by {} since {} because {}",
            paused.who,
            rfc3339(paused.since),
            paused.why
        ));
    }
    if !state.leading || state.has_lapsed() {
        parts.push("on standby, another instance is the leader".to_owned());
    }

    if parts.is_empty() {
        parts.push("working".to_owned());
    }
    parts.join("; ")
}

pub(crate) fn election_view(election: ElectionSnapshot) -> ElectionView {
    let now = tokio::time::Instant::now();
    let leader = election.leader.filter(|leader| leader.is_current(now)).map(|leader| LeaderView {
        own: leader.own,
        for_seconds: now.saturating_duration_since(leader.since).as_secs(),
        silent_seconds: now.saturating_duration_since(leader.heard).as_secs(),
        name: leader.name,
    });

    let state = match election.state {
        ElectionState::Candidate => "candidate",
        ElectionState::Winning => "winning",
        ElectionState::Leader => "leader",
    };
    ElectionView { state: state.to_owned(), campaigns: election.campaigns, leader, trouble: election.trouble }
}

pub(crate) fn claims_view(claims: ClaimSnapshot) -> ClaimsView {
    let ClaimSnapshot { held, kept, members, trouble } = claims;
    ClaimsView { members, held, elsewhere: kept, trouble }
}

pub(crate) const fn fleet_view(numbers: &SchedulerSnapshot) -> FleetView {
    let SchedulerSnapshot { counts, shared, provisioned, failed, turned_away, sees_restarts } = *numbers;
    FleetView {
        counts,
        shared,
        own: None,
        sees_restarts,
        provisioned_total: provisioned,
        failed_total: failed,
        turned_away_total: turned_away,
    }
}

pub(super) fn link_view(link: LinkSnapshot) -> LinkView {
    let (server, last_error, login_refused) = match link.state {
        LinkState::Connected { server, .. } => (Some(server), None, false),
        LinkState::Connecting { last_error, refused, .. } => (None, Some(last_error), refused),
    };

    LinkView {
        connected: server.is_some(),
        server,
        last_error,
        login_refused,
        since_seconds: link.since.as_secs(),
        connects: link.connects,
        refused_logins: link.refused_logins,
        pending: link.pending,
        requests: link.requests,
        replies: link.replies,
        rejected: link.rejected,
        conflicts: link.conflicts,
        dropped: link.dropped,
    }
}

pub(super) fn actor_view(child: ChildSnapshot) -> ActorView {
    let count = |cause: ExitCause| child.endings.get(cause.index()).copied().unwrap_or(0);
    ActorView {
        name: child.child.name.to_owned(),
        state: child.state.as_str().to_owned(),
        lives: child.child.generation,
        endings: EndingsView {
            stopped: count(ExitCause::Stopped),
            panicked: count(ExitCause::Panicked),
            stuck: count(ExitCause::Stuck),
            failed: count(ExitCause::Failed),
        },
        last_decision: child.last_decision,
    }
}

/// What the instance does now. The first role that applies wins.
fn role(run: &RunState, cluster: &ClusterView) -> &'static str {
    if run.draining {
        "draining"
    } else if run.paused.is_some() {
        "paused"
    } else if !run.leading || run.has_lapsed() {
        "standby"
    } else if cluster.claims.is_some() {
        "sharing"
    } else {
        "leading"
    }
}

pub(super) fn readiness(
    health: &HealthView,
    run: &RunState,
    link: &LinkState,
    cluster: ClusterView,
) -> ReadyView {
    let role = role(run, &cluster);

    let mut reasons = health.reasons.clone();
    if run.draining {
        reasons.push("draining: no new provisioning attempts are started".to_owned());
    }
    if let LinkState::Connecting { last_error, refused, .. } = link {
        reasons.push(match (last_error.as_str(), refused) {
            ("", _) => "not connected to a broker yet".to_owned(),
            (error, true) => format!("the broker rejected the credentials: {error}"),
            (error, false) => format!("not connected to a broker: {error}"),
        });
    }

    // Without a connection, neither election nor claims can work, and the cause is already reported.
    if link.is_connected() {
        if let Some(ElectionView { trouble: Some(trouble), .. }) = &cluster.election {
            reasons.push(format!("leader election is failing: {trouble}"));
        }
        if let Some(ClaimsView { trouble: Some(trouble), .. }) = &cluster.claims {
            reasons.push(format!("cannot claim servers for provisioning in the cluster: {trouble}"));
        }
    }

    let leader = cluster.election.and_then(|election| election.leader);
    ReadyView { ready: reasons.is_empty(), role: role.to_owned(), leader, reasons }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(trouble: Option<&str>) -> ReadyView {
        let health = HealthView { live: true, reasons: Vec::new() };
        let standby = RunState { leading: false, ..RunState::working() };
        let link = LinkState::Connected { server: "b:4222".into(), server_name: "b".into(), max_payload: 1 };
        let leader =
            LeaderView { name: "p1.example.net".into(), own: false, for_seconds: 90, silent_seconds: 0 };
        let election = ElectionView {
            state: "candidate".to_owned(),
            campaigns: 3,
            leader: Some(leader),
            trouble: trouble.map(str::to_owned),
        };
        readiness(
            &health,
            &standby,
            &link,
            ClusterView { election: Some(election), ..ClusterView::default() },
        )
    }

    #[test]
    fn a_standby_is_ready_and_names_the_leader() {
        let ready = ready(None);
        assert!(ready.ready && ready.role == "standby");
        assert_eq!(
            ready.leader.map(|leader| (leader.name, leader.for_seconds)),
            Some(("p1.example.net".into(), 90))
        );
    }

    #[test]
    fn a_standby_that_could_not_take_over_is_not_ready() {
        let ready = ready(Some("nobody answers for bucket B"));
        assert_eq!(ready.reasons, ["leader election is failing: nobody answers for bucket B"]);
        assert!(!ready.ready);
    }
}
