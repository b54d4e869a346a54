//! Limits how many servers a bad configuration can reach. Each *cycle* (attempt to provision a server) asks
//! here before it sends what the site's *helper* has decided.
//!
//! A new machine needs a *slot*, which its stored *record* holds while it is *unconfirmed*: not yet seen
//! serving. Its cycle queues a request in [`Staging::take_slot`], and [`Staging::manage_slots`] grants it.
//! Each *revision* (version of helper and configuration) has a brake (`brake.rs`), whose *clearance* is a
//! limit, a pause, or a single trial server during a pause, the *probe*. In a cluster, the slots come from a
//! shared semaphore (`governor.rs`). Servers that we have *called back* into provisioning mode for renewal
//! are out of service already, so they go at once.
//!
//! That semaphore is the *governor*. The *pace* is the separate brake for renewals, which can put a *hold* on
//! further calls.

pub(super) mod brake;
pub(super) mod governor;
mod rescue;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use self::brake::{Brake, Clearance};
use crate::rollout::RolloutSettings;
use crate::rollout::records::record::{
    PlannedChange, RecordEvent, RecordPhase, ServerChange, ServerRecord, StagingSlot,
};
use crate::rollout::records::rescue::RescueCause;
use crate::rollout::records::store::OLD_STAGES;
use crate::rollout::records::{Records, RolloutState};
use crate::rollout::servers::PingResult;

/// How often to look for changes by other instances while servers wait for a slot, and otherwise.
const POLL_BUSY: Duration = Duration::from_millis(200);
const POLL_IDLE: Duration = Duration::from_secs(1);
/// The time between rounds while no server waits, nothing is paused, and there is no governor.
const POLL_ALONE: Duration = Duration::from_mins(10);
/// How long the first round waits for the connection to the governor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two rounds while this many slots are in use, or only other instances need any.
const MANY_SLOTS: usize = 256;
const ROUND_WITH_MANY: Duration = Duration::from_millis(20);
/// During a pause, the helper is asked again for one server this often, because it may name a new revision.
const REFRESH_EVERY: Duration = Duration::from_secs(10);
/// The same while a probe is due, which needs a new decision.
const PROBE_REFRESH_EVERY: Duration = Duration::from_secs(1);
/// Maximum length of the reason of a pause, in characters. Others may be able to write to the bucket.
const MAX_REASON: usize = 1000;

/// A cycle's request to configure its server.
pub struct SlotRequest {
    host: Identity,
    planned: PlannedChange,
    /// It has waited during a pause, so the helper's decision may be the cause of that pause. It is never
    /// granted.
    is_outdated: bool,
    /// When the server had last got credentials at the time of the request.
    issued: Option<i64>,
    /// Dropping it makes the cycle start over.
    granted: oneshot::Sender<()>,
}

/// A request that the brake of its revision lets through.
struct ClearedRequest {
    request: SlotRequest,
    /// How many servers may be unconfirmed. `None` for a probe.
    limit: Option<usize>,
}

/// A brake whose revision has lost too many servers.
pub struct AppliedBrake<'a> {
    pub brake: &'a Brake,
    /// What is wrong, for operators.
    pub finding: String,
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

impl StagingState {
    /// The position of the first request that may be granted while `used` slots are taken.
    fn first_cleared(&self, clearances: &BTreeMap<String, Clearance>, used: usize) -> Option<usize> {
        // A request whose revision has no clearance has arrived during this round, and waits for the next.
        self.waiting.iter().position(|request| match clearances.get(&request.planned.revision) {
            _ if request.is_outdated => false,
            Some(Clearance::Open(limit)) => used < *limit,
            Some(Clearance::Probe) => true,
            Some(Clearance::Paused) | None => false,
        })
    }

    /// Takes the first request that may be granted from the queue. A probe uses up the clearance of its
    /// revision.
    fn next_request(
        &mut self,
        clearances: &mut BTreeMap<String, Clearance>,
        used: usize,
    ) -> Option<ClearedRequest> {
        let position = self.first_cleared(clearances, used)?;
        let request = self.waiting.remove(position)?;

        let limit = match clearances.get_mut(&request.planned.revision)? {
            Clearance::Open(limit) => Some(*limit),
            probe => {
                *probe = Clearance::Paused;
                None
            }
        };
        Some(ClearedRequest { request, limit })
    }
}

pub struct Staging {
    pub settings: Arc<RolloutSettings>,
    pub records: Arc<Records>,
}

impl Staging {
    /// Waits until the server may be changed, and stores its record. Returns false if the cycle has to start
    /// over later. `CensusTaker::cycle_ended` must be called in any case.
    pub async fn take_slot(&self, host: &Identity, planned: PlannedChange) -> bool {
        let is_called = self.records.expects(host);
        let began = Instant::now();
        let grant = self.request_slot(host, planned);
        self.records.slots_changed.notify_one();

        let mut run_state = self.settings.control.subscribe();
        tokio::select! {
            biased;
            is_granted = self.wait_for_grant(host, grant, began) => is_granted,
            _ = run_state.wait_for(|state| state.stops_cycle(is_called)) => false,
        }
    }

    /// Queues a request, or grants it at once if the server needs no new slot.
    fn request_slot(&self, host: &Identity, planned: PlannedChange) -> oneshot::Receiver<()> {
        let state = &mut *self.records.lock();
        // The helper renames the server, and it may have been called back under that name.
        if let Some(running) = &planned.serves_as {
            self.records.move_record(state, running, host);
        }
        // The helper and our keys have worked for this server, and its revision is now the latest.
        state.records.pace.cycle_succeeded(host);
        state.records.brakes.using(&planned.revision);

        let record = state.records.get(host);
        let issued = record.map(|record| record.credential.issued);
        let slot = record.and_then(|record| record.slot_for(&planned.revision));
        let is_renewal = record.is_some_and(ServerRecord::is_in_renewal);
        let needs_slot = self.settings.staging.has_brake() && slot.is_none() && !is_renewal;

        let (granted, grant) = oneshot::channel();
        let request = SlotRequest { host: host.clone(), planned, is_outdated: false, issued, granted };
        if needs_slot {
            state.staging.waiting.push_back(request);
        } else {
            self.grant(state, request, slot, false);
        }
        grant
    }

    /// Waits until a request is granted and its record is written. Returns false if the cycle has to start
    /// over.
    async fn wait_for_grant(&self, host: &Identity, grant: oneshot::Receiver<()>, began: Instant) -> bool {
        if grant.await.is_err() {
            return false;
        }

        // The brakes of other instances depend on this record. Without a brake, one attempt is enough.
        loop {
            let is_written = self.records.write_record(host).await.is_ok();
            if is_written || !self.settings.staging.has_brake() {
                break;
            }
            sleep(POLL_IDLE).await;
        }

        // A machine that was switched off while it waited would hold its slot for minutes, and then count as
        // lost.
        let has_waited_long = began.elapsed() > self.settings.staging.confirm_within / 4;
        match &self.settings.servers {
            Some(servers) if has_waited_long => {
                !matches!(servers.ping_waiting(host).await, PingResult::Silent)
            }
            _ => true,
        }
    }

    /// Lets a cycle go on, and records that its server is being configured.
    fn grant(
        &self,
        state: &mut RolloutState,
        request: SlotRequest,
        slot: Option<StagingSlot>,
        is_probe: bool,
    ) {
        let SlotRequest { host, mut planned, issued, granted, .. } = request;
        let known = state.records.get(&host);

        // Another instance has configured it meanwhile. A grant would replace that instance's record with one
        // that stays wrong if this process ends before it has sent anything.
        let is_overtaken = known.is_some_and(|known| known.credential.issued > issued.unwrap_or(0));
        if is_overtaken {
            self.give_back(state, slot);
            return;
        }

        let has_cycle_ended = granted.send(()).is_err();
        if has_cycle_ended {
            self.give_back(state, slot);
            return;
        }
        // The table has no room for another record, so the cycle goes on without one.
        if known.is_none() && state.records.is_full() {
            return;
        }

        if known.is_some_and(|known| self.was_in_service(known)) {
            self.settings.recorder.returned_unexpectedly(host.as_str());
        }
        let is_renewal = known.is_some_and(ServerRecord::is_in_renewal);
        // Servers of which we can't tell whether they would return are called singly until one has.
        if is_renewal && state.is_unknown(&host) {
            state.renewal.has_unknown_returned = true;
        }

        // A rescued server was locked out, and has returned to provisioning mode by itself. Other causes than
        // expiry were reported when they were recorded as failures.
        if planned.rescue.is_some_and(|rescue| rescue.cause == RescueCause::Expired) {
            self.report_rescue(&host, RescueCause::Expired);
        }

        // A renewal counts from its call. After a rescue, that attempt has failed and a new one begins.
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

        if planned.serves_as.as_ref() == Some(&host) {
            planned.serves_as = None;
        }

        // A clone and its original both answer a call, so the one that expires first decides when it is made.
        let is_clone = !is_renewal && state.census.cloned.contains(&host);
        if is_clone && let Some(first) = known.and_then(|known| known.credential.expires) {
            planned.credential.expires = planned.credential.expires.map(|expires| expires.min(first));
        }

        self.records.apply(state, &host, RecordEvent::Configuring(change, planned, slot));
    }

    /// Plans to free a slot in the governor that no record is going to hold.
    fn give_back(&self, state: &mut RolloutState, slot: Option<StagingSlot>) {
        if self.records.is_shared()
            && let Some(slot) = slot
        {
            state.governor.to_free.push(slot.number);
        }
    }

    /// Whether a server with this record should be running, and not in provisioning mode.
    fn was_in_service(&self, record: &ServerRecord) -> bool {
        if record.credential.has_expired(self.records.now()) {
            return false;
        }
        if self.records.sees_servers() {
            return record.phase() == RecordPhase::Serving;
        }

        // We can't ping servers, so one with valid credentials is assumed to run.
        let may_serve = matches!(
            record.phase(),
            RecordPhase::Restarting | RecordPhase::Serving | RecordPhase::Unverified
        );
        may_serve && record.credential.expires.is_some()
    }

    /// Updates the brakes and grants slots, round after round. Never returns.
    pub async fn manage_slots(&self) {
        let shared = if self.settings.staging.has_brake() { self.settings.shared.as_ref() } else { None };
        if let Some(shared) = shared {
            // Not being connected yet is no reason for a warning.
            shared.link.ready(CONNECT_TIMEOUT).await;
        }

        loop {
            self.advance(&mut self.records.lock());
            self.follow_brake();

            let error = if let Some(shared) = shared {
                self.grant_shared_slots(shared).await.err()
            } else {
                self.grant_own_slots();
                None
            };
            if error.is_some() {
                sleep(POLL_IDLE).await;
            }
            self.records.note_error(|bucket| bucket.governor_error = error);

            self.wait_for_next_round(shared.is_some()).await;
        }
    }

    async fn wait_for_next_round(&self, has_governor: bool) {
        let is_busy = !self.records.lock().staging.waiting.is_empty();
        let poll = if is_busy {
            POLL_BUSY
        } else if has_governor || self.settings.control.state().paused.is_some() {
            // Nothing tells us of changes in the governor, or in the helper's file, which ends a pause.
            POLL_IDLE
        } else {
            POLL_ALONE
        };
        let _ = timeout(poll, self.records.slots_changed.notified()).await;

        // Without a brake, no cycle waits for the result, so many changes are judged together.
        if !self.settings.staging.has_brake() {
            sleep(POLL_BUSY).await;
        }

        // Each round looks at all unconfirmed servers. If there are many, it should have many changes to
        // judge.
        let used = self.records.lock().records.slots().len();
        let is_watching = has_governor && self.records.lock().staging.waiting.is_empty();
        if used >= MANY_SLOTS || is_watching {
            sleep(ROUND_WITH_MANY).await;
        }
    }

    /// Lets the brakes for new machines and the one for renewals draw their conclusions.
    pub fn advance(&self, state: &mut RolloutState) {
        let now = self.records.now_ms();
        let resumed = state.orders.resumed;
        state.records.brakes.advance(now, resumed);
        state.records.pace.advance(now, resumed, &self.settings.staging);
    }

    /// The brake that holds new machines back: that of the latest revision, or of one for which servers wait.
    pub fn applied_brake<'a>(&self, state: &'a RolloutState, digest: &str) -> Option<AppliedBrake<'a>> {
        let latest = state.records.brakes.latest(digest);
        let mut revisions: Vec<&str> = Vec::new();
        for request in &state.staging.waiting {
            let revision = &request.planned.revision;
            if !revisions.contains(&revision.as_str()) && revision.starts_with(digest) {
                revisions.push(revision);
            }
        }

        std::iter::once(latest.as_str()).chain(revisions).find_map(|revision| {
            let brake = state.records.brakes.get(revision)?;
            let finding = brake.finding(self.records.now_ms(), &self.settings.staging)?;
            Some(AppliedBrake { brake, finding })
        })
    }

    /// Whether a revision is paused that has not worked before, so that it may harm running servers too.
    pub fn is_revision_suspect(&self, state: &RolloutState, digest: &str) -> bool {
        self.applied_brake(state, digest).is_some_and(|applied| !applied.brake.is_proven)
    }

    /// Why new machines are not provisioned.
    fn pause_reason(&self) -> Option<String> {
        let digest = self.records.digest();
        let staging = &self.settings.staging;
        if !staging.has_brake() {
            return None;
        }

        let state = self.records.lock();
        if let Some(reason) = &state.staging.inherited_pause {
            return Some(reason.clone());
        }

        let AppliedBrake { brake, finding } = self.applied_brake(&state, &digest)?;
        Some(format!("{finding}. {}", brake.advice(staging)))
    }

    /// Whether [`Self::resume`] would release anything: a pause, a hold on renewals, or a configuration that
    /// is withheld because it has locked its server out twice.
    pub fn is_braked(&self) -> bool {
        let digest = self.records.digest();
        let state = self.records.lock();
        let revision = state.records.brakes.latest(&digest);
        let hold = state.records.pace.hold(&revision, self.records.now_ms(), &self.settings.staging);

        state.staging.inherited_pause.is_some()
            || hold.is_some()
            || state.records.awaited_records().any(|(_, record)| self.withholds_reply(&state, record))
            || state.stops_renewal().is_some()
            || self.applied_brake(&state, &digest).is_some()
    }

    /// Releases the brakes on all instances. `ends_pause`: also ends an operator's pause of all instances.
    pub async fn resume(&self, ends_pause: bool) -> Result<(), String> {
        let is_ordered = if ends_pause { self.records.order_pause(None) } else { false };

        let is_braked = self.is_braked();
        if is_braked {
            {
                let state = &mut *self.records.lock();
                // Changes that began in this very millisecond no longer count either.
                state.orders.resumed = self.records.now_ms() + 1;
                state.staging.inherited_pause = None;
                self.advance(state);
            }
            // This is where earlier releases stored the inherited pause.
            self.settings.journal.delete(OLD_STAGES);
        }

        self.records.slots_changed.notify_one();
        self.records.schedule_changed.notify_one();
        if is_ordered || is_braked { self.records.store_orders().await } else { Ok(()) }
    }

    /// Shows the brake in the run state.
    fn follow_brake(&self) {
        let control = &self.settings.control;
        let reason = self.pause_reason().map(|reason| escape_bounded(&reason, MAX_REASON));

        match (reason, control.state().paused) {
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

    /// Without a governor, only this instance's records count.
    fn grant_own_slots(&self) {
        let held = self.records.lock().records.slots().len();
        let mut clearances = self.sort_out_requests();

        // Each grant takes one more slot. The numbers of slots only matter in a governor.
        for (used, number) in (held..).zip(1..) {
            let state = &mut *self.records.lock();
            let Some(cleared) = state.staging.next_request(&mut clearances, used) else { return };
            self.grant_slot(state, cleared, number);
        }
    }

    fn grant_slot(&self, state: &mut RolloutState, cleared: ClearedRequest, number: u64) {
        let is_probe = cleared.limit.is_none();
        self.grant(state, cleared.request, Some(StagingSlot { number, resumes: 0 }), is_probe);
    }

    /// Sends outdated requests back to the helper once that is of use, and returns the clearance of each
    /// revision that waits.
    fn sort_out_requests(&self) -> BTreeMap<String, Clearance> {
        if self.records.lock().staging.waiting.is_empty() {
            return BTreeMap::new();
        }

        let digest = self.records.digest();
        let is_draining = self.settings.control.state().draining;
        let RolloutState { records, staging, .. } = &mut *self.records.lock();
        let StagingState { waiting, inherited_pause, last_refresh } = staging;
        let clearance_of = |revision: &str| match records.brakes.get(revision) {
            _ if inherited_pause.is_some() => Clearance::Paused,
            Some(brake) => brake.clearance(self.records.now_ms(), &self.settings.staging),
            None => Clearance::Open(self.settings.staging.canary),
        };

        let latest = records.brakes.latest(&digest);
        let is_latest_open = matches!(clearance_of(&latest), Clearance::Open(_));
        let is_refresh_due = last_refresh.is_none_or(|last| last.elapsed() >= PROBE_REFRESH_EVERY);

        // The best probe is the machine that is least like the lost ones: if those had a fault of their own,
        // it is the least likely to share it.
        if is_refresh_due
            && let Some(brake) = records.brakes.get(&latest)
            && clearance_of(&latest) == Clearance::Probe
        {
            waiting.make_contiguous().sort_by_cached_key(|request| brake.likeness(&request.host));
        }

        // Dropping a request makes its cycle start over, and so ask the helper again.
        let mut clearances: BTreeMap<String, Clearance> = BTreeMap::new();
        waiting.retain_mut(|request| {
            let revision = &request.planned.revision;
            // A revision begins with the digest of helper and configuration, so one of them has changed,
            // perhaps because of decisions like this one.
            if !revision.starts_with(&digest) {
                return false;
            }

            let clearance = if let Some(known) = clearances.get(revision) {
                *known
            } else {
                let clearance = clearance_of(revision);
                clearances.insert(revision.clone(), clearance);
                clearance
            };

            let was_outdated = request.is_outdated;
            if clearance == Clearance::Paused {
                request.is_outdated = true;
            }

            let every = refresh_interval(clearance, is_draining, is_latest_open);
            let is_refreshed = was_outdated && last_refresh.is_none_or(|last| last.elapsed() >= every);
            if is_refreshed {
                *last_refresh = Some(Instant::now());
            }
            !is_refreshed && !request.granted.is_closed()
        });
        clearances
    }
}

/// The shortest time between two outdated requests that are sent back to the helper.
fn refresh_interval(clearance: Clearance, is_draining: bool, is_latest_open: bool) -> Duration {
    match clearance {
        // The pause is over, so all may get a new decision at once.
        Clearance::Open(_) => Duration::ZERO,
        // The instance is stopping, and waits for these cycles to end.
        _ if is_draining => Duration::ZERO,
        // If the helper names several revisions, one may be paused while the latest is not.
        Clearance::Paused if is_latest_open => POLL_BUSY / 2,
        Clearance::Probe => PROBE_REFRESH_EVERY,
        Clearance::Paused => REFRESH_EVERY,
    }
}
