//! Calls running servers back into provisioning mode, when their renewal is due or an operator asks for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use utoipa::ToSchema;

use super::confirm::{ChangePhase, PendingChange};
use super::credentials::{RenewalObstacle, ServerCredential};
use super::servers::{PingResult, RunningServers};
use super::{REQUESTED, Rollout, RolloutState, seconds};
use crate::discovery::SeenHost;
use crate::model::RenewalResult;

/// A server waits up to 11 s after the call. If `canary` servers take longer than this, no more are called back, so a
/// broken helper takes few servers out of service.
const USUAL_RETURN: Duration = Duration::from_secs(30);
/// Time between two discoveries of running servers, and after a failed one.
const DISCOVER_EVERY: Duration = Duration::from_hours(1);
const DISCOVER_RETRY: Duration = Duration::from_secs(10);
/// How long requests wait for this instance to become responsible again. They must not surprise anybody months later.
const KEEP_REQUESTS: Duration = Duration::from_mins(10);
const EXAMPLES: usize = 5;

/// Hosts that `reprovision` calls back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReprovisionPlan {
    /// True if nothing was changed.
    pub dry_run: bool,
    /// Number of hosts.
    pub hosts: usize,
    /// Number of these whose provisioning.jwt is unknown. One of them goes first, and the others follow if it returns.
    pub unknown: usize,
    /// Time that the calls take at least, in seconds.
    pub seconds: u64,
    /// Hosts that are not called back, grouped by reason.
    pub left_out: Vec<LeftOut>,
}

/// Hosts that are not called back for the same reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeftOut {
    /// The reason, and what to do about it.
    pub reason: String,
    /// Number of hosts.
    pub hosts: usize,
    /// Names of some of the hosts.
    pub examples: Vec<String>,
}

impl RolloutState {
    pub(crate) fn slow_renewals(&self) -> usize {
        let is_slow = |change: &&PendingChange| {
            change.phase == ChangePhase::Undecided || change.since.elapsed() > USUAL_RETURN
        };
        self.pending.values().filter(|change| change.is_renewal).filter(is_slow).count()
    }

    fn obstacle(&self, host: &Identity, requested: bool, now: i64) -> Option<RenewalObstacle> {
        if self.is_in_progress(host) {
            return Some(RenewalObstacle::InProgress);
        }
        let unknown = ServerCredential::default();
        self.credentials.obstacle(self.credentials.servers.get(host).unwrap_or(&unknown), requested, now)
    }

    fn has_unknown_token(&self, host: &Identity) -> bool {
        self.credentials.servers.get(host).is_none_or(|known| known.provisioning_expires.is_none())
    }

    fn waits_for_probe(&self, host: &Identity) -> bool {
        self.has_unknown_token(host) && self.probe.as_ref().is_some_and(|probe| self.is_in_progress(probe))
    }
}

impl Rollout {
    /// Calls these servers back, after those requested earlier that expire sooner. Returns `None` if another instance is
    /// responsible. The error completes "this instance is …".
    pub async fn reprovision(
        &self,
        hosts: BTreeSet<Identity>,
        dry_run: bool,
    ) -> Result<Option<ReprovisionPlan>, String> {
        if self.settings.servers.is_none() {
            return Err("without a login for running servers: add `fleet` to its configuration".to_owned());
        }
        if !self.settings.staging.enabled {
            return Err(
                "without staging, which stops the calls if servers don't return: set `staging.enabled`"
                    .to_owned(),
            );
        }
        if !self.is_responsible() {
            return Ok(None);
        }
        self.read_signer().await.map_err(|error| format!("unable to issue tokens: {error}"))?;
        let mut plan = ReprovisionPlan { dry_run, ..ReprovisionPlan::default() };
        let mut left_out = BTreeMap::<_, LeftOut>::new();
        {
            let (state, now) = (&mut *self.lock(), self.now());
            for host in hosts {
                if let Some(obstacle) = state.obstacle(&host, true, now) {
                    let group = left_out.entry(obstacle).or_default();
                    group.hosts += 1;
                    group.examples.extend((group.hosts <= EXAMPLES).then(|| host.to_string()));
                    continue;
                }
                plan.hosts += 1;
                plan.unknown += usize::from(state.has_unknown_token(&host));
                if !dry_run {
                    self.settings.journal.put(format!("{REQUESTED}{host}"), &now);
                    state.requested.insert(host, now);
                }
            }
            state.probe = state.probe.take().filter(|probe| dry_run || state.is_in_progress(probe));
        }
        self.schedule_changed.notify_one();
        self.settings.journal.flushed().await;
        plan.seconds = (plan.hosts as u64 * 60).div_ceil(self.settings.renewal.rate.max(1).into());
        plan.left_out =
            left_out.into_iter().map(|(why, group)| LeftOut { reason: why.to_string(), ..group }).collect();
        Ok(Some(plan))
    }

    /// Drops the requests for all servers that have not been called yet. Returns false if there were none.
    pub fn cancel_requests(&self) -> bool {
        self.drop_requests(&mut self.lock(), |_, _| true) > 0
    }

    pub(super) fn cancel_if_probe(&self, state: &mut RolloutState, lost: &Identity) {
        if state.probe.take_if(|probe| probe == lost).is_some() {
            let others = self.drop_requests(state, RolloutState::has_unknown_token);
            self.settings.recorder.probe_lost(lost.as_str(), others);
        }
    }

    fn drop_requests(
        &self,
        state: &mut RolloutState,
        select: impl Fn(&RolloutState, &Identity) -> bool,
    ) -> usize {
        let hosts: Vec<_> = state.requested.keys().filter(|host| select(state, host)).cloned().collect();
        for host in &hosts {
            self.drop_request(state, host);
        }
        hosts.len()
    }

    pub(super) fn drop_request(&self, state: &mut RolloutState, host: &Identity) {
        if state.requested.remove(host).is_some() {
            self.settings.journal.delete(&format!("{REQUESTED}{host}"));
        }
    }

    /// Whether this or another instance has just called the server back.
    pub fn expects(&self, host: &Identity) -> bool {
        let state = self.lock();
        state.credentials.servers.get(host).is_some_and(|known| {
            self.is_returning(known)
                || (known.called_back && state.phase(host) == Some(ChangePhase::Returning))
        })
    }

    pub(super) fn is_returning(&self, credential: &ServerCredential) -> bool {
        let called = credential.version / 1000;
        credential.called_back
            && self.now().saturating_sub(called) <= seconds(self.settings.staging.confirm_within)
    }

    pub(super) async fn read_signer(&self) -> Result<(), String> {
        let expires = self.settings.instance.signer_expires().await?;
        self.lock().credentials.signer_expires = expires;
        Ok(())
    }

    pub(super) async fn renew_servers(self: &Arc<Self>) {
        let Some(servers) = &self.settings.servers else { return };
        // The monotonic clock sets the pace, so a jump of the wall clock doesn't cause a burst.
        let gap = Duration::from_mins(1) / self.settings.renewal.rate.max(1);
        let mut next_call = Instant::now() + gap;
        let mut responsible_at = Instant::now();
        loop {
            sleep_until(next_call).await;
            if self.is_responsible() {
                responsible_at = Instant::now();
            } else if responsible_at.elapsed() > KEEP_REQUESTS && self.cancel_requests() {
                tracing::warn!(
                    "`reprovision` was cancelled, because another instance calls servers back now: repeat it"
                );
            }
            if !self.may_call() || servers.problem().is_some() || self.read_signer().await.is_err() {
                sleep(Duration::from_secs(1)).await;
                continue;
            }
            let batch = self.next_batch();
            if batch.is_empty() {
                let _ = timeout(self.idle_time(), self.schedule_changed.notified()).await;
            }
            // A server that is switched off must not count as lost.
            let pings = join_all(batch.iter().map(|host| servers.ping(host))).await;
            for (host, ping) in batch.into_iter().zip(pings) {
                let collective = match ping {
                    PingResult::Answered { collective, .. } => collective,
                    PingResult::Silent => {
                        let state = &mut *self.lock();
                        self.call_failed(state, &host, RenewalResult::Unreachable, "it does not answer");
                        continue;
                    }
                    PingResult::Unknown => {
                        next_call = Instant::now() + gap;
                        continue;
                    }
                };
                sleep_until(next_call).await;
                if self.record_call(&host).await {
                    next_call = Instant::now() + gap;
                    tokio::spawn(Arc::clone(self).call_back(Arc::clone(servers), host, collective));
                }
            }
        }
    }

    fn is_responsible(&self) -> bool {
        self.settings.control.state().leading && self.settings.instance.renews()
    }

    fn may_call(&self) -> bool {
        let slow = self.lock().slow_renewals();
        slow < self.settings.staging.canary
            && self.settings.control.state().admits()
            && self.is_responsible()
            && self.settings.instance.is_connected()
    }

    fn idle_time(&self) -> Duration {
        let state = self.lock();
        let until_due = state.credentials.next_due().map_or(i64::MAX, |at| at.saturating_sub(self.now()));
        Duration::from_secs(
            until_due.clamp(1, if state.requested.is_empty() { 300 } else { 1 }).unsigned_abs(),
        )
    }

    /// The servers for the next ten seconds: first those that are due, then those that an operator requested.
    fn next_batch(&self) -> Vec<Identity> {
        let size = self.settings.renewal.rate.div_ceil(6) as usize;
        let (state, now) = (&mut *self.lock(), self.now());
        let mut batch: Vec<_> = std::iter::from_fn(|| state.credentials.take_due(now)).take(size).collect();
        batch.retain(|host| !state.is_in_progress(host) && !state.requested.contains_key(host));
        // These were provisioned since the request.
        self.drop_requests(state, |state, host| {
            state.credentials.servers.get(host).map(|known| &known.issued) > state.requested.get(host)
        });
        let is_ready = |host: &&Identity| !state.waits_for_probe(host) && !state.is_in_progress(host);
        let mut requested: Vec<_> = state.requested.keys().filter(is_ready).collect();
        requested.sort_by_cached_key(|host| state.credentials.servers.get(*host).map(|known| known.expires));
        batch.extend(requested.into_iter().take(size).cloned());
        batch
    }

    /// The server's credential if it is still to be called back.
    fn check_call(&self, state: &mut RolloutState, host: &Identity) -> Option<ServerCredential> {
        let credential = state.credentials.servers.get(host).cloned().unwrap_or_default();
        let is_requested = state.requested.contains_key(host);
        let is_due = state.credentials.renews(host, &credential).is_some_and(|at| at <= self.now());
        if !is_requested && !is_due {
            return None;
        }
        if let Some(obstacle) = state.credentials.obstacle(&credential, is_requested, self.now()) {
            self.settings.recorder.call_skipped(host.as_str(), &obstacle.to_string());
            self.drop_request(state, host);
            return None;
        }
        (!state.waits_for_probe(host)).then_some(credential)
    }

    /// Takes a slot and records that the server is about to be called back. Returns false if it must not be.
    async fn record_call(&self, host: &Identity) -> bool {
        let Some(credential) = self.check_call(&mut self.lock(), host) else { return false };
        let digest = self.digest();
        let revision = self.lock().stages.latest(&digest);
        let credential = ServerCredential { called_back: true, lost: false, error: None, ..credential };
        let change = PendingChange::new(ChangePhase::Returning, revision, credential);
        if !self.may_call() || !self.wait_for_slot(host, change).await {
            return false;
        }
        {
            let state = &mut *self.lock();
            // The wait for the slot may have been long.
            let change = self.check_call(state, host).and(state.pending.get(host));
            let Some(credential) = change.map(|change| change.credential.clone()) else {
                self.abandon(state, host);
                return false;
            };
            if state.has_unknown_token(host) {
                state.probe.get_or_insert_with(|| host.clone());
            }
            self.save_credential(state, host, &credential);
        }
        self.settings.journal.flushed().await;
        let shared = self.share(host).await;
        if let Err(error) = &shared {
            self.settings.recorder.call_skipped(host.as_str(), error);
            sleep(Duration::from_secs(5)).await;
        }
        let may_call = shared.is_ok() && self.settings.control.state().admits();
        let state = &mut *self.lock();
        if may_call {
            self.drop_request(state, host);
        } else {
            self.undo_call(state, host);
        }
        may_call
    }

    async fn call_back(self: Arc<Self>, servers: Arc<dyn RunningServers>, host: Identity, collective: usize) {
        self.settings.recorder.calling_back(host.as_str());
        match servers.reprovision(&host, collective).await {
            // If the fleet misses this, it only shows the server as serving until it returns.
            Ok(()) => drop(self.settings.fleet.noticed(SeenHost::CalledBack(host))),
            Err(reason) => {
                let state = &mut *self.lock();
                self.undo_call(state, &host);
                self.call_failed(state, &host, RenewalResult::Refused, &reason);
            }
        }
    }

    /// Handles a server that was not changed by the attempt to call it back.
    pub(super) fn call_failed(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        result: RenewalResult,
        reason: &str,
    ) {
        self.settings.recorder.renewal_ended(host.as_str(), result, reason);
        self.drop_request(state, host);
        if let Some(known) = state.credentials.servers.get_mut(host) {
            known.error = Some(reason.into());
        }
    }

    pub(super) fn undo_call(&self, state: &mut RolloutState, host: &Identity) {
        let Some(change) = state.pending.get(host).filter(|change| change.credential.called_back) else {
            return;
        };
        let version = state.credentials.next_version(host, self.now_ms());
        let credential = ServerCredential {
            version,
            called_back: false,
            lost: false,
            slot: None,
            ..change.credential.clone()
        };
        self.save_credential(state, host, &credential);
        self.abandon(state, host);
        state.probe.take_if(|probe| probe == host);
    }

    /// Learns the expiry dates of servers that got their tokens elsewhere.
    pub(super) async fn discover_credentials(&self) {
        let Some(servers) = self.settings.token_validity.and(self.settings.servers.as_ref()) else { return };
        loop {
            let Ok(found) = servers.discover().await else {
                sleep(DISCOVER_RETRY).await;
                continue;
            };
            for (host, mut credential) in found {
                let state = &mut *self.lock();
                let is_newer =
                    state.credentials.servers.get(&host).is_none_or(|known| known.issued < credential.issued);
                if is_newer && !state.is_in_progress(&host) {
                    credential.version = state.credentials.next_version(&host, credential.version);
                    self.save_credential(state, &host, &credential);
                }
            }
            sleep(DISCOVER_EVERY).await;
        }
    }
}
