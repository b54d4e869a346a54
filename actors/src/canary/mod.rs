//! The canary rollout: limits how many new machines a bad configuration can reach.
//!
//! Before a provisioning attempt sends `configure`, it queues for a *slot* in [`CanaryRollout::take_slot`], and the
//! loop [`CanaryRollout::manage_slots`] grants it. The machine's record holds the slot until the machine is confirmed
//! in service or lost. No slot is granted while the limit is reached.
//!
//! Each *revision*, which is a version of the rules or the helper and of our configuration, has its own limit
//! (`limit.rs`). The limit follows the recent confirmations, and provisioning pauses automatically if too
//! many don't come back. A revision's *clearance* says what it may do now: use a number of slots, nothing, or send a
//! single *probe* machine during a pause. This file also shows that pause to operators, and handles `resume`.
//!
//! Reprovisioned servers need no slot, because they are out of service already. `renewal/pace.rs` limits those.
//!
//! In a cluster, slots come from a shared Choria governor (`governor.rs`). Other instances derive their limits from
//! the records, so an attempt only continues once its record is in the shared bucket, unless the limit is disabled.

mod governor;
pub(crate) mod governor_state;
pub(crate) mod limit;
pub(crate) mod lockout;
pub(crate) mod queue;
mod rescue;
pub(crate) mod shutdown_limit;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::canary::limit::{CanaryPause, Clearance};
use crate::canary::lockout::RescueCause;
use crate::canary::queue::{GrantableRequest, SlotRequest};
use crate::servers::record::{
    CanarySlot, PlannedProvisioning, RecordEvent, RecordPhase, ServerProvisioning, ServerRecord,
};
use crate::servers::replication::SharedPart;
use crate::servers::running::PingResult;
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;
use crate::servers::store::bucket::SharedStoreError;
use crate::servers::store::persist::LEGACY_PAUSE_KEY;
use crate::servers::wiring::TrackerSettings;

/// How often to look for changes by other instances while servers wait for a slot, and otherwise.
const POLL_BUSY: Duration = Duration::from_millis(200);
const POLL_IDLE: Duration = Duration::from_secs(1);
/// The time between rounds while no server waits, nothing is paused, and there is no governor.
const POLL_ALONE: Duration = Duration::from_mins(10);
/// How long the first round waits for the connection to the governor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// While `MANY_SLOTS` are in use, or no server waits for a slot, rounds are at least `ROUND_WITH_MANY` apart.
const MANY_SLOTS: usize = 256;
const ROUND_WITH_MANY: Duration = Duration::from_millis(20);
/// Maximum length of the reason of a pause, in characters. Others may be able to write to the bucket.
const MAX_REASON: usize = 1000;

/// Grants the slots of the canary rollout, and pauses provisioning if too many new machines don't come back.
pub struct CanaryRollout {
    pub(crate) settings: Arc<TrackerSettings>,
    pub(crate) store: Arc<ServerStore>,
}

impl CanaryRollout {
    /// Waits until the server may be configured, and stores its record. Returns false if the attempt has to start over
    /// later.
    ///
    /// `planned` describes what the attempt is about to send. Whatever the result, `FleetScanner::attempt_ended` must be
    /// called when the attempt ends, to update the record with its outcome.
    pub(crate) async fn take_slot(&self, host: &Identity, planned: PlannedProvisioning) -> bool {
        // A reprovisioned server is out of service, so a pause doesn't end its wait. Only the loss of leadership does.
        let is_reprovisioned = self.store.note_arrival(host);
        let began = Instant::now();
        let grant = self.request_slot(host, planned);

        let mut run_state = self.settings.control.subscribe();
        tokio::select! {
            biased;
            is_granted = self.wait_for_grant(host, grant, began) => is_granted,
            _ = run_state.wait_for(|state| state.stops_attempt(is_reprovisioned)) => false,
        }
    }

    /// Queues a request, or grants it at once if the server needs no new slot.
    fn request_slot(&self, host: &Identity, planned: PlannedProvisioning) -> oneshot::Receiver<()> {
        let state = &mut *self.store.lock_mut();
        // If the server was reprovisioned under the name that the new configuration gives it, its record is there, and
        // has to move to the name that it has in provisioning mode.
        if let Some(running) = &planned.serves_as {
            self.store.move_record(state, running, host);
        }
        // A rollback resends an old configuration, so it doesn't show that the rules or the helper work.
        if planned.rollback.is_none() {
            state.note_configuration_produced(host, &planned.revision);
        }

        let record = state.records.get(host);
        // `grant` compares this time with the record, to notice if another instance configures the server meanwhile.
        let issued = record.map(|record| record.credential.issued);
        let slot = record.and_then(|record| record.slot_for(&planned.revision));
        let is_renewal = record.is_some_and(ServerRecord::is_in_renewal);
        let needs_slot = self.settings.canary.is_enabled() && slot.is_none() && !is_renewal;

        let (granted, grant) = oneshot::channel();
        let request = SlotRequest {
            host: host.clone(),
            planned,
            is_outdated: false,
            issued,
            since: Instant::now(),
            granted,
        };
        if needs_slot {
            state.wait_for_slot(request);
        } else {
            self.grant(state, request, slot, false);
        }
        grant
    }

    /// Waits until a request is granted and its record is written. Returns false if the attempt has to start over.
    async fn wait_for_grant(&self, host: &Identity, grant: oneshot::Receiver<()>, began: Instant) -> bool {
        if grant.await.is_err() {
            return false;
        }

        // The canary limits of other instances depend on this record. If the limit is disabled, one try is enough.
        loop {
            let is_written = self.store.write_record(host).await.is_ok();
            if is_written || !self.settings.canary.is_enabled() {
                break;
            }
            sleep(POLL_IDLE).await;
        }

        // A machine that was switched off while it waited would hold its slot for minutes, and then count as lost. So
        // after a long wait, ping it in provisioning mode first.
        let has_waited_long = began.elapsed() > self.settings.canary.confirm_within / 4;
        match &self.settings.servers {
            Some(servers) if has_waited_long => {
                !matches!(servers.ping_in_provisioning_mode(host).await, PingResult::Silent)
            }
            _ => true,
        }
    }

    /// Lets a provisioning attempt continue, and moves its server's record to `Configuring`.
    ///
    /// The record describes this provisioning or renewal, so that every instance can count its result. `slot` is `None`
    /// if the server needs none. If the request is dropped without an answer on `granted`, the attempt starts over.
    fn grant(
        &self,
        state: &mut TrackerState,
        request: SlotRequest,
        slot: Option<CanarySlot>,
        is_probe: bool,
    ) {
        let SlotRequest { host, mut planned, issued, granted, .. } = request;
        let known = state.records.get(&host);

        // Another instance has configured the server meanwhile. A grant would replace that instance's record with one
        // that stays wrong if this process exits before it has sent anything.
        let is_overtaken = known.is_some_and(|known| known.credential.issued > issued.unwrap_or_default());
        if is_overtaken {
            self.release_unused_slot(state, slot);
            return;
        }

        let has_attempt_ended = granted.send(()).is_err();
        if has_attempt_ended {
            self.release_unused_slot(state, slot);
            return;
        }
        // The table has no room for another record, so the attempt continues without one.
        if known.is_none() && state.records.is_full() {
            return;
        }

        if known.is_some_and(|known| self.was_in_service(known)) {
            self.settings.recorder.returned_unexpectedly(host.as_str());
        }
        let is_renewal = known.is_some_and(ServerRecord::is_in_renewal);
        // Servers whose return can't be predicted are reprovisioned one at a time, until one has returned.
        let is_unpredictable =
            known.is_some_and(|known| state.subject(&host, known, self.store.now_ms()).is_unpredictable());

        // Rescues with other causes than expiry were reported when they were recorded as failures.
        if planned.rescue.is_some_and(|rescue| rescue.cause == RescueCause::Expired) {
            self.report_rescue(&host, RescueCause::Expired);
        }

        // A renewal starts with its reprovision request. After a rescue, that renewal has failed and a new one
        // starts.
        let continues_renewal = is_renewal && planned.rescue.is_none();
        let reprovision =
            if continues_renewal { known.and_then(|known| known.provisioning.as_ref()) } else { None };
        let can_be_checked = planned.accepts_checks
            && planned.snapshot.is_some()
            && state.records.authorization_checks.active_client_identity().is_some();
        let provisioning = ServerProvisioning {
            diff: planned.diff.take(),
            needs_authorization_check: is_renewal
                && can_be_checked
                && planned.rollback.is_none()
                && !planned.skips_authorization_check,
            started: reprovision.map_or_else(|| self.store.now_ms(), |reprovision| reprovision.started),
            by: self.settings.identity.clone(),
            is_renewal,
            is_probe,
            is_proven: state
                .records
                .canary_limits()
                .get(&planned.revision)
                .is_some_and(|canary_limit| canary_limit.is_proven),
            revision: planned.revision.clone(),
            rescue: planned.rescue,
            rollback_identity: planned.rollback.is_some().then(|| host.clone()),
            brokers: planned.brokers.filter(|_| !planned.placement.is_unmonitored),
            ..ServerProvisioning::default()
        };

        // The record only stores the configured name if that renames the server.
        if planned.serves_as.as_ref() == Some(&host) {
            planned.serves_as = None;
        }

        // A reprovision request reaches both a clone and its original, so the earlier expiry decides when it is sent.
        let is_clone = !is_renewal && state.is_cloned(&host);
        if is_clone && let Some(first) = known.and_then(|known| known.credential.expires) {
            planned.credential.expires = planned.credential.expires.map(|expires| expires.min(first));
        }

        if is_renewal && is_unpredictable {
            state.set_unpredictable_returned(true);
        }
        self.store.apply(state, &host, RecordEvent::Configuring(provisioning, Box::new(planned), slot));
    }

    /// Queues a governor slot for release, because no record is going to hold it.
    fn release_unused_slot(&self, state: &mut TrackerState, slot: Option<CanarySlot>) {
        if self.store.is_shared()
            && let Some(slot) = slot
        {
            state.governor.to_free.push(slot.number);
        }
    }

    /// Whether a server with this record should be running, and not in provisioning mode. `Serving` is only
    /// reliable with a fleet connection.
    fn was_in_service(&self, record: &ServerRecord) -> bool {
        if record.credential.has_expired(self.store.now()) {
            return false;
        }
        if self.store.has_fleet_connection() {
            return record.phase() == RecordPhase::Serving;
        }

        // We can't ping servers, so one with valid credentials is assumed to run.
        let may_serve = matches!(
            record.phase(),
            RecordPhase::Restarting | RecordPhase::Serving | RecordPhase::Unverified
        );
        may_serve && record.credential.expires.is_some()
    }

    /// Updates the canary limits and the automatic pause, and grants slots, round after round. Never returns.
    pub(crate) async fn manage_slots(&self) {
        let shared = if self.settings.canary.is_enabled() { self.settings.shared.as_ref() } else { None };
        if let Some(shared) = shared {
            // Not being connected yet is no reason for a warning.
            shared.link.ready(CONNECT_TIMEOUT).await;
        }

        loop {
            self.store.lock_mut().advance(self.store.now_ms());
            self.republish_own_pause();
            self.update_automatic_pause();

            let error = if let Some(shared) = shared {
                self.grant_shared_slots(shared).await.err().map(|error| error.to_string())
            } else {
                self.grant_own_slots();
                None
            };
            if error.is_some() {
                sleep(POLL_IDLE).await;
            }
            self.store.note_error(SharedPart::Governor, error);

            self.wait_for_next_round(shared.is_some()).await;
        }
    }

    /// Waits for a change or the poll interval, and then a little longer if changes should be batched.
    async fn wait_for_next_round(&self, has_governor: bool) {
        let is_busy = !self.store.lock().queue.is_empty();
        let poll = if is_busy {
            POLL_BUSY
        } else if has_governor || self.settings.control.state().paused.is_some() {
            // Nothing tells us of changes in the governor, or in the helper's file, which ends a pause.
            POLL_IDLE
        } else {
            POLL_ALONE
        };
        let _ = timeout(poll, self.store.slots_changed()).await;

        // If the limit is disabled, no attempt waits for this loop, so many changes can be evaluated together.
        if !self.settings.canary.is_enabled() {
            sleep(POLL_BUSY).await;
        }

        // Each round visits all unconfirmed servers. If there are many, let changes accumulate first.
        let used = self.store.lock().records.slots().len();
        let is_watching = self.store.lock().queue.is_empty();
        if used >= MANY_SLOTS || is_watching {
            sleep(ROUND_WITH_MANY).await;
        }
    }

    /// Why the provisioning of new machines is paused automatically, if it is.
    fn pause_reason(&self) -> Option<String> {
        let digest = self.store.digest();
        let canary = &self.settings.canary;
        if !canary.is_enabled() {
            return None;
        }

        let state = self.store.lock();
        // An automatic pause that an earlier release has stored.
        if let Some(reason) = state.inherited_pause() {
            return Some(reason.to_owned());
        }

        let CanaryPause { canary_limit, pause_cause } = state.canary_pause(&digest, self.store.now_ms())?;
        Some(format!("{pause_cause}. {}", canary_limit.advice(canary)))
    }

    /// Whether [`Self::resume`] would clear anything: an automatic pause, stopped renewal, a failed renewal, or a
    /// configuration that is withheld after locking its server out twice.
    pub fn needs_resume(&self) -> bool {
        let digest = self.store.digest();
        let state = self.store.lock();
        let now = self.store.now_ms();
        let pace = state.fleet_state(&digest, false, now).pace;

        state.inherited_pause().is_some()
            || !pace.wait_reasons.is_empty()
            || pace.tally.failed() > 0
            || state.records.awaited_records().any(|(_, record)| self.withholds_configuration(&state, record))
            || state.canary_pause(&digest, now).is_some()
    }

    /// Ends an automatic pause and clears failed renewals, on all instances. With `ends_pause`, also ends an
    /// operator's pause of the whole cluster.
    pub(crate) async fn resume(&self, ends_pause: bool) -> Result<(), SharedStoreError> {
        // Lifts the cluster's pause in memory. A single instance has none.
        let is_ordered = if ends_pause { self.store.set_cluster_pause(None) } else { false };

        let needs_resume = self.needs_resume();
        if needs_resume {
            self.store.lock_mut().clear_failures(self.store.now_ms());
            // This is where earlier releases stored the inherited pause.
            self.settings.journal.delete(LEGACY_PAUSE_KEY);
        }

        self.update_automatic_pause();
        if is_ordered || needs_resume { self.store.store_orders().await } else { Ok(()) }
    }

    /// Notes that an operator has paused this instance, so that the others can tell what the next `resume` means.
    pub fn note_pause(&self) {
        self.store.lock_mut().change_orders(|orders| orders.note_pause(self.store.now_ms()));
    }

    /// Records this instance's pause in the shared orders again, if it started paused or another instance's `resume`
    /// has cleared the entry.
    fn republish_own_pause(&self) {
        let is_paused = self.settings.control.state().paused.is_some_and(|pause| !pause.automatic);
        if is_paused && self.store.is_shared() && !self.store.lock().orders().has_pause() {
            self.note_pause();
        }
    }

    /// Carries out the command `resume`. It ends an operator's pause if there is one, and only otherwise calls
    /// [`Self::resume`].
    ///
    /// An operator who has paused provisioning therefore needs a second `resume` to clear failures and an automatic
    /// pause.
    ///
    /// `command` is the time at which it was sent, and identifies it. Returns whether anything has changed, and whether
    /// that change is stored.
    pub(crate) async fn handle_resume(
        &self,
        is_for_all: bool,
        command: Option<u64>,
    ) -> (bool, Result<(), SharedStoreError>) {
        let control = &self.settings.control;
        let is_paused = control.state().paused.is_some_and(|pause| !pause.automatic);
        // Some instance was paused by an operator. That stays true if another instance has already ended the pause for
        // this same command, so that one `resume` doesn't also clear failures.
        let is_any_paused = self.store.is_shared() && self.store.lock().orders().is_pause_ended_by(command);

        if !(is_paused || (is_for_all && is_any_paused)) {
            let has_anything_to_clear = self.needs_resume();
            return (has_anything_to_clear, self.resume(is_for_all).await);
        }

        // Resume first, or `republish_own_pause` would note the pause again.
        if is_paused {
            control.resume().await;
        }

        // No await may come between these two changes, so that other instances get them together.
        if is_for_all {
            self.store.set_cluster_pause(None);
        }
        self.store.lock_mut().change_orders(|orders| orders.note_end_of_pause(command, self.store.now_ms()));

        self.update_automatic_pause();
        let stored = if is_for_all { self.store.store_orders().await } else { Ok(()) };
        (is_paused, stored)
    }

    /// Starts, updates or ends the automatic pause in this instance's run state, to match the canary limits.
    fn update_automatic_pause(&self) {
        let control = &self.settings.control;
        let reason = self.pause_reason().map(|reason| escape_bounded(&reason, MAX_REASON));

        match (reason, control.state().paused) {
            (Some(reason), None) => {
                self.settings.recorder.paused_automatically(&reason);
                control.pause_automatically(Some(reason), self.store.now().0);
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

    /// Grants slots on a single instance, where only its own records count against the limit.
    fn grant_own_slots(&self) {
        let held = self.store.lock().records.slots().len();
        let mut clearances = self.refresh_outdated_requests();

        // Each grant takes one more slot. The numbers of slots only matter in a governor.
        for (used, number) in (held..).zip(1..) {
            let state = &mut *self.store.lock_mut();
            let Some(cleared) = state.take_next_grantable(&mut clearances, used) else { return };
            self.grant_slot(state, cleared, number);
        }
    }

    /// Grants the slot with this number to a request that the canary limit has let through.
    fn grant_slot(&self, state: &mut TrackerState, cleared: GrantableRequest, number: u64) {
        // A request that is let through during a pause has no limit.
        let is_probe = cleared.limit.is_none();
        self.grant(state, cleared.request, Some(CanarySlot { number, resumes: 0 }), is_probe);
    }

    /// Restarts the attempts whose configuration may be outdated, so that they ask the rules or the helper again.
    /// Returns the clearance of each revision for which attempts are waiting.
    ///
    /// A request that has waited during a pause is outdated, because its configuration may be the cause.
    fn refresh_outdated_requests(&self) -> BTreeMap<String, Clearance> {
        if self.store.lock().queue.is_empty() {
            return BTreeMap::new();
        }

        let digest = self.store.digest();
        let is_draining = self.settings.control.state().draining;
        self.store.lock_mut().refresh_outdated_requests(&digest, is_draining, self.store.now_ms())
    }
}
