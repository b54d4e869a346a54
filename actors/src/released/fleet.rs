//! The released forms of the queries for servers and of their results, and the released methods of `FleetHandle`
//! that take and return them.
//!
//! These exist only for programs written against a release, so their fields and signatures must not change. Each
//! method converts its arguments to the current types (`living`), calls `FleetQueries`, and drops the fields that
//! were added later from the result.
//!
//! The trait `ReleasedForm` makes the conversions: `of` builds the released value from the current one, `apply_to`
//! copies the released fields into a current value, and `living()` applies them to the current type's default.
//! `internal_released_form!` implements the trait by cloning the fields after `same`.

use std::collections::BTreeSet;

use quartermaster_proto::choria::Identity;
use quartermaster_runtime::internal::ReleasedForm;
use quartermaster_runtime::internal_released_form;
use quartermaster_runtime::supervise::AskError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fleet::{BindingView, FailureView, FleetHandle, OldestWaiting, Problem, SlowestStep};
use crate::internal::{self as living, FleetQueries};
use crate::model::{AttemptResult, Counts, CredentialView, HostState};

/// Selects one page of hosts, ordered by name. All filters have to match.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HostQuery {
    /// Only servers in this state.
    pub state: Option<HostState>,
    /// Only servers in one of these states.
    #[serde(skip)]
    pub any_of: Option<&'static [HostState]>,
    /// Only servers whose name matches this, where `*` stands for any text.
    #[serde(skip)]
    pub pattern: Option<String>,
    /// Only servers that fail with this cause or reason.
    #[schema(max_length = 255)]
    pub cause: Option<String>,
    /// Only servers whose name contains this text.
    #[schema(max_length = 255)]
    pub text: Option<String>,
    /// Only servers whose token or certificate expires within this time, such as `30d`, and stranded servers.
    #[schema(max_length = 40)]
    pub expires_within: Option<String>,
    /// Only servers whose name sorts after this one, such as `next` of the previous page.
    #[schema(max_length = 255)]
    pub after: Option<String>,
    /// Maximum number of servers. Default: 100.
    #[schema(minimum = 1, maximum = 1000)]
    pub most: usize,
}

internal_released_form! {
    HostQuery for living::HostQuery;
    same: state, any_of, pattern, cause, text, expires_within, after, most;
}

impl Default for HostQuery {
    fn default() -> Self {
        Self::of(&living::HostQuery::default())
    }
}

impl HostQuery {
    pub fn page_size(&self) -> usize {
        self.living().page_size()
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
}

internal_released_form! {
    HostView for living::HostView;
    same: identity, state, result, note, in_state_ms, attempt, failures, step, step_tries, in_step_ms,
        waited_ms, retry_in_ms, first_seen_ms, last_seen_ms, failure, credential, machine;
}

impl HostView {
    /// Replaces `living()`, which is not available because the current `HostView` has no default.
    fn to_living(&self) -> living::HostView {
        let mut living = living::HostView::new(self.identity.clone(), self.state);
        self.apply_to(&mut living);
        living
    }

    /// The command that admits a pending host.
    pub fn accept_command(&self) -> Option<String> {
        self.to_living().accept_command()
    }

    /// Of several instances that list a server, the one with the lowest rank knows most.
    pub fn rank(&self) -> impl Ord + use<> {
        self.to_living().rank()
    }
}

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
}

impl ReleasedForm for HostPage {
    type Living = living::HostPage;

    fn of(living: &Self::Living) -> Self {
        let hosts = living.hosts.iter().map(HostView::of).collect();
        Self { hosts, next: living.next.clone(), total: living.total, shared: living.shared }
    }

    fn apply_to(&self, living: &mut Self::Living) {
        living.hosts = self.hosts.iter().map(HostView::to_living).collect();
        living.next.clone_from(&self.next);
        living.total = self.total;
        living.shared = self.shared;
    }
}

impl HostPage {
    /// Adds the pages of other instances for the same query.
    pub fn join(&mut self, others: Vec<Self>, query: &HostQuery) {
        let mut living = self.living();
        living.join(others.into_iter().map(|other| other.living()).collect(), &query.living());
        *self = Self::of(&living);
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
}

impl ReleasedForm for FleetOverview {
    type Living = living::FleetOverview;

    fn of(living: &Self::Living) -> Self {
        let failures = living.failures.iter().map(|group| FailureGroup {
            cause: group.cause.clone(),
            hosts: group.hosts,
            since_ms: group.since_ms,
            example: HostView::of(&group.example),
        });
        Self {
            counts: living.counts,
            oldest_waiting: living.oldest_waiting.clone(),
            slowest_step: living.slowest_step.clone(),
            failures: failures.collect(),
            problems: living.problems.clone(),
        }
    }

    fn apply_to(&self, living: &mut Self::Living) {
        let failures = self.failures.iter().map(|group| living::FailureGroup {
            cause: group.cause.clone(),
            hosts: group.hosts,
            since_ms: group.since_ms,
            example: group.example.to_living(),
        });

        living.counts = self.counts;
        living.oldest_waiting.clone_from(&self.oldest_waiting);
        living.slowest_step.clone_from(&self.slowest_step);
        living.failures = failures.collect();
        living.problems.clone_from(&self.problems);
    }
}

impl FleetOverview {
    /// Adds what needs attention on another instance. The counts must include that instance already.
    #[expect(clippy::needless_pass_by_value, reason = "the signature is released")]
    pub fn join(&mut self, other: Self) {
        let mut living = self.living();
        living.join(other.living());
        *self = Self::of(&living);
    }
}

impl FleetHandle {
    /// Returns one page of servers, ordered by name.
    pub async fn hosts(&self, query: HostQuery) -> Result<HostPage, AskError> {
        Ok(HostPage::of(&FleetQueries(self).hosts(query.living()).await?))
    }

    /// Like [`Self::hosts`], but only for these servers, which may have left provisioning mode long ago.
    pub async fn hosts_among(
        &self,
        names: BTreeSet<Identity>,
        query: HostQuery,
    ) -> Result<HostPage, AskError> {
        Ok(HostPage::of(&FleetQueries(self).hosts_among(names, query.living()).await?))
    }

    /// Returns one server, or `None` if it is unknown.
    pub async fn host(&self, identity: Identity) -> Result<Option<HostView>, AskError> {
        Ok(FleetQueries(self).host(identity).await?.as_ref().map(HostView::of))
    }

    /// Returns what may need attention.
    pub async fn overview(&self) -> Result<FleetOverview, AskError> {
        Ok(FleetOverview::of(&FleetQueries(self).overview().await?))
    }

    /// Forgets the servers that match, except those between `configure` and the restart. Returns their number.
    pub async fn forget_all(&self, query: HostQuery) -> Result<usize, AskError> {
        let (forgotten, _) = FleetQueries(self).forget_all(query.living()).await?;
        Ok(forgotten)
    }
}
