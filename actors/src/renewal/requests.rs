//! Handles `quartermaster reprovision`, an operator's request to reprovision servers. `src/api` reaches this
//! through the methods of `ServerTracker`.
//!
//! This file sends no reprovision request itself. It stores the operator's request in each server's record, and the
//! renewal loop in `mod.rs` acts on it later, within its usual limits. The operator immediately gets a
//! [`ReprovisionReceipt`], which is based on each server's latest preflight check, and can then poll the
//! [`ReprovisionProgress`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::ToSchema;

use super::Renewal;
use crate::model::PreflightGroup;
use crate::renewal::assessment::RequestOutcome;
use crate::renewal::decision::{RenewalDecision, WaitReason};
use crate::renewal::pace::FleetWaitReason;
use crate::servers::record::{RecordPhase, ReprovisionRequest, ServerRecord};
use crate::servers::running::PingResult;
use crate::servers::store::bucket::{RecordsLoading, SharedStoreError};
use crate::servers::time::UnixMillis;
use crate::vault::VaultError;

/// Number of servers that a group names.
const EXAMPLES: usize = 5;
/// Maximum number of groups in a response.
const MAX_GROUPS: usize = 50;
/// Maximum number of names without a record that are pinged for one request.
const MAX_PINGED: usize = 2048;
/// The timeout for each of a request's two slow steps, pinging and storing. Together they are shorter than the
/// timeout of the command line.
const SLOW_STEP_TIMEOUT: Duration = Duration::from_millis(1200);

/// Hosts that `reprovision` selects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReprovisionPlan {
    /// True if nothing was changed.
    pub dry_run: bool,
    /// Number of hosts.
    pub hosts: usize,
    /// Number of these whose provisioning.jwt is unknown. One of them goes first, and the others follow if it returns.
    pub unknown: usize,
    /// Estimated time that reprovisioning takes, in seconds.
    pub seconds: u64,
    /// Hosts that are not reprovisioned, grouped by reason.
    pub left_out: Vec<LeftOut>,
}

/// Hosts that are not reprovisioned for the same reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeftOut {
    /// The reason, and what to do about it.
    pub reason: String,
    /// Number of hosts.
    pub hosts: usize,
    /// Names of some of the hosts.
    pub examples: Vec<String>,
    /// True if their request is stored, so that they are reprovisioned as soon as the reason is gone.
    #[serde(default)]
    pub is_queued: bool,
}

/// The options of `quartermaster reprovision`.
#[derive(Debug, Clone, Default)]
pub struct ReprovisionOptions {
    pub dry_run: bool,
    /// The servers that the operator has selected by their exact names. The rules or the helper may shut these down.
    pub named: BTreeSet<Identity>,
    /// Reprovision servers even if their preflight check fails.
    pub is_forced: bool,
    /// Replaces `renewal.max_failures` for the servers of this request.
    pub max_failures: Option<usize>,
}

/// What `reprovision` does, and what its preflight checks have found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = CallPlan)]
pub struct ReprovisionReceipt {
    /// Hosts that are reprovisioned.
    #[serde(flatten)]
    pub plan: ReprovisionPlan,
    /// ID of the request, for `progress`. Null after a dry run.
    #[serde(default)]
    pub request: Option<i64>,
    /// Number of hosts in `left_out` that are blocked for now. The request holds for them too.
    #[serde(default)]
    pub held: usize,
    /// Number of hosts in `left_out` that get no new decision, now or later.
    #[serde(default)]
    pub refused: usize,
    /// The latest preflight checks of the hosts, in at most 50 groups.
    #[serde(rename = "rehearsal", default)]
    pub preflight: Vec<PreflightGroup>,
    /// Names and patterns that match no host.
    #[serde(default)]
    pub missing: Vec<String>,
    /// What the preflight checks have found about policies, such as that unknown ones would be replaced.
    #[serde(default)]
    pub policy_warnings: Vec<String>,
    /// Why a failover may lose the request.
    #[serde(skip)]
    pub unshared: Option<SharedStoreError>,
}

impl ReprovisionReceipt {
    /// The number of selected hosts whose preflight check fails.
    pub fn count_failed_checks(&self) -> usize {
        self.preflight.iter().filter(|group| group.preflight.would_fail()).map(|group| group.hosts).sum()
    }
}

/// How far the hosts of one `reprovision` are. Those that were forgotten, cancelled or requested again are not counted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = CallProgress)]
pub struct ReprovisionProgress {
    /// Number of hosts that wait for their reprovision request.
    pub waiting: usize,
    /// Number of hosts that are being reprovisioned, and are expected back in service soon.
    #[serde(rename = "away")]
    pub out_of_service: usize,
    /// Number of hosts that were provisioned and seen serving.
    pub done: usize,
    /// Number of hosts that were shut down by the rules or the helper.
    pub retired: usize,
    /// All other hosts, grouped by reason.
    pub stuck: Vec<LeftOut>,
    /// True if no further host is reprovisioned until an operator acts.
    pub is_stopped: bool,
    /// True while no reprovision request can be sent, such as without a connection or without JetStream.
    pub is_blocked: bool,
}

/// Groups servers by the reason why they are not reprovisioned.
#[derive(Default)]
struct LeftOutGroups(BTreeMap<String, LeftOut>);

impl LeftOutGroups {
    fn add(&mut self, host: &Identity, reason: &str) {
        let has_room = self.0.len() < MAX_GROUPS || self.0.contains_key(reason);
        let reason = if has_room { reason } else { "other reasons" };

        let group = self.0.entry(reason.to_owned()).or_default();
        group.hosts += 1;
        if group.hosts <= EXAMPLES {
            group.examples.push(host.to_string());
        }
    }

    fn into_list(self) -> Vec<LeftOut> {
        self.0.into_iter().map(|(reason, group)| LeftOut { reason, ..group }).collect()
    }
}

/// Why an instance takes no reprovision requests. Each message completes "this instance is …".
#[derive(Debug, thiserror::Error)]
pub enum ReprovisionUnavailable {
    #[error(
        "running without a fleet connection, which it needs to reach servers in service: add the section `fleet` to \
         its configuration"
    )]
    NoFleetConnection,
    #[error(
        "running without the canary rollout, which stops reprovisioning if servers don't come back: set \
         `staging.enabled`"
    )]
    NoCanaryRollout,
    #[error(transparent)]
    Loading(#[from] RecordsLoading),
    #[error("unable to issue tokens: {}", chain(.0))]
    Signing(VaultError),
}

impl Renewal {
    /// Refreshes what renewal decisions need, so that this instance can take reprovision requests. Returns false if
    /// another instance renews for the cluster.
    pub async fn prepare_for_reprovision_requests(&self) -> Result<bool, ReprovisionUnavailable> {
        if self.settings.servers.is_none() {
            return Err(ReprovisionUnavailable::NoFleetConnection);
        }
        if !self.settings.canary.enabled {
            return Err(ReprovisionUnavailable::NoCanaryRollout);
        }
        if !self.store.is_responsible() {
            return Ok(false);
        }

        self.store.wait_until_read().await?;
        // Renewal decisions depend on when our signing token, our own credentials and our CA expire.
        self.refresh_signer_expiry().await.map_err(ReprovisionUnavailable::Signing)?;
        self.refresh_own_credentials();
        Ok(true)
    }

    /// Returns what would happen to each server and, except in a dry run, stores the request.
    pub async fn request_reprovision(
        &self,
        hosts: &BTreeSet<Identity>,
        options: ReprovisionOptions,
    ) -> ReprovisionReceipt {
        let mut response = self.plan_reprovision(hosts, &options);
        response.plan.dry_run = options.dry_run;
        response.policy_warnings = self.forecaster.policy_warnings(hosts);

        if !options.dry_run {
            response.unshared = self.store_requests().await.err();
        }
        response
    }

    /// Sorts the servers into planned, blocked and refused ones. Except in a dry run, also writes the request into
    /// the records of the first two kinds.
    fn plan_reprovision(
        &self,
        hosts: &BTreeSet<Identity>,
        options: &ReprovisionOptions,
    ) -> ReprovisionReceipt {
        let ReprovisionOptions { dry_run, is_forced, max_failures, .. } = *options;
        let mut response = ReprovisionReceipt {
            preflight: self.forecaster.groups(hosts, EXAMPLES),
            ..ReprovisionReceipt::default()
        };
        PreflightGroup::keep_most_important(&mut response.preflight, MAX_GROUPS);

        let digest = self.store.digest();
        let now = self.store.now_ms();
        let request =
            ReprovisionRequest { at: now, is_forced, max_failures, ..ReprovisionRequest::default() };
        let mut left_out = LeftOutGroups::default();
        let mut blocked = LeftOutGroups::default();
        let state = &mut *self.store.lock_mut();

        // A server whose provisioning.jwt or facts are unknown may be unable to return. Such servers are
        // reprovisioned one at a time until one has returned, and each new request starts that test again.
        if !dry_run {
            state.set_unpredictable_returned(false);
        }

        let fleet = self.fleet_state(state, &digest);
        // A name without a record is assessed as a running server of which nothing else is known.
        let unrecorded = ServerRecord::seen_running(now);
        let mut accepted = Vec::new();
        for host in hosts {
            let record = state.records.get(host).unwrap_or(&unrecorded);
            let assessment = state.assess(host, record, now);
            let is_named = options.named.contains(host);
            let expects_shutdown = (is_named || is_forced) && assessment.server.would_shut_down();
            let request = ReprovisionRequest { is_named, expects_shutdown, ..request };

            match assessment.request_outcome(request, &fleet, now) {
                RequestOutcome::Planned => {
                    response.plan.hosts += 1;
                    response.plan.unknown += usize::from(state.has_unknown_jwt_expiry(host));
                }
                // The server is blocked for now, but its request is stored and waits.
                RequestOutcome::Blocked(why) => {
                    response.held += 1;
                    blocked.add(host, &why);
                }
                RequestOutcome::InProgress => {
                    // The server is already being provisioned, so no request is stored. If it is `Configuring`, its
                    // configuration was produced before this request, so the request counts as refused.
                    response.refused += usize::from(record.phase() == RecordPhase::Configuring);
                    left_out.add(host, &WaitReason::InProgress.to_string());
                    continue;
                }
                RequestOutcome::Refused(why) => {
                    response.refused += 1;
                    left_out.add(host, &why);
                    continue;
                }
            }
            accepted.push((host, request));
        }

        let room = fleet.pace.room_for(Some(request), now.seconds());
        response.plan.seconds = state.capacity(room).time_for(response.plan.hosts).as_secs();

        if !dry_run {
            for (host, request) in accepted {
                self.store.store_request(state, host, request);
            }
        }

        response.request = (!dry_run).then_some(request.at.0);
        let blocked = blocked.into_list().into_iter().map(|group| LeftOut { is_queued: true, ..group });
        response.plan.left_out = blocked.chain(left_out.into_list()).collect();
        response
    }

    /// Waits a moment until requests and cancellations would survive a failover.
    pub async fn store_requests(&self) -> Result<(), SharedStoreError> {
        self.settings.journal.flushed().await;
        let written = timeout(SLOW_STEP_TIMEOUT, self.store.write_records()).await;
        Ok(written.map_err(|_| SharedStoreError::RecordsTimedOut)??)
    }

    /// Maps each name to the name in its server's record, which differs for a renamed server. Names without a record
    /// are pinged first.
    pub async fn recorded_names(&self, names: &[Identity]) -> Vec<Option<Identity>> {
        let recorded = |name: &Identity| {
            let records = &self.store.lock().records;
            let host = records.recorded_name(name);
            records.get(host).map(|_| host.clone())
        };

        let asked = self.store.now_ms();
        let unknown = names.iter().filter(|name| recorded(name).is_none()).take(MAX_PINGED);
        let pings: Vec<_> =
            unknown.map(|name| timeout(SLOW_STEP_TIMEOUT, self.ping_unrecorded(name, asked))).collect();
        join_all(pings).await;

        names.iter().map(recorded).collect()
    }

    /// Pings a name, and creates a record if it answers. A server that somebody else has provisioned would otherwise
    /// have none until the next fleet scan.
    async fn ping_unrecorded(&self, name: &Identity, asked: UnixMillis) {
        let result = self.store.ping(name).await;
        if matches!(result, PingResult::Answered { .. }) {
            self.fleet_scan.note_running(&mut self.store.lock_mut(), name, None, asked);
        }
    }

    /// Counts the servers of the request with this ID by their progress. A record has the ID in `request` until its
    /// server is configured, and in `provisioning` afterwards.
    pub fn progress(&self, request: i64) -> ReprovisionProgress {
        let digest = self.store.digest();
        let request = UnixMillis(request);
        let now = self.store.now_ms();
        let is_connected =
            self.store.has_fleet_connection() && self.store.fleet_connection_problem().is_none();
        let mut progress = ReprovisionProgress {
            is_blocked: !is_connected || !self.may_reprovision(),
            ..ReprovisionProgress::default()
        };

        let may_send_routine_checks = self.may_send_routine_checks();
        let state = self.store.lock();
        let fleet = self.fleet_state(&state, &digest);
        let mut stuck = LeftOutGroups::default();
        let mut stopped = 0;

        for (host, record) in state.records.all() {
            let is_open = record.request.is_some_and(|open| open.at == request);
            let is_met = record
                .provisioning
                .as_ref()
                .is_some_and(|provisioning| provisioning.request == Some(request));
            if !is_open && !is_met {
                continue;
            }

            let failure = record.failure.as_deref().unwrap_or_default();
            // Unless the request was forced, the server should also pass an authorization check afterwards.
            let must_accept =
                is_met && record.provisioning.as_ref().is_some_and(|provisioning| !provisioning.is_forced);
            let says = state.records.authorization_checks.answer(record).map(|answer| answer.says);
            let awaits_authorization = must_accept
                && may_send_routine_checks
                && says.is_none()
                && state.records.authorization_checks.is_awaited(host);

            if record.phase().is_under_way() || awaits_authorization {
                progress.out_of_service += 1;
            } else if record.phase().is_stuck_out_of_service() {
                stuck.add(host, &format!("the server is out of service: {failure}"));
            } else if is_met && record.is_retired() {
                progress.retired += 1;
            } else if must_accept && says == Some(AuthorizationAnswer::Refuses) {
                stuck.add(
                    host,
                    "the server is back in service, but would refuse the next reprovision request; see \
                    `quartermaster diff`",
                );
            } else if is_met {
                progress.done += 1;
            } else if let Some(why) = state.assess(host, record, now).why_not_reprovisioned(&fleet, now) {
                stuck.add(host, &why);
            } else {
                progress.waiting += 1;
                let decision = state.decision(host, &fleet, now);
                stopped += usize::from(matches!(
                    decision,
                    Some(RenewalDecision::Wait { because: WaitReason::Fleet(wait_reason), .. }) if wait_reason.needs_operator()
                ));
            }
        }

        // Emergency renewals and forced requests continue while renewal is stopped, so the request only counts as
        // stopped if all of its waiting servers need an operator.
        let needs_operator =
            stopped > 0 || fleet.pace.wait_reasons.iter().any(FleetWaitReason::needs_operator);
        progress.is_stopped = fleet.is_paused || (needs_operator && stopped == progress.waiting);
        progress.stuck = stuck.into_list();
        progress
    }

    /// The operator's request for this server, until the server is sent back to provisioning mode.
    pub fn waiting_request(&self, host: &Identity) -> Option<WaitingRequest> {
        // The digest must be read before the lock is taken.
        let digest = self.store.digest();
        let now = self.store.now_ms();
        let state = self.store.lock();
        let record = state.records.get(host).filter(|record| !record.is_reprovisioning())?;
        let request = record.request?;

        let fleet = self.fleet_state(&state, &digest);
        let obstacle = state.assess(host, record, now).why_not_reprovisioned(&fleet, now);
        let reason = obstacle.unwrap_or_else(|| match state.decision(host, &fleet, now) {
            Some(RenewalDecision::Wait { because, .. }) => because.to_string(),
            _ => WaitReason::Queued.to_string(),
        });
        Some(WaitingRequest { requested: request.at.seconds().0, reason })
    }
}

/// An operator's reprovision request that has not been carried out yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WaitingRequest {
    /// Time of the request, in Unix seconds.
    pub requested: i64,
    /// Why the request is waiting.
    pub reason: String,
}
