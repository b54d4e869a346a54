//! The API types with which operators query servers: pages, the view of one server, and the fleet
//! overview. The `Scheduler` fills them (`queries.rs`), and the command line, the HTTP API and the web UI display
//! them. Their doc comments become the OpenAPI description.
//!
//! In a cluster, each instance knows its own servers in provisioning mode, while all may share the stored records
//! of configured servers. The `join` methods merge the instances' answers without counting shared records twice.
//!
//! A failure has two labels. Its *cause* says where the attempt failed, such as `helper`, and its *reason* says what
//! happened, such as `no_reply`. `FailureGroup` groups servers by cause, and `Problem` by reason. The filter `cause`
//! accepts both.

use std::collections::BTreeMap;

use quartermaster_proto::choria::identity::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::HostQuery;
use super::listing::HostListing;
use crate::journal::HelperRecord;
use crate::model::reason::FailureReason;
use crate::model::shutdowns::RecentShutdowns;
use crate::model::{AttemptResult, Counts, CredentialView, HostState};

/// Explains why a server is unconfirmed if no server has ever been seen after its restart.
pub const CANNOT_CONFIRM: &str = "the server's restart cannot be confirmed, because no server has been seen after \
    a restart so far. This is normal on a Choria broker with accounts, where Quartermaster cannot see running \
    servers without the fleet connection (section `fleet`). Otherwise, check that the server is running";

/// One page of hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostPage {
    /// Hosts on this page, ordered by name.
    pub hosts: Vec<HostView>,
    /// Name of the last host on this page, to be used as `after` in the request for the next page. Null if the page is
    /// not full, which means that there are no more hosts.
    #[schema(value_type = Option<String>)]
    pub next: Option<Identity>,
    /// Number of matching hosts on all pages.
    pub total: usize,
    /// Number of matches among the records that the instances of a cluster share, which each of them counts.
    #[serde(default)]
    pub shared: usize,
    /// True if `total` may be wrong, because several instances have hosts of their own on other pages.
    #[serde(default)]
    pub is_approximate: bool,
}

impl HostPage {
    /// Adds the pages of other instances for the same query.
    pub fn join(&mut self, other_pages: Vec<Self>, query: &HostQuery) {
        // The number of instances with matches beyond the shared records. If there are several, they may have counted
        // the same server.
        let pages_with_own_hosts =
            other_pages.iter().chain([&*self]).filter(|page| page.total != page.shared).count();
        let mut total = self.total;
        let mut shared = 0_usize;
        let mut has_all_matches = query.after.is_none() && self.next.is_none();
        for other in other_pages {
            total = total.saturating_add(other.total);
            shared = shared.saturating_add(other.shared);
            has_all_matches &= other.next.is_none();
            self.hosts.extend(other.hosts);
        }

        self.hosts.sort_by(|a, b| (&a.identity, a.rank()).cmp(&(&b.identity, b.rank())));
        self.hosts.dedup_by(|a, b| a.identity == b.identity);

        // If the pages hold all matches, count them. Otherwise subtract the shared records, which every
        // instance has counted.
        self.total = if has_all_matches { self.hosts.len() } else { total.saturating_sub(shared) };

        self.is_approximate = !has_all_matches && pages_with_own_hosts > 1;
        self.hosts.truncate(query.page_size());
        self.next = query.next(&self.hosts);
    }
}

/// State of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostView {
    /// Name of the host.
    #[schema(value_type = String)]
    pub identity: Identity,
    /// Current state.
    pub state: HostState,
    /// Result of the attempt that led to this state: `provisioned`, `updating`, `shut_down` or `serving`. Null if the host
    /// has not had such an attempt, or needs another one.
    pub result: Option<AttemptResult>,
    /// Explanation of the state, in one sentence. Null if there is nothing to add.
    pub note: Option<String>,
    /// Time since the last change of state, in milliseconds.
    pub in_state_ms: u64,
    /// Number of the current or next attempt, starting at 1.
    pub attempt: u32,
    /// Number of consecutive failed attempts.
    pub failures: u32,
    /// Name of the step in progress. Null if there is none.
    pub step: Option<String>,
    /// Number of times this step was tried. Null if no step is in progress.
    pub step_tries: Option<u32>,
    /// Time since the start of this step, in milliseconds. Null if no step is in progress.
    pub in_step_ms: Option<u64>,
    /// Time in the queue before the latest attempt, in milliseconds. For a waiting host, the time so far.
    pub waited_ms: u64,
    /// Time until the next attempt, in milliseconds. Null if no retry is scheduled.
    pub retry_in_ms: Option<u64>,
    /// Time since the host was first seen, in milliseconds.
    pub first_seen_ms: u64,
    /// Time since the host was last seen, in milliseconds.
    pub last_seen_ms: u64,
    /// Last failure. Null if an attempt has succeeded or the helper has deferred the host since then.
    pub failure: Option<FailureView>,
    /// Token or certificate of the host. Null if its expiry is unknown.
    pub credential: Option<CredentialView>,
    /// The machine behind the name. Null without a section `admission`.
    #[serde(default)]
    pub machine: Option<BindingView>,
    /// Broker network of the host. Missing without `fleet.networks`, and until the host is configured or found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// The machine behind a name. Keys are fingerprints of SSH host keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BindingView {
    /// Key of the machine to which the name belongs. Null if the name is not bound.
    pub key: Option<String>,
    /// Labels of the invitation with which the name was admitted.
    pub labels: BTreeMap<String, String>,
    /// Key of the machine that is pending, for `accept`. Null if there is none, or it has no valid attestation.
    pub pending_key: Option<String>,
}

impl HostView {
    /// A server of which only the state is known.
    pub const fn new(identity: Identity, state: HostState) -> Self {
        Self {
            identity,
            state,
            result: None,
            note: None,
            in_state_ms: 0,
            attempt: 0,
            failures: 0,
            step: None,
            step_tries: None,
            in_step_ms: None,
            waited_ms: 0,
            retry_in_ms: None,
            first_seen_ms: 0,
            last_seen_ms: 0,
            failure: None,
            credential: None,
            machine: None,
            network: None,
        }
    }

    /// The command that admits a pending host. `None` if the machine claims a bound name without host key
    /// attestation, as an impostor would.
    pub fn accept_command(&self) -> Option<String> {
        if self.state != HostState::Pending {
            return None;
        }

        let machine = self.machine.as_ref()?;
        let key = match &machine.pending_key {
            Some(key) => format!("--key {key}"),
            None if machine.key.is_none() => "--without-key".to_owned(),
            None => return None,
        };
        Some(format!("quartermaster accept {} {key} --reason checked", self.identity))
    }

    /// Ranks the views that several instances have of one server. The lowest rank is the best informed: that
    /// instance is provisioning the server, or has done so.
    pub fn rank(&self) -> u8 {
        rank(self.state, self.failure.is_some(), self.result.is_some())
    }
}

/// See [`HostView::rank`]. Instances compare these numbers, so their meaning must not change between releases.
pub(super) fn rank(state: HostState, has_failure: bool, has_result: bool) -> u8 {
    // Each criterion becomes one bit, the first the most significant. So a state from an instance's own roster beats
    // one from a stored record (`is_recorded`). After that, a running attempt wins, then a view with a failure, and
    // then one with a result. The last four criteria only make all instances settle a tie in the same way.
    let knows_less = [
        state.is_recorded(),
        state != HostState::Provisioning,
        !has_failure,
        !has_result,
        state != HostState::Failed,
        state != HostState::Pending,
        state == HostState::Waiting,
        state == HostState::Deferred,
    ];
    knows_less.into_iter().fold(0, |rank, is_less| (rank << 1) | u8::from(is_less))
}

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailureView {
    /// Cause of the failure, one of a fixed set.
    pub cause: String,
    /// Full error message.
    pub error: String,
    /// What has happened, and what to do.
    #[serde(flatten)]
    pub advice: Advice,
    /// Time since the failure, in milliseconds.
    pub ago_ms: u64,
    /// Run of the helper in the failed attempt. Null if the helper was not run.
    pub helper: Option<HelperRecord>,
}

/// What has happened to a host, and what to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Advice {
    /// What has happened, one of a fixed set, such as `no_reply` or `wrong_token`.
    #[serde(default)]
    pub reason: String,
    /// The message, with the reason first.
    #[serde(default)]
    pub detail: String,
    /// What to do, as a sentence or a command.
    #[serde(rename = "remedy", default)]
    pub fix: String,
    /// URL of the section of the manual about this reason.
    #[serde(default)]
    pub runbook: String,
}

impl Advice {
    pub fn new(reason: FailureReason, detail: String, host: &Identity) -> Self {
        Self {
            reason: reason.name().to_owned(),
            detail,
            fix: reason.fix(host.as_str()),
            runbook: reason.runbook(),
        }
    }
}

/// Hosts that need attention for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Number of hosts. It includes those that are being retried at this moment.
    pub hosts: usize,
    /// Time since the first of them has this problem, in milliseconds.
    pub since_ms: u64,
    /// Name of the host to which `detail` and `remedy` refer.
    #[schema(value_type = String)]
    pub example: Identity,
    /// What has happened, and what to do.
    #[serde(flatten)]
    pub advice: Advice,
}

/// Hosts that may need attention.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetOverview {
    /// Number of hosts by state.
    pub counts: Counts,
    /// Host that has waited longest in the queue. Null if the queue is empty.
    pub oldest_waiting: Option<OldestWaiting>,
    /// Step that has been in progress for the longest time. Null if there is none.
    pub slowest_step: Option<SlowestStep>,
    /// Hosts that are retrying or failed, grouped by cause. The most frequent cause comes first.
    pub failures: Vec<FailureGroup>,
    /// Hosts that fail, are pending or were not seen after their restart, grouped by reason. The most frequent comes first.
    #[serde(default)]
    pub problems: Vec<Problem>,
    /// Number of hosts in `problems` that `outlook.attention` counts too.
    #[serde(default)]
    pub also_recorded: usize,
    /// Hosts that were shut down within the last day.
    #[serde(default)]
    pub shutdowns: RecentShutdowns,
    /// Whether rules produce the configuration of servers. The cause `helper` then stands for them.
    #[serde(default)]
    pub has_rules: bool,
    /// True if hosts may be counted twice or not at all, because an instance of a cluster could not name all of its own.
    #[serde(default)]
    pub is_approximate: bool,
    /// For merging the overviews of a cluster. Missing in a merged one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing: Option<HostListing>,
}

impl FleetOverview {
    /// Adds what needs attention on another instance. The counts must include that instance already.
    pub fn join(&mut self, other: Self) {
        let oldest = self.oldest_waiting.take().into_iter().chain(other.oldest_waiting);
        self.oldest_waiting = oldest.max_by_key(|oldest| oldest.waited_ms);

        let slowest = self.slowest_step.take().into_iter().chain(other.slowest_step);
        self.slowest_step = slowest.max_by_key(|slowest| slowest.took_ms);

        // False if the merged number of shutdowns may be wrong.
        let is_exact = self.shutdowns.join(other.shutdowns);
        self.is_approximate |= other.is_approximate || !is_exact;
        self.has_rules |= other.has_rules;
        self.also_recorded = self.also_recorded.saturating_add(other.also_recorded);
        self.join_failures(other.failures);
        self.join_problems(other.problems);
    }

    fn join_failures(&mut self, groups: Vec<FailureGroup>) {
        for group in groups {
            match self.failures.iter_mut().find(|own| own.cause == group.cause) {
                Some(own) => {
                    own.hosts = own.hosts.saturating_add(group.hosts);
                    own.since_ms = own.since_ms.max(group.since_ms);
                }
                None => self.failures.push(group),
            }
        }

        self.failures.sort_by_key(|group| std::cmp::Reverse(group.hosts));
    }

    fn join_problems(&mut self, problems: Vec<Problem>) {
        for problem in problems {
            match self.problems.iter_mut().find(|own| own.advice.reason == problem.advice.reason) {
                Some(own) => {
                    own.hosts = own.hosts.saturating_add(problem.hosts);
                    own.since_ms = own.since_ms.max(problem.since_ms);
                }
                None => self.problems.push(problem),
            }
        }

        // Unconfirmed servers come from the shared records, so several instances may have reported the same ones.
        // The merged `counts` have each server once, and therefore limit the sum.
        for problem in &mut self.problems {
            if problem.advice.reason == FailureReason::Unconfirmed.name() {
                problem.hosts = problem.hosts.min(self.counts.unconfirmed);
            }
        }

        self.problems.retain(|problem| problem.hosts > 0);
        self.problems.sort_by_key(|problem| std::cmp::Reverse(problem.hosts));
    }
}

/// Hosts that fail with the same cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailureGroup {
    /// Cause of the failures, one of a fixed set.
    pub cause: String,
    /// Number of hosts.
    pub hosts: usize,
    /// Time since the first of these hosts started to fail with this cause, in milliseconds.
    pub since_ms: u64,
    /// Host that started to fail with this cause most recently.
    pub example: HostView,
}

/// Host that has waited longest in the queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OldestWaiting {
    /// Name of the host.
    #[schema(value_type = String)]
    pub identity: Identity,
    /// Time in the queue, in milliseconds.
    pub waited_ms: u64,
}

/// Step that has been in progress for the longest time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SlowestStep {
    /// Name of the host.
    #[schema(value_type = String)]
    pub identity: Identity,
    /// Name of the step.
    pub step: String,
    /// Number of times the step was tried.
    pub tries: u32,
    /// Time since the start of the step, in milliseconds.
    pub took_ms: u64,
}

/// Result of retrying all hosts that fail with one cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RetriedHosts {
    /// Number of hosts that are being retried.
    pub hosts: usize,
    /// Number of hosts that are not retried, because each of them needs an operator's decision.
    pub undecided: usize,
    /// True if the instance stopped responding before it had reached all hosts. Repeat the request to retry the others.
    /// Missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
}

/// Result of forgetting a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ForgetOutcome {
    /// The host and its history were removed.
    Forgotten,
    /// The host is unknown.
    Unknown,
    /// The host is configured but not restarted yet, so it cannot be removed now.
    Committed,
}
