//! Lets cycles configure their servers: new machines in the order of their requests and as far as the brake permits, servers that
//! were called back at once.

pub(super) mod brake;
mod rescue;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use self::brake::{Brake, Clearance};
use crate::link::GovernorUsage;
use crate::rollout::RolloutSettings;
use crate::rollout::records::Records;
use crate::rollout::records::RolloutState;
use crate::rollout::records::bucket::SharedStore;
use crate::rollout::records::record::{
    PlannedChange, RecordEvent, RecordPhase, ServerChange, ServerRecord, StagingSlot,
};
use crate::rollout::records::rescue::RescueCause;
use crate::rollout::records::store::OLD_STAGES;
use crate::rollout::servers::PingResult;

/// How often to look for changes by other instances while servers wait for a slot, and otherwise.
const POLL_BUSY: Duration = Duration::from_millis(200);
const POLL_IDLE: Duration = Duration::from_secs(1);
/// The shortest time between two rounds while this many slots are in use.
const MANY_SLOTS: usize = 256;
const ROUND_WITH_MANY: Duration = Duration::from_millis(20);
/// Number of slots that are requested from the governor without waiting for its replies.
const SLOTS_AT_ONCE: usize = 64;
/// During a pause, the helper is asked again for one server this often, because it may name a new revision.
const REFRESH_EVERY: Duration = Duration::from_secs(10);
/// The same while a probe is due, which needs a new decision.
const PROBE_REFRESH_EVERY: Duration = Duration::from_secs(1);
/// A slot of the governor that no record has named for this long was left by an instance that ended.
const ORPHANED_AFTER: Duration = Duration::from_secs(10);
const MAX_ORPHANS: usize = 2048;
/// Maximum length of the reason of a pause, in characters. Others may be able to write to the bucket.
const MAX_REASON: usize = 1000;

pub struct SlotRequest {
    host: Identity,
    planned: PlannedChange,
    /// It has waited during a pause, so the helper's decision may be the cause of that pause. It is never granted.
    is_outdated: bool,
    /// When the server had last got credentials at the time of the request.
    issued: Option<i64>,
    /// Dropping it makes the cycle start over.
    granted: oneshot::Sender<()>,
}

#[derive(Default)]
pub struct StagingState {
    /// The reason of an automatic pause that an earlier release has stored.
    pub inherited_pause: Option<String>,
    /// At most one for each cycle.
    waiting: VecDeque<SlotRequest>,
    /// When a request that a pause holds was last sent back to the helper.
    last_refresh: Option<Instant>,
}

pub struct Staging {
    pub settings: Arc<RolloutSettings>,
    pub records: Arc<Records>,
}

impl Staging {
    /// Waits until the server may be changed, and stores its record. Returns false if the cycle has to start over later.
    /// `CensusTaker::cycle_ended` must be called in any case.
    pub async fn take_slot(&self, host: &Identity, planned: PlannedChange) -> bool {
        let (granted, grant) = oneshot::channel();
        let (is_called, began) = (self.records.expects(host), Instant::now());
        {
            let state = &mut *self.records.lock();
            if let Some(running) = &planned.serves_as {
                self.records.move_record(state, running, host);
            }
            state.records.pace.cycle_succeeded(host);
            state.records.brakes.using(&planned.revision);
            let record = state.records.get(host);
            let issued = record.map(|record| record.credential.issued);
            let request = SlotRequest { host: host.clone(), planned, is_outdated: false, issued, granted };
            let slot = record.and_then(|record| record.slot);
            if !self.settings.staging.has_brake()
                || slot.is_some()
                || record.is_some_and(ServerRecord::is_in_renewal)
            {
                self.grant(state, request, slot, false);
            } else {
                state.staging.waiting.push_back(request);
            }
        }
        self.records.slots_changed.notify_one();
        let stored = async {
            let is_granted = grant.await.is_ok();
            while is_granted
                && self.records.write_record(host).await.is_err()
                && self.settings.staging.has_brake()
            {
                sleep(POLL_IDLE).await;
            }
            // A machine that was switched off while it waited would hold its slot for minutes, and then count as lost.
            match self
                .settings
                .servers
                .as_ref()
                .filter(|_| began.elapsed() > self.settings.staging.confirm_within / 4)
            {
                Some(servers) if is_granted => {
                    !matches!(servers.ping_waiting(host).await, PingResult::Silent)
                }
                _ => is_granted,
            }
        };
        let mut run_state = self.settings.control.subscribe();
        tokio::select! {
            biased;
            is_granted = stored => is_granted,
            _ = run_state.wait_for(|state| state.stops_cycle(is_called)) => false,
        }
    }

    fn grant(
        &self,
        state: &mut RolloutState,
        request: SlotRequest,
        slot: Option<StagingSlot>,
        is_probe: bool,
    ) {
        let SlotRequest { host, mut planned, issued, granted, .. } = request;
        let known = state.records.get(&host);

        // Another instance has configured it meanwhile. If we ended now, our record would replace the true one.
        let is_overtaken = known.is_some_and(|known| known.credential.issued > issued.unwrap_or(0));
        if is_overtaken || granted.send(()).is_err() {
            return state
                .bucket
                .free_slots
                .extend(slot.filter(|_| self.settings.shared.is_some()).map(|slot| slot.number));
        }
        if known.is_none() && state.records.is_full() {
            return;
        }
        let was_in_service = |known: &ServerRecord| match (known.phase(), known.credential.expires) {
            (_, Some(expires)) if expires <= self.records.now() => false,
            (phase, _) if self.records.sees_servers() => phase == RecordPhase::Serving,
            (RecordPhase::Restarting | RecordPhase::Serving | RecordPhase::Unverified, Some(_)) => true,
            _ => false,
        };
        if known.is_some_and(was_in_service) {
            self.settings.recorder.returned_unexpectedly(host.as_str());
        }
        let is_renewal = known.is_some_and(ServerRecord::is_in_renewal);
        state.renewal.has_unknown_returned |= is_renewal && state.is_unknown(&host);

        // Other rescues were reported when they were recorded as failures.
        if planned.rescue.is_some_and(|rescue| rescue.cause == RescueCause::Expired) {
            self.report_rescue(&host, RescueCause::Expired);
        }

        let continues_call = is_renewal && planned.rescue.is_none();
        let call = if continues_call { known.and_then(|known| known.change.as_ref()) } else { None };
        let change = ServerChange {
            started: call.map_or_else(|| self.records.now_ms(), |call| call.started),
            by: self.settings.identity.clone(),
            is_renewal,
            is_probe,
            is_proven: state.records.brakes.get(&planned.revision).is_some_and(|brake| brake.is_proven),
            revision: planned.revision.clone(),
            rescue: planned.rescue,
            ..ServerChange::default()
        };
        planned.serves_as.take_if(|name| *name == host);
        // Both machines answer a call, so the one that expires first decides when.
        if let Some(first) = known
            .and_then(|known| known.credential.expires)
            .filter(|_| !is_renewal && state.census.cloned.contains(&host))
        {
            planned.credential.expires = planned.credential.expires.map(|expires| expires.min(first));
        }
        self.records.apply(state, &host, RecordEvent::Configuring(change, planned, slot));
    }

    pub async fn manage_slots(&self) {
        let shared = self.settings.shared.as_ref().filter(|_| self.settings.staging.has_brake());
        if let Some(shared) = shared {
            // Not being connected yet is no reason for a warning.
            shared.link.ready(Duration::from_secs(5)).await;
        }
        loop {
            self.advance(&mut self.records.lock());
            self.follow_brake();
            let error = self.grant_slots(shared).await.err();
            if error.is_some() {
                sleep(POLL_IDLE).await;
            }
            self.records.note_error(|bucket| bucket.governor_error = error);
            let is_idle = self.records.lock().staging.waiting.is_empty();
            let poll = match (is_idle, shared) {
                (false, _) => POLL_BUSY,
                (true, Some(_)) => POLL_IDLE,
                // For a change of the helper's file, which ends a pause.
                (true, None) if self.settings.control.state().paused.is_some() => POLL_IDLE,
                (true, None) => Duration::from_mins(10),
            };
            let _ = timeout(poll, self.records.slots_changed.notified()).await;
            // No cycle waits for the result, so many changes are judged together.
            if !self.settings.staging.has_brake() {
                sleep(POLL_BUSY).await;
            }
            // Each round looks at all unconfirmed servers. If there are many, it should have many changes to judge.
            let used = self.records.lock().records.slots().len();
            if used >= MANY_SLOTS {
                sleep(ROUND_WITH_MANY).await;
            }
        }
    }

    /// Lets both brakes draw their conclusions.
    pub fn advance(&self, state: &mut RolloutState) {
        let (now, resumed) = (self.records.now_ms(), state.orders.resumed);
        state.records.brakes.advance(now, resumed);
        state.records.pace.advance(now, resumed, &self.settings.staging);
    }

    /// The brake that holds new machines back: that of the latest revision, or of one for which servers wait.
    pub fn applied_brake<'a>(&self, state: &'a RolloutState, digest: &str) -> Option<(&'a Brake, String)> {
        let latest = state.records.brakes.latest(digest);
        let mut revisions: Vec<&str> = Vec::new();
        for SlotRequest { planned: PlannedChange { revision, .. }, .. } in &state.staging.waiting {
            if !revisions.contains(&revision.as_str()) && revision.starts_with(digest) {
                revisions.push(revision);
            }
        }
        let brakes = std::iter::once(latest.as_str())
            .chain(revisions)
            .filter_map(|revision| state.records.brakes.get(revision));
        brakes
            .into_iter()
            .find_map(|brake| Some((brake, brake.finding(self.records.now_ms(), &self.settings.staging)?)))
    }

    /// Why new machines are not provisioned.
    fn pause_reason(&self) -> Option<String> {
        let (digest, staging) = (self.records.digest(), &self.settings.staging);
        let state = self.records.lock();
        let own = || {
            self.applied_brake(&state, &digest)
                .map(|(brake, finding)| format!("{finding}. {}", brake.advice(staging)))
        };
        state.staging.inherited_pause.clone().or_else(own).filter(|_| staging.has_brake())
    }

    pub fn is_braked(&self) -> bool {
        let digest = self.records.digest();
        let state = self.records.lock();
        let hold = state.records.pace.hold(
            &state.records.brakes.latest(&digest),
            self.records.now_ms(),
            &self.settings.staging,
        );
        state.staging.inherited_pause.is_some()
            || hold.is_some()
            || state.records.awaited_records().any(|(_, record)| self.withholds_reply(&state, record))
            || state.stops_renewal().is_some()
            || self.applied_brake(&state, &digest).is_some()
    }

    pub async fn resume(&self, ends_pause: bool) -> Result<(), String> {
        let (is_ordered, is_braked) = (ends_pause && self.records.order_pause(None), self.is_braked());
        if is_braked {
            {
                let state = &mut *self.records.lock();
                (state.orders.resumed, state.staging.inherited_pause) = (self.records.now_ms() + 1, None);
                self.advance(state);
            }
            self.settings.journal.delete(OLD_STAGES);
        }
        self.records.slots_changed.notify_one();
        self.records.schedule_changed.notify_one();
        if is_ordered || is_braked { self.records.store_orders().await } else { Ok(()) }
    }

    /// Shows the brake in the run state.
    fn follow_brake(&self) {
        let control = &self.settings.control;
        match (self.pause_reason().map(|reason| escape_bounded(&reason, MAX_REASON)), control.state().paused)
        {
            (Some(reason), None) => {
                self.settings.recorder.paused_automatically(&reason);
                control.pause_automatically(Some(reason), self.records.now());
            }
            (Some(reason), Some(pause)) if pause.automatic && pause.why != reason => {
                control.pause_automatically(Some(reason), pause.since);
            }
            (None, Some(pause)) if pause.automatic => {
                self.settings.recorder.resumed_automatically();
                control.pause_automatically(None, 0);
            }
            _ => {}
        }
    }

    async fn grant_slots(&self, shared: Option<&SharedStore>) -> Result<(), String> {
        let mut last = 0;
        let mut used = self.records.lock().records.slots().len();
        if let Some(shared) = shared {
            let usage = self.count_governor(shared).await?;
            let state = self.records.lock();
            let bucket = &state.bucket;
            if !bucket.is_read
                || bucket.bucket_error.is_some()
                || bucket.followed_pause < state.orders.pause_changed
            {
                return Ok(());
            }
            // A slot only counts as free once this instance also knows what became of its server.
            (used, last) = (state.records.slots().len().max(usage.messages), usage.last_seq);
        }
        let mut clearances = self.sort_out_requests();
        loop {
            let next = |ahead| self.next_request(&mut clearances, used + ahead);
            let batch: Vec<_> = (0..SLOTS_AT_ONCE).map_while(next).collect();
            // Each request names the number before its own, so it only succeeds if no more slots were taken than we have counted.
            let take = async |((request, _), last): (&(SlotRequest, bool), u64)| match shared {
                Some(shared) => shared.take_slot(&request.host, last).await,
                None => Ok(true),
            };
            let results = join_all(batch.iter().zip(last..).map(take)).await;
            let (state, mut refused) = (&mut *self.records.lock(), Vec::new());
            for ((request, is_probe), taken) in batch.into_iter().zip(&results) {
                (used, last) = (used + 1, last + 1);
                if *taken == Ok(true) {
                    self.grant(state, request, Some(StagingSlot { number: last, resumes: 0 }), is_probe);
                } else {
                    refused.push(request);
                }
            }
            if !refused.is_empty() {
                refused.into_iter().rev().for_each(|request| state.staging.waiting.push_front(request));
                self.records.slots_changed.notify_one();
            } else if !results.is_empty() {
                continue;
            }
            return results.into_iter().try_for_each(|taken| taken.map(drop));
        }
    }

    /// Frees the slots that no server holds, whoever took them, and counts the others.
    async fn count_governor(&self, shared: &SharedStore) -> Result<GovernorUsage, String> {
        let free = self.records.lock().bucket.free_slots.clone();
        shared.free_slots(&free).await?;
        self.records.lock().bucket.free_slots.drain(..free.len());
        let usage = shared.usage().await?;
        let RolloutState { records, bucket, .. } = &mut *self.records.lock();
        let held: HashSet<_> = records.slots().collect();
        bucket.used = usage.messages;
        bucket.surplus = (bucket.is_read && usage.messages > held.len())
            .then(|| bucket.surplus.unwrap_or((Instant::now(), usage.last_seq)));
        if let Some((_, last)) = bucket.surplus.take_if(|(since, _)| since.elapsed() > ORPHANED_AFTER) {
            bucket
                .free_slots
                .extend((usage.first_seq..=last).filter(|slot| !held.contains(slot)).take(MAX_ORPHANS));
        }
        Ok(usage)
    }

    /// Sends outdated requests back to the helper once that is of use, and returns the clearance of each revision that waits.
    fn sort_out_requests(&self) -> BTreeMap<String, Clearance> {
        if self.records.lock().staging.waiting.is_empty() {
            return BTreeMap::new();
        }
        let (digest, is_draining) = (self.records.digest(), self.settings.control.state().draining);
        let RolloutState { records, staging, .. } = &mut *self.records.lock();
        let StagingState { waiting, inherited_pause, last_refresh } = staging;
        let (latest, mut clearances) = (records.brakes.latest(&digest), BTreeMap::new());
        let clearance_of = |revision: &str| match records.brakes.get(revision) {
            _ if inherited_pause.is_some() => Clearance::Paused,
            Some(brake) => brake.clearance(self.records.now_ms(), &self.settings.staging),
            None => Clearance::Open(self.settings.staging.canary),
        };
        let is_replaced = |revision: &str| !revision.starts_with(&digest);
        let is_latest_open = matches!(clearance_of(&latest), Clearance::Open(_));
        let is_refresh_due = last_refresh.is_none_or(|last| last.elapsed() >= PROBE_REFRESH_EVERY);
        if let Some(brake) = records
            .brakes
            .get(&latest)
            .filter(|_| is_refresh_due && clearance_of(&latest) == Clearance::Probe)
        {
            waiting.make_contiguous().sort_by_cached_key(|request| brake.likeness(&request.host));
        }
        waiting.retain_mut(|request| {
            let revision = &request.planned.revision;
            // The helper may have been replaced because of decisions like this one.
            if is_replaced(revision) {
                return false;
            }
            let known = clearances.get(revision).copied();
            let clearance = known
                .unwrap_or_else(|| *clearances.entry(revision.clone()).or_insert(clearance_of(revision)));
            // If the helper names several revisions, one may be paused while the latest is not. Its requests then stay.
            let was_outdated = std::mem::replace(&mut request.is_outdated, false);
            request.is_outdated = was_outdated || clearance == Clearance::Paused;
            let every = match clearance {
                Clearance::Open(_) => Duration::ZERO,
                _ if is_draining => Duration::ZERO,
                Clearance::Paused if is_latest_open => POLL_BUSY / 2,
                Clearance::Probe => PROBE_REFRESH_EVERY,
                Clearance::Paused => REFRESH_EVERY,
            };
            let is_refreshed = was_outdated && last_refresh.is_none_or(|last| last.elapsed() >= every);
            if is_refreshed {
                *last_refresh = Some(Instant::now());
            }
            !is_refreshed && !request.granted.is_closed()
        });
        clearances
    }

    /// The first request that may be granted, and whether it is a probe.
    fn next_request(
        &self,
        clearances: &mut BTreeMap<String, Clearance>,
        used: usize,
    ) -> Option<(SlotRequest, bool)> {
        let waiting = &mut self.records.lock().staging.waiting;
        // Later requests wait until the brakes have seen the new results.
        let index = waiting.iter().position(|request| match clearances.get(&request.planned.revision) {
            _ if request.is_outdated => false,
            Some(Clearance::Open(limit)) => used < *limit,
            Some(Clearance::Probe) => true,
            Some(Clearance::Paused) | None => false,
        })?;
        let request = waiting.remove(index)?;
        let probe =
            clearances.get_mut(&request.planned.revision).filter(|clearance| **clearance == Clearance::Probe);
        Some((request, probe.map(|probe| *probe = Clearance::Paused).is_some()))
    }
}
