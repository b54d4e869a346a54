//! Limits how many servers a bad configuration can reach. Each cycle asks here before it sends what the
//! helper has decided.
//!
//! A new machine needs a slot, which its record holds while it is unconfirmed. Its cycle queues a request in
//! [`Staging::take_slot`], and [`Staging::manage_slots`] grants it. Each revision has a brake
//! (`state/brake.rs`), whose *clearance* is a limit, a pause, or a single probe during a pause. Servers that
//! we have called back are out of service already, so they go at once; `state/pace.rs` is the separate brake
//! for their calls.
//!
//! In a cluster, the slots come from a governor (`governor.rs`). The brakes of other instances depend on the
//! server's record, so a cycle only goes on once that is in the bucket, unless there is no brake.

mod governor;
mod rescue;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::rollout::records::Records;
use crate::rollout::records::store::OLD_STAGES;
use crate::rollout::servers::PingResult;
use crate::rollout::state::RolloutState;
use crate::rollout::state::brake::{AppliedBrake, Clearance};
use crate::rollout::state::bucket::SharedPart;
use crate::rollout::state::queue::{ClearedRequest, SlotRequest};
use crate::rollout::state::record::{
    LossInsight, PlannedChange, RecordEvent, RecordPhase, ServerChange, ServerRecord, StagingSlot,
};
use crate::rollout::state::rescue::RescueCause;
use crate::rollout::wiring::RolloutSettings;

/// How often to look for changes by other instances while servers wait for a slot, and otherwise.
const POLL_BUSY: Duration = Duration::from_millis(200);
const POLL_IDLE: Duration = Duration::from_secs(1);
/// The time between rounds while no server waits, nothing is paused, and there is no governor.
const POLL_ALONE: Duration = Duration::from_mins(10);
/// How long the first round waits for the connection to the governor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two rounds while this many slots are in use, or no server waits for one.
const MANY_SLOTS: usize = 256;
const ROUND_WITH_MANY: Duration = Duration::from_millis(20);
/// Maximum length of the reason of a pause, in characters. Others may be able to write to the bucket.
const MAX_REASON: usize = 1000;

pub struct Staging {
    pub settings: Arc<RolloutSettings>,
    pub records: Arc<Records>,
}

impl Staging {
    /// Waits until the server may be changed, and stores its record. Returns false if the cycle has to start
    /// over later. `CensusTaker::cycle_ended` must be called in any case.
    pub async fn take_slot(&self, host: &Identity, planned: PlannedChange) -> bool {
        let is_called = self.records.note_arrival(host);
        let began = Instant::now();
        let grant = self.request_slot(host, planned);

        let mut run_state = self.settings.control.subscribe();
        tokio::select! {
            biased;
            is_granted = self.wait_for_grant(host, grant, began) => is_granted,
            _ = run_state.wait_for(|state| state.stops_cycle(is_called)) => false,
        }
    }

    /// Queues a request, or grants it at once if the server needs no new slot.
    fn request_slot(&self, host: &Identity, planned: PlannedChange) -> oneshot::Receiver<()> {
        let state = &mut *self.records.change();
        // The helper renames the server, and it may have been called back under that name.
        if let Some(running) = &planned.serves_as {
            self.records.move_record(state, running, host);
        }
        if planned.put_back.is_none() {
            state.note_decision(host, &planned.revision);
            self.note_correction(state, host, &planned);
        }

        let record = state.records.get(host);
        let issued = record.map(|record| record.credential.issued);
        let slot = record.and_then(|record| record.slot_for(&planned.revision));
        let is_renewal = record.is_some_and(ServerRecord::is_in_renewal);
        let needs_slot = self.settings.staging.has_brake() && slot.is_none() && !is_renewal;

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

    /// Ends the losses of new machines whose cause this decision shows to be gone: they were lost with the settings that this
    /// machine got before, and now it gets others. That reveals a correction of the helper's data.
    fn note_correction(&self, state: &mut RolloutState, host: &Identity, planned: &PlannedChange) {
        let lost_with = |record: &ServerRecord| {
            let change = record.change.as_ref();
            let change = change.filter(|change| !change.is_renewal && change.revision == planned.revision)?;
            change.settings.filter(|_| record.phase() == RecordPhase::Lost && record.corrected_at().is_none())
        };

        let refreshed = state.queue.take_earlier_settings(host);
        let earlier = refreshed.or_else(|| state.records.get(host).and_then(lost_with));
        if earlier.is_none() || earlier == planned.settings {
            return;
        }

        let corrected = state.records.awaited_records().filter(|(_, record)| lost_with(record) == earlier);
        let insight = LossInsight::Corrected(self.records.now_ms());
        for lost in corrected.map(|(lost, _)| lost.clone()).collect::<Vec<_>>() {
            self.records.apply(state, &lost, RecordEvent::Explained(insight));
        }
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
        let is_overtaken = known.is_some_and(|known| known.credential.issued > issued.unwrap_or_default());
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
        let is_unknown =
            known.is_some_and(|known| state.subject(&host, known, self.records.now_ms()).is_unknown());

        // A rescued server was locked out, and has returned to provisioning mode by itself. Other causes than
        // expiry were reported when they were recorded as failures.
        if planned.rescue.is_some_and(|rescue| rescue.cause == RescueCause::Expired) {
            self.report_rescue(&host, RescueCause::Expired);
        }

        // A renewal counts from its call. After a rescue, that attempt has failed and a new one begins.
        let continues_call = is_renewal && planned.rescue.is_none();
        let call = if continues_call { known.and_then(|known| known.change.as_ref()) } else { None };
        let can_be_checked = planned.accepts_checks
            && planned.snapshot.is_some()
            && state.records.questions.asks_as().is_some();
        let change = ServerChange {
            diff: planned.diff.take(),
            has_dry_run: call.is_some_and(|call| call.has_dry_run),
            needs_check: is_renewal && can_be_checked && planned.put_back.is_none() && !planned.is_handover,
            is_foreseen: planned.is_handover,
            started: call.map_or_else(|| self.records.now_ms(), |call| call.started),
            by: self.settings.identity.clone(),
            is_renewal,
            is_probe,
            is_proven: state.records.brakes().get(&planned.revision).is_some_and(|brake| brake.is_proven),
            revision: planned.revision.clone(),
            rescue: planned.rescue,
            way_back: planned.put_back.is_some().then(|| host.clone()),
            settings: planned.settings,
            ..ServerChange::default()
        };

        if planned.serves_as.as_ref() == Some(&host) {
            planned.serves_as = None;
        }

        // A clone and its original both answer a call, so the one that expires first decides when it is made.
        let is_clone = !is_renewal && state.is_cloned(&host);
        if is_clone && let Some(first) = known.and_then(|known| known.credential.expires) {
            planned.credential.expires = planned.credential.expires.map(|expires| expires.min(first));
        }

        if is_renewal && is_unknown {
            state.set_unknown_returned(true);
        }
        self.records.apply(state, &host, RecordEvent::Configuring(change, Box::new(planned), slot));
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
            self.records.change().advance(self.records.now_ms());
            self.repeat_pause();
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
            self.records.note_error(SharedPart::Governor, error);

            self.wait_for_next_round(shared.is_some()).await;
        }
    }

    async fn wait_for_next_round(&self, has_governor: bool) {
        let is_busy = !self.records.read().queue.is_empty();
        let poll = if is_busy {
            POLL_BUSY
        } else if has_governor || self.settings.control.state().paused.is_some() {
            // Nothing tells us of changes in the governor, or in the helper's file, which ends a pause.
            POLL_IDLE
        } else {
            POLL_ALONE
        };
        let _ = timeout(poll, self.records.slots_changed()).await;

        // Without a brake, no cycle waits for the result, so many changes are judged together.
        if !self.settings.staging.has_brake() {
            sleep(POLL_BUSY).await;
        }

        // Each round looks at all unconfirmed servers. If there are many, it should have many changes to
        // judge.
        let used = self.records.read().records.slots().len();
        let is_watching = self.records.read().queue.is_empty();
        if used >= MANY_SLOTS || is_watching {
            sleep(ROUND_WITH_MANY).await;
        }
    }

    /// Why new machines are not provisioned.
    fn pause_reason(&self) -> Option<String> {
        let digest = self.records.digest();
        let staging = &self.settings.staging;
        if !staging.has_brake() {
            return None;
        }

        let state = self.records.read();
        if let Some(reason) = state.inherited_pause() {
            return Some(reason.to_owned());
        }

        let AppliedBrake { brake, finding } = state.applied_brake(&digest, self.records.now_ms())?;
        Some(format!("{finding}. {}", brake.advice(staging)))
    }

    /// Whether [`Self::resume`] would release anything: a pause, a hold, a failed renewal, or a configuration that
    /// is withheld because it has locked its server out twice.
    pub fn is_braked(&self) -> bool {
        let digest = self.records.digest();
        let state = self.records.read();
        let now = self.records.now_ms();
        let pace = state.fleet_state(&digest, false, 0, now).pace;

        state.inherited_pause().is_some()
            || !pace.holds.is_empty()
            || pace.tally.failed() > 0
            || state.records.awaited_records().any(|(_, record)| self.withholds_reply(&state, record))
            || state.applied_brake(&digest, now).is_some()
    }

    /// Releases the brakes on all instances. `ends_pause`: also ends an operator's pause of all instances.
    pub async fn resume(&self, ends_pause: bool) -> Result<(), String> {
        let is_ordered = if ends_pause { self.records.order_pause(None) } else { false };

        let is_braked = self.is_braked();
        if is_braked {
            self.records.change().release_brakes(self.records.now_ms());
            // This is where earlier releases stored the inherited pause.
            self.settings.journal.delete(OLD_STAGES);
        }

        self.follow_brake();
        if is_ordered || is_braked { self.records.store_orders().await } else { Ok(()) }
    }

    /// Notes that an operator has paused this instance, so that the others can tell what the next `resume` means.
    pub fn note_pause(&self) {
        self.records.change().change_orders(|orders| orders.note_pause(self.records.now_ms()));
    }

    /// Notes this instance's pause again if that of another one has ended, or if it has started paused.
    fn repeat_pause(&self) {
        let is_paused = self.settings.control.state().paused.is_some_and(|pause| !pause.automatic);
        if is_paused && self.records.is_shared() && !self.records.read().orders().has_pause() {
            self.note_pause();
        }
    }

    /// Carries out a `resume`. It ends an operator's pause if there is one, and only otherwise releases the brakes.
    /// `command` is its time of sending. Returns whether it has changed anything, and whether that is stored.
    pub async fn follow_resume(&self, is_for_all: bool, command: Option<u64>) -> (bool, Result<(), String>) {
        let control = &self.settings.control;
        let is_paused = control.state().paused.is_some_and(|pause| !pause.automatic);
        let is_any_paused =
            self.records.is_shared() && self.records.read().orders().is_pause_ended_by(command);

        if !(is_paused || (is_for_all && is_any_paused)) {
            let was_braked = self.is_braked();
            return (was_braked, self.resume(is_for_all).await);
        }

        // Resume first, or `repeat_pause` would note the pause again.
        if is_paused {
            control.resume().await;
        }

        // No await may come between these two changes, so that other instances get them together.
        if is_for_all {
            self.records.order_pause(None);
        }
        self.records
            .change()
            .change_orders(|orders| orders.note_end_of_pause(command, self.records.now_ms()));

        self.follow_brake();
        let stored = if is_for_all { self.records.store_orders().await } else { Ok(()) };
        (is_paused, stored)
    }

    /// Shows the brake in the run state.
    fn follow_brake(&self) {
        let control = &self.settings.control;
        let reason = self.pause_reason().map(|reason| escape_bounded(&reason, MAX_REASON));

        match (reason, control.state().paused) {
            (Some(reason), None) => {
                self.settings.recorder.paused_automatically(&reason);
                control.pause_automatically(Some(reason), self.records.now().0);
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
        let held = self.records.read().records.slots().len();
        let mut clearances = self.sort_out_requests();

        // Each grant takes one more slot. The numbers of slots only matter in a governor.
        for (used, number) in (held..).zip(1..) {
            let state = &mut *self.records.change();
            let Some(cleared) = state.queue.next_request(&mut clearances, used) else { return };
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
        if self.records.read().queue.is_empty() {
            return BTreeMap::new();
        }

        let digest = self.records.digest();
        let is_draining = self.settings.control.state().draining;
        self.records.change().sort_out_requests(&digest, is_draining, self.records.now_ms())
    }
}
