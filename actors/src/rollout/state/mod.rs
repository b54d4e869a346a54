//! What the rollout knows, and all that follows from it. Nothing here waits or reads the wall clock.
//!
//! The records are the truth. The table's indexes, the brakes and the schedule are derived from them, and
//! `decision.rs` says what they mean for a call.
//!
//! A field that some task waits on is private. The methods that change it note whom that concerns, and
//! `Records::change` wakes those tasks when its guard is dropped. So no caller can forget a waiter.

pub(super) mod assessment;
pub(super) mod away;
pub(super) mod brake;
pub(super) mod bucket;
pub(super) mod census;
pub(super) mod credential;
pub(super) mod decision;
pub(super) mod diffs;
pub(super) mod failure;
pub(super) mod failure_limit;
pub(super) mod governor;
pub(super) mod networks;
pub(super) mod once;
pub(super) mod orders;
pub(super) mod pace;
pub(super) mod private;
pub(super) mod put_back;
pub(super) mod questions;
pub(super) mod queue;
pub(super) mod record;
pub(super) mod rehearsals;
mod renamed;
mod renewal;
pub(super) mod rescue;
pub(super) mod results;
pub(super) mod schedule;
pub(super) mod silence;
pub(super) mod table;

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use self::brake::AppliedBrake;
use self::bucket::BucketState;
use self::census::CensusState;
use self::failure_limit::TallyCache;
use self::governor::GovernorState;
use self::networks::NetworkState;
use self::orders::OperatorOrders;
use self::queue::{SlotQueue, SlotRequest};
use self::record::{RecordPhase, ServerRecord};
use self::renewal::RenewalState;
use self::table::{Awaited, RecordTable};
use super::settings::StagingSettings;
use super::time::{UnixMillis, UnixSeconds};

/// The tasks that wait for changes of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiter {
    /// Grants slots, and shows the automatic pause.
    Staging,
    /// Pings the servers that are expected to answer.
    Confirmation,
    Renewal,
    /// Sends authorization checks.
    Authorization,
    /// Writes records and orders to the bucket.
    Sharing,
    /// Whoever lists the fleet.
    Readers,
}

/// It survives restarts of the rollout's task.
#[derive(Default)]
pub struct RolloutState {
    /// Its methods that change a record are only open to this module.
    pub records: RecordTable,
    pub bucket: BucketState,
    pub governor: GovernorState,
    pub census: CensusState,
    pub networks: NetworkState,
    pub queue: SlotQueue,
    staging: StagingSettings,
    orders: OperatorOrders,
    /// The reason of an automatic pause that an earlier release has stored.
    inherited_pause: Option<String>,
    renewal: RenewalState,
    tally_cache: TallyCache,
    to_wake: Vec<Waiter>,
}

impl RolloutState {
    pub fn new(records: RecordTable, staging: StagingSettings) -> Self {
        Self { records, staging, ..Self::default() }
    }

    fn wake(&mut self, waiters: &[Waiter]) {
        for waiter in waiters {
            if !self.to_wake.contains(waiter) {
                self.to_wake.push(*waiter);
            }
        }
    }

    /// Whom the changes since the last call concern.
    pub fn take_waiters(&mut self) -> impl Iterator<Item = Waiter> {
        self.to_wake.drain(..)
    }

    /// Replaces or removes a server's record, and returns the previous one.
    pub fn set_record(&mut self, host: &Identity, record: Option<ServerRecord>) -> Option<ServerRecord> {
        let old = self.records.set(host, record);

        // What was noted about the previous record may no longer hold.
        let phase_and_start = |record: &ServerRecord| (record.phase, record.since);
        let has_new_phase = old
            .as_ref()
            .is_some_and(|old| Some(phase_and_start(old)) != self.records.get(host).map(phase_and_start));
        if has_new_phase {
            self.census.silent.remove(host);
        }
        self.renewal.resting.remove(host);
        self.census.doubted.remove(host);
        // A second machine with its name is only tolerated while the server is on its way back to
        // provisioning mode.
        if self.records.phase(host) != Some(RecordPhase::Expected) {
            self.census.contested.remove(host);
        }

        if self.records.get(host).is_some_and(ServerRecord::awaits_check) {
            self.wake(&[Waiter::Authorization]);
        }
        self.wake(&[Waiter::Staging, Waiter::Confirmation, Waiter::Renewal, Waiter::Readers]);
        old
    }

    /// Removes a record, but its result still counts for the brakes.
    pub fn discard_record(&mut self, host: &Identity) {
        self.records.discard(host);
        self.wake(&[Waiter::Readers]);
    }

    /// Has a server pinged at once, if it is awaited.
    pub fn ping_soon(&mut self, host: &Identity) {
        if let Some(awaited) = self.records.awaited.get_mut(host) {
            awaited.next_check = Some(Instant::now());
            self.wake(&[Waiter::Confirmation]);
        }
    }

    /// Has a server sent an authorization check soon. `is_urgent`: an operator waits for the answer.
    pub fn request_authorization_check(&mut self, host: &Identity, is_urgent: bool) {
        self.records.questions.request(host, is_urgent);
        self.wake(&[Waiter::Authorization]);
    }

    /// Awaits a server that is absent, because there is news of it.
    pub fn await_absent(&mut self, host: &Identity) {
        self.records.awaited.insert(host.clone(), Awaited { since: Instant::now(), next_check: None });
        self.wake(&[Waiter::Confirmation]);
    }

    /// Notes that a census has ended: our own, or the one that another instance has reported.
    pub fn note_census(&mut self, is_reported: bool) {
        self.census.was_taken |= !is_reported;
        self.census.is_reported = is_reported;
        self.wake(&[Waiter::Readers]);
    }

    /// Notes that our own fleet scan has lost replies. It replaces another instance's report, so that renewal
    /// continues, but a name without a record may still be that of a running server.
    pub fn note_incomplete_scan(&mut self) {
        self.census.is_reported = false;
        self.wake(&[Waiter::Readers]);
    }

    pub const fn orders(&self) -> &OperatorOrders {
        &self.orders
    }

    pub fn change_orders(&mut self, change: impl FnOnce(&mut OperatorOrders)) {
        let before = self.orders.clone();
        change(&mut self.orders);

        if self.orders != before {
            self.wake(&[Waiter::Staging, Waiter::Renewal, Waiter::Sharing]);
        }
    }

    pub fn inherited_pause(&self) -> Option<&str> {
        self.inherited_pause.as_deref()
    }

    pub fn inherit_pause(&mut self, reason: Option<String>) {
        self.inherited_pause = reason;
        self.wake(&[Waiter::Staging]);
    }

    /// Clears all present failures of renewal, and lets the canary rollout disregard all changes so far.
    pub fn release_brakes(&mut self, now: UnixMillis) {
        // Changes that began in this very millisecond no longer count either.
        self.change_orders(|orders| orders.resumed = UnixMillis(now.0 + 1));
        self.inherit_pause(None);
        self.advance(now);
    }

    /// Lets both brakes draw their conclusions.
    pub fn advance(&mut self, now: UnixMillis) {
        self.records.brakes.advance(now, self.orders.resumed);
        self.records.pace.advance(now, self.orders.resumed, &self.staging);
    }

    /// Notes that the helper and our keys have worked for a server, with a revision that is now the latest.
    pub fn note_decision(&mut self, host: &Identity, revision: &str) {
        self.records.pace.cycle_succeeded(host);
        self.records.brakes.using(revision);
        self.wake(&[Waiter::Staging, Waiter::Renewal]);
    }

    pub fn wait_for_slot(&mut self, request: SlotRequest) {
        self.queue.push(request);
        self.wake(&[Waiter::Staging]);
    }

    /// The brake that holds new machines back: that of the latest revision, or of one for which servers wait.
    pub fn applied_brake(&self, digest: &str, now: UnixMillis) -> Option<AppliedBrake<'_>> {
        let latest = self.records.brakes.latest(digest);

        std::iter::once(latest.as_str()).chain(self.queue.revisions(digest)).find_map(|revision| {
            let brake = self.records.brakes.get(revision)?;
            Some(AppliedBrake { brake, finding: brake.finding(now, &self.staging)? })
        })
    }

    /// Whether the server's credentials have expired while it was absent, and it doesn't return by itself.
    pub fn is_locked_out(&self, record: &ServerRecord, now: UnixSeconds) -> bool {
        let has_expired = record.credential.has_expired(now) && !self.may_be_outdated(record);
        // A deployment that issues no tokens uses certificates.
        let stays_out = self.records.schedule.token_validity.is_none()
            || record.credential.returns_by_itself == Some(false);
        stays_out && has_expired && record.phase() == RecordPhase::Absent && !record.is_retired()
    }

    /// Whether the server may have been changed since its record was written, because the records were restored.
    pub fn may_be_outdated(&self, record: &ServerRecord) -> bool {
        self.predates_restore(record) && record.is_configured()
    }

    /// Whether the record's credentials were last issued or seen before the records were restored.
    pub fn predates_restore(&self, record: &ServerRecord) -> bool {
        let known_at = record.credential.issued.max(record.verified);
        !known_at.is_unset() && known_at < self.orders.restored.seconds()
    }
}
