//! The operations that a running instance offers to operators, such as `status`, `pause` and `reprovision`.
//!
//! Each operation is an `Operation`, and `operations.rs` defines it once. The control service (the instance's NATS
//! endpoints), the commands, the HTTP API and the web UI are all generated from that table. An operation reaches
//! the actors through [`ApiContext`], which the daemon creates.
//!
//! Every operation that changes something requires the requester's name and a reason, and `change.rs` writes it to
//! the audit log. Callers check permissions before they run an operation.

mod admission;
mod change;
pub(crate) mod client;
mod cluster_requests;
mod diff;
mod forget;
mod health;
mod keys;
mod names;
mod operation;
mod operations;
mod pause;
mod removal;
pub(crate) mod removed_names;
pub(crate) mod repeats;
mod report;
mod running;
mod schema;
mod selectors;
#[cfg(test)]
pub(crate) mod tests;
mod unapplied;

use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_actors::broker::LinkSnapshot;
use quartermaster_actors::control::ControlHandle;
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::model::HostState;
use quartermaster_actors::scheduler::{HostQuery, SchedulerHandle};
use quartermaster_actors::servers::ServerTracker;
use quartermaster_actors::service::Listeners;
use quartermaster_common::supervise::{AskError, SendRefused, SupervisorHandle};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

pub(crate) use self::admission::{InvitationsReport, NewInvitation, invitation_file, parse_labels};
pub(crate) use self::change::{AUDIT_FILE, Audit, AuditPublisher, ChangeReport, MAX_WHO, Via, retry_summary};
pub(crate) use self::client::{HOSTS_PER_MESSAGE, Peers};
pub(crate) use self::cluster_requests::{joined_overview, run_for_cluster};
pub(crate) use self::diff::{ADMIN_DIFF, DiffPage, SLOW_PAGE_WITHIN, SnapshotsPage, select_configured};
pub(crate) use self::forget::SelectedHosts;
pub(crate) use self::health::{
    BrokerConnections, HealthProblem, HealthSummary, InstanceReports, ProblemKind, ProblemLevel, servers,
};
pub(crate) use self::keys::{HoldersPage, KeysReport};
pub(crate) use self::names::{AmbiguousName, MATCH_CASE, Spellings, named_servers, selects_all_spellings};
pub(crate) use self::operation::{
    Button, ButtonPlace, Operation, OperationFuture, RequestFields, read_fields,
};
pub use self::operations::OPERATIONS;
pub(crate) use self::operations::{
    ADMIN_HOSTS, ConfigReply, HostReport, HostsReport, StatusReply, find_operation,
};
pub(crate) use self::pause::SENT_MS;
pub(crate) use self::removal::RemovedReport;
pub(crate) use self::report::{ClusterView, StatusReport, claims_view, election_view};
use self::report::{HealthView, ReadyView, fleet_view, run_state_view};
pub(crate) use self::running::ProgressReport;
pub(crate) use self::running::{KEEP_RUNNING, SINCE_MS};
pub(crate) use self::schema::{FieldKind, RequestField, TypeSchema};
pub(crate) use self::selectors::{
    SELECT, UnreadableRows, is_column_selector, selector_texts, selects_by_column, without_columns,
};
pub(crate) use self::unapplied::FilesInUse;

/// The instance is not live if the supervisor's last heartbeat is older than this. Heartbeats come every few
/// seconds, and the watchdog waits longer than this before it ends the process.
const MAX_HEARTBEAT_AGE: Duration = Duration::from_secs(30);

/// Handles to all parts of one instance that operations read or change.
pub struct ApiContext {
    pub instance: String,
    /// The deployment's name. May be empty.
    pub site: String,
    /// `off`, `election` or `shared`.
    pub cluster_mode: &'static str,
    /// The active configuration without secrets.
    pub config: Value,
    /// Whether the instance works, is paused, is on standby, or drains.
    pub control: ControlHandle,
    /// The actor that queues servers and provisions them.
    pub scheduler: SchedulerHandle,
    /// The history of each server's attempts.
    pub journal: JournalHandle,
    /// Limits how many servers are changed at once, and renews their credentials.
    pub tracker: Arc<ServerTracker>,
    /// Starts a discovery, the broadcast that finds servers in provisioning mode.
    pub start_discovery: Arc<dyn Fn() -> Result<(), SendRefused> + Send + Sync>,
    /// Returns the current state of the provisioning connection to the broker.
    pub link: Arc<dyn Fn() -> LinkSnapshot + Send + Sync>,
    pub cluster: Arc<dyn Fn() -> ClusterView + Send + Sync>,
    /// `None` without a cluster or without the control service.
    pub peers: Option<Arc<Peers>>,
    pub listeners: Arc<Listeners>,
    /// The supervisor, for the state of every actor and its heartbeat.
    pub supervisor: SupervisorHandle,
    /// Returns what is wrong now.
    pub warnings: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Returns what an operator should improve, although nothing is wrong now.
    pub advice: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    pub audit: Audit,
    pub started: Instant,
    /// Serializes changes, so that a report only shows the effect of its own change.
    pub change_lock: Mutex<()>,
    /// Canceled when an operator requests a drain.
    pub drain: CancellationToken,
}

impl ApiContext {
    /// Live means that the supervisor makes progress.
    pub fn health(&self) -> HealthView {
        let silent = self.supervisor.heartbeat().silent_for();
        let mut reasons = Vec::new();
        if silent > MAX_HEARTBEAT_AGE {
            reasons.push(format!("the main supervisor has not responded for {} s", silent.as_secs()));
        }
        HealthView { live: reasons.is_empty(), reasons }
    }

    /// Ready means live, connected to the broker, able to provision and not draining. An instance can be
    /// ready as leader, on standby or paused.
    pub fn ready(&self) -> ReadyView {
        let mut view =
            report::readiness(&self.health(), &self.control.state(), &(self.link)().state, (self.cluster)());
        view.reasons.extend(self.tracker.obstacles());
        view.ready &= view.reasons.is_empty();
        view
    }

    /// Says why the rules or the helper deferred the first deferred server. [`Self::status`] leaves this out, because
    /// it must not wait for the scheduler.
    pub(crate) async fn deferral(&self) -> Option<String> {
        if self.scheduler.snapshot().counts.deferred == 0 {
            return None;
        }

        let query = HostQuery { state: Some(HostState::Deferred), most: 1, ..HostQuery::default() };
        let host = self.scheduler.hosts(query).await.ok()?.hosts.pop()?;
        Some(format!("{} was {}", host.identity, host.note?))
    }

    /// Whether the latest requests to the other instances could have reached all of them.
    pub(crate) fn asked_all(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.reaches_all())
    }

    /// The status, taken from published snapshots without waiting for an actor.
    pub fn status(&self) -> StatusReport {
        let Self { scheduler, tracker, link, cluster, supervisor, warnings, started, .. } = self;
        let cluster = cluster();

        // The report's `warnings` has every message. Those that are also in `advice` don't mean that something is wrong
        // now. `problems` concern the connections to brokers and to other instances, and changed files.
        let mut faults = [warnings(), tracker.warnings()].concat();
        let mut advice = [(self.advice)(), tracker.advice()].concat();
        let mut problems = cluster.problems;
        problems.extend(self.peers.as_ref().and_then(|peers| peers.silence_problem()));
        for problem in &problems {
            let list = if problem.level == ProblemLevel::Bad { &mut faults } else { &mut advice };
            list.push(problem.text.clone());
        }
        // A deployment need not permit requests between instances, so a refusal by the broker is only advice.
        advice.extend(self.peers.as_ref().and_then(|peers| peers.refusal()));

        StatusReport {
            instance: self.instance.clone(),
            site: self.site.clone(),
            cluster: self.cluster_mode.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: tokio::time::Instant::from_std(*started).elapsed().as_secs(),
            ready: self.ready(),
            warnings: [faults, advice.clone()].concat(),
            advice,
            problems,
            missing: cluster.missing,
            deferral: None,
            clock_skews: self.tracker.clock_skews(),
            tracker: tracker.view(),
            forecast: Some(tracker.forecaster.summary()),
            run_state: run_state_view(&self.control.state()),
            link: report::link_view(link()),
            election: cluster.election,
            claims: cluster.claims,
            fleet: fleet_view(&scheduler.snapshot()),
            actors: supervisor.snapshot().children.into_iter().map(report::actor_view).collect(),
        }
    }
}

/// Why a request of an operator failed. [`ApiError::code`] is stable, so programs can rely on it.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("{at}: {what}")]
    BadInput {
        /// The invalid part as a JSON pointer such as `/who`; empty for the whole request.
        at: String,
        /// What is wrong, and what is valid.
        what: String,
    },
    /// This instance doesn't know the host.
    #[error("unknown server `{name}`")]
    UnknownHost { name: String },
    /// The server may have been configured and has not restarted yet, so it can't be dropped now.
    #[error("`{name}` is being configured and has not restarted yet: try again in a moment")]
    Committed { name: String },
    /// A query that readers may send has a selector of a column.
    #[error(
        "only admins can select by a column of the inventory: use an admin's credentials, and on NATS the endpoint \
         `admin_hosts` or `admin_diff`"
    )]
    ColumnsNeedAdmin,
    /// The current run state doesn't allow this.
    #[error("not possible while this instance is {state}")]
    NotNow {
        /// The run state as text.
        state: String,
    },
    /// The queue of the responsible actor is full.
    #[error("the instance is busy with other requests: try again")]
    Busy,
    /// The responsible actor isn't running or doesn't respond.
    #[error("the internal component that handles this request is not responding")]
    Unavailable(#[source] AskError),
    /// The responsible actor isn't running, so it didn't get the message.
    #[error("the internal component that handles this request is not running")]
    NotRunning(#[source] SendRefused),
}

impl ApiError {
    /// `state` completes the sentence "not possible while this instance is".
    fn not_now(state: impl std::fmt::Display) -> Self {
        Self::NotNow { state: state.to_string() }
    }

    pub const fn code(&self) -> &'static str {
        match self {
            Self::BadInput { .. } => "bad_input",
            Self::UnknownHost { .. } => "unknown_host",
            Self::Committed { .. } => "committed",
            Self::ColumnsNeedAdmin => "forbidden",
            Self::NotNow { .. } => "not_now",
            Self::Busy => "busy",
            Self::Unavailable(_) | Self::NotRunning(_) => "unavailable",
        }
    }

    /// The corresponding HTTP status code.
    pub const fn status(&self) -> u16 {
        match self {
            Self::BadInput { .. } => 400,
            Self::ColumnsNeedAdmin => 403,
            Self::UnknownHost { .. } => 404,
            Self::Committed { .. } | Self::NotNow { .. } => 409,
            Self::Busy => 429,
            Self::Unavailable(_) | Self::NotRunning(_) => 503,
        }
    }

    /// The invalid part of the request as a JSON pointer; `None` unless the request is invalid.
    pub fn at(&self) -> Option<&str> {
        match self {
            Self::BadInput { at, .. } => Some(at),
            _ => None,
        }
    }
}

impl From<AskError> for ApiError {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Full { .. } => Self::Busy,
            other => Self::Unavailable(other),
        }
    }
}

impl From<SendRefused> for ApiError {
    fn from(error: SendRefused) -> Self {
        match error {
            SendRefused::Full { .. } => Self::Busy,
            other @ SendRefused::Down { .. } => Self::NotRunning(other),
        }
    }
}
