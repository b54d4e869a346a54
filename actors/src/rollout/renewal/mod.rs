//! Calls running servers back into provisioning mode, when their renewal is due or an operator asks for it.

pub(super) mod pace;
pub(super) mod requests;
pub(super) mod schedule;

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quartermaster_proto::choria::Identity;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::pace::Urgency;
use crate::discovery::SeenHost;
use crate::model::{OwnCredential, RenewalResult};
use crate::rollout::RolloutSettings;
use crate::rollout::census::CensusTaker;
use crate::rollout::records::Records;
use crate::rollout::records::RolloutState;
use crate::rollout::records::record::{RecordEvent, ServerChange};
use crate::rollout::servers::{PingResult, RunningServers};
use crate::rollout::staging::Staging;

/// How long requests wait for this instance to become responsible again. They must not surprise anybody months later.
const KEEP_REQUESTS: Duration = Duration::from_mins(10);
/// Candidates that have waited this long are chosen and checked again.
const RECHECK_AFTER: Duration = Duration::from_secs(20);
/// So many servers are checked together at least, so that those that are switched off don't delay the others.
const MIN_CANDIDATES: usize = 64;
const POLL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct RenewalState {
    /// Servers that an operator wants called back, and since when, in Unix seconds.
    pub requested: BTreeMap<Identity, i64>,
    /// One of them has returned although its provisioning.jwt was unknown.
    pub has_unknown_returned: bool,
    /// Why no token can be issued.
    pub signer_error: Option<String>,
    pub logins: Vec<OwnCredential>,
}

pub struct Renewal {
    pub settings: Arc<RolloutSettings>,
    pub records: Arc<Records>,
    pub staging: Arc<Staging>,
    pub census: Arc<CensusTaker>,
}

impl Renewal {
    pub async fn renew_servers(self: &Arc<Self>) {
        let Some(servers) = &self.settings.servers else { return };
        // The monotonic clock sets the pace, so a jump of the wall clock doesn't cause a burst.
        let gap = Duration::from_mins(1) / self.settings.renewal.rate.max(1);
        let (mut next_call, mut responsible_at) = (Instant::now() + gap, Instant::now());
        let (mut chosen_at, mut checked_at) = (Instant::now(), None::<Instant>);
        let mut candidates = VecDeque::new();
        loop {
            sleep_until(next_call).await;
            if self.records.is_responsible() {
                responsible_at = Instant::now();
            } else if responsible_at.elapsed() > KEEP_REQUESTS && self.records.cancel_requests() {
                tracing::warn!(
                    "`reprovision` was cancelled, because another instance calls servers back now: repeat it"
                );
            }
            if !self.may_call() || servers.problem().is_some() || self.read_signer().await.is_err() {
                self.records.lock().records.pace.be_careful(self.records.now_ms());
                checked_at = None;
                sleep(POLL).await;
                continue;
            }
            checked_at.take_if(|at| candidates.is_empty() || at.elapsed() > RECHECK_AFTER);
            let is_stale = checked_at.is_none();
            if is_stale && (candidates.is_empty() || chosen_at.elapsed() > RECHECK_AFTER) {
                self.choose_candidates(&mut candidates);
                chosen_at = Instant::now();
            }
            let Some(first) = candidates.front() else {
                let _ = timeout(self.idle_time(), self.records.schedule_changed.notified()).await;
                continue;
            };
            if !self.is_permitted(first, candidates.len()) {
                let _ = timeout(POLL, self.records.schedule_changed.notified()).await;
            } else if is_stale {
                let checks =
                    join_all(candidates.drain(..).map(|host| self.check_candidate(servers, host))).await;
                (candidates, checked_at) = (checks.into_iter().flatten().collect(), Some(Instant::now()));
                if candidates.is_empty() {
                    next_call = Instant::now() + gap;
                }
            } else if let Some(host) = candidates.pop_front()
                && self.call_back(servers, host).await
            {
                next_call = Instant::now() + gap;
            }
        }
    }

    fn may_call(&self) -> bool {
        let is_stored = self.settings.shared.is_none() || {
            let state = self.records.lock();
            state.bucket.is_read
                && state.bucket.bucket_error.is_none()
                && state.bucket.followed_pause >= state.orders.pause_changed
        };
        is_stored
            && self.settings.control.state().admits()
            && self.records.is_responsible()
            && self.settings.instance.can_provision()
    }

    pub async fn read_signer(&self) -> Result<(), String> {
        let expires = self.settings.instance.signer_expires().await;
        let state = &mut *self.records.lock();
        state.renewal.signer_error = expires.clone().err();
        state.records.schedule.signer_expires = expires?;
        Ok(())
    }

    fn idle_time(&self) -> Duration {
        let state = self.records.lock();
        let until_due =
            state.records.schedule.next_due().map_or(i64::MAX, |at| at.saturating_sub(self.records.now()));
        Duration::from_secs(
            until_due.clamp(1, if state.renewal.requested.is_empty() { 300 } else { 1 }).unsigned_abs(),
        )
    }

    /// Adds servers that are due or requested, and sorts them by expiry.
    fn choose_candidates(&self, candidates: &mut VecDeque<Identity>) {
        let size = (self.settings.renewal.rate.div_ceil(6) as usize).max(MIN_CANDIDATES);
        let (state, now) = (&mut *self.records.lock(), self.records.now());
        // These were provisioned since the request.
        self.records.drop_requests(state, |state, host| {
            state.records.get(host).map(|known| &known.credential.issued) > state.renewal.requested.get(host)
        });
        let mut all: Vec<_> =
            candidates.drain(..).filter(|host| self.urgency(state, host).is_some()).collect();
        let room = size.saturating_sub(all.len());
        all.extend(std::iter::from_fn(|| state.records.take_due(now)).take(room));
        let expiry = |host: &Identity| {
            (state.records.get(host).and_then(|known| known.credential.expires), host.clone())
        };
        let mut requested: Vec<_> =
            state.renewal.requested.keys().filter(|host| self.urgency(state, host).is_some()).collect();
        requested.sort_by_cached_key(|host| expiry(host));
        all.extend(requested.into_iter().take(room).cloned());
        // Those without a known expiry go last.
        all.sort_by_cached_key(|host| (expiry(host).0.is_none(), expiry(host)));
        all.dedup();
        *candidates = all.into();
    }

    /// Why the server is to be called back; `None` if it no longer is, or can't be.
    fn urgency(&self, state: &RolloutState, host: &Identity) -> Option<Urgency> {
        let credential = state.records.get(host).map(|record| record.credential).unwrap_or_default();
        let (schedule, now) = (&state.records.schedule, self.records.now());
        let is_requested = state.renewal.requested.contains_key(host);
        let is_due = || schedule.renews(host, &credential).is_some_and(|at| at <= now);
        ((is_requested || is_due()) && state.obstacle(host, is_requested, now).is_none())
            .then(|| schedule.urgency(&credential, is_requested, now))
    }

    /// Whether the brakes permit this call. A server that is no longer to be called needs no permission.
    fn is_permitted(&self, host: &Identity, candidates: usize) -> bool {
        let digest = self.records.digest();
        let state = &mut *self.records.lock();
        self.staging.advance(state);
        let is_suspect =
            self.staging.applied_brake(state, &digest).is_some_and(|(brake, _)| !brake.is_proven);
        let revision = state.records.brakes.latest(&digest);
        let needed = state
            .records
            .pace
            .seconds_for(candidates + state.records.schedule.backlog(), &self.settings.staging);
        let expires = state.records.get(host).and_then(|record| record.credential.expires);
        let is_behind =
            expires.is_some_and(|expires| expires.saturating_sub(self.records.now()) / 2 < needed);
        let permits = |urgency: Urgency| {
            let urgency = if is_behind { urgency.max(Urgency::Hurried) } else { urgency };
            state.records.pace.permits(
                urgency,
                &revision,
                is_suspect,
                self.records.now_ms(),
                &self.settings.staging,
            )
        };
        self.urgency(state, host).is_none_or(|urgency| {
            permits(urgency) && !state.waits_for_first(host) && state.stops_renewal().is_none()
        })
    }

    /// Returns the server if it is running, and no other machine with its name waits in provisioning mode.
    async fn check_candidate(
        self: &Arc<Self>,
        servers: &Arc<dyn RunningServers>,
        host: Identity,
    ) -> Option<Identity> {
        let running = self.records.lock().records.running_name(&host);
        match tokio::join!(servers.ping(&running), servers.ping_waiting(&host)) {
            (PingResult::Answered { .. }, PingResult::Silent) => return Some(host),
            (PingResult::Answered { .. }, PingResult::Answered { .. }) => {
                let renewal = Arc::clone(self);
                tokio::spawn(async move {
                    let removed = renewal.census.remove_duplicate(&host).await;
                    let state = &mut *renewal.records.lock();
                    match removed {
                        Ok(()) => state.records.plan_again(&host),
                        Err(why) => renewal.records.call_failed(state, &host, RenewalResult::Refused, &why),
                    }
                    renewal.records.schedule_changed.notify_one();
                });
            }
            (PingResult::Silent, _) => self.found_silent(&host),
            _ => self.records.lock().records.plan_again(&host),
        }
        None
    }

    /// A server that is switched off must not count as lost.
    fn found_silent(&self, host: &Identity) {
        let state = &mut *self.records.lock();
        if state.records.get(host).is_some() {
            state.census.silent.entry(host.clone()).or_insert_with(|| self.records.now_ms());
        }
        self.records.call_failed(state, host, RenewalResult::Unreachable, "it does not answer");
    }

    /// Records the call and sends it. Returns false if it must not be sent.
    async fn call_back(self: &Arc<Self>, servers: &Arc<dyn RunningServers>, host: Identity) -> bool {
        let (running, digest) = (self.records.lock().records.running_name(&host), self.records.digest());
        // A duplicate that has started since the check answers about as quickly as the original.
        let original = async {
            let began = Instant::now();
            let answer = servers.ping(&running).await;
            sleep(began.elapsed().min(POLL / 10)).await;
            answer
        };
        let duplicate = async {
            if !matches!(servers.ping_waiting(&host).await, PingResult::Answered { .. }) {
                std::future::pending::<()>().await;
            }
        };
        let answer = tokio::select! {
            biased;
            () = duplicate => PingResult::Unknown,
            answer = original => answer,
        };
        let route = match answer {
            PingResult::Answered { route, .. } => route,
            PingResult::Silent => {
                self.found_silent(&host);
                return false;
            }
            PingResult::Unknown => {
                self.records.lock().records.plan_again(&host);
                return false;
            }
        };
        {
            let state = &mut *self.records.lock();
            if self.urgency(state, &host).is_none() {
                return false;
            }
            let (revision, by) = (state.records.brakes.latest(&digest), self.settings.identity.clone());
            let change = ServerChange {
                started: self.records.now_ms(),
                revision,
                by,
                is_renewal: true,
                ..ServerChange::default()
            };
            self.records.apply(state, &host, RecordEvent::Calling(change));
        }
        self.settings.journal.flushed().await;
        let stored =
            self.records.note_call(&host, &running).await.and(self.records.write_record(&host).await);
        if let Err(error) = &stored {
            self.settings.recorder.call_skipped(host.as_str(), error);
        }
        if stored.is_err() || !self.settings.control.state().admits() {
            self.records.apply(&mut self.records.lock(), &host, RecordEvent::Unchanged);
            return true;
        }
        self.records.drop_request(&mut self.records.lock(), &host);
        self.settings.recorder.calling_back(host.as_str());
        self.settings.control.finish_called(true);
        let (renewal, servers) = (Arc::clone(self), Arc::clone(servers));
        tokio::spawn(async move {
            let Err(reason) = servers.reprovision(&running, route).await else {
                return renewal.records.tell_fleet(SeenHost::CalledBack(host));
            };
            let state = &mut *renewal.records.lock();
            renewal.records.apply(state, &host, RecordEvent::Unchanged);
            state.records.postpone(&host, renewal.records.now());
            renewal.records.call_failed(state, &host, RenewalResult::Refused, &reason);
        });
        true
    }
}
