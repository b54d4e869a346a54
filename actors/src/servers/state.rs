//! The data behind the tracker's one lock, and the decisions that follow from it. The tracker's loops reach
//! [`TrackerState`] through `ServerStore::lock`, or `ServerStore::lock_mut` to modify it. Nothing here waits or reads
//! the wall clock, so callers pass in `now`.
//!
//! The authoritative data is one *record* per server (`record/`). `table.rs` holds the records, and derives its
//! indexes, the canary limits (`canary/limit.rs`) and the renewal schedule (`renewal/schedule.rs`) from them. `renewal/decision.rs`
//! decides whether a server may be reprovisioned, and `renewal/assessment/` what operators are told about that.
//!
//! A field that a loop waits on is private to this file or to its feature. The methods that change such a field note which [`Waiter`] is affected,
//! and the guard of `ServerStore::lock_mut` wakes those loops when it is dropped. So no caller can forget to wake one.

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::settings::CanarySettings;
use super::time::{UnixMillis, UnixSeconds};
use crate::canary::governor_state::GovernorState;
use crate::canary::limit::CanaryPause;
use crate::canary::queue::{SlotQueue, SlotRequest};
use crate::renewal::failure_limit::TallyCache;
use crate::renewal::state::RenewalState;
use crate::scan::state::FleetScanState;
use crate::servers::networks::NetworkState;
use crate::servers::orders::OperatorOrders;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::replication::BucketState;
use crate::servers::table::{Awaited, RecordTable};

/// The loops that wait for changes of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// The canary rollout, which grants slots and reports the automatic pause.
    Canary,
    /// Pings the servers that are expected to answer.
    Confirmation,
    Renewal,
    /// Sends authorization checks.
    Authorization,
    /// Writes records and operators' orders to the bucket that a cluster shares.
    Sharing,
    /// All subscribers of `ServerStore::changes`, such as the code that lists the fleet.
    Readers,
}

/// All state that the tracker's loops share. It survives restarts of their task.
#[derive(Default)]
pub(crate) struct TrackerState {
    /// The records of all servers. Only this module can replace or remove one, so that the loops are always woken.
    pub records: RecordTable,
    /// How the records compare with the JetStream bucket in which a cluster shares them.
    pub bucket: BucketState,
    /// What is known of the semaphore from which a cluster's instances take the slots of the canary rollout.
    pub governor: GovernorState,
    /// What the latest fleet scan has found.
    pub fleet_scan: FleetScanState,
    /// Which broker networks are reachable, and have been scanned.
    pub networks: NetworkState,
    pub queue: SlotQueue,
    pub(crate) canary: CanarySettings,
    /// The operators' pause, their last `resume`, and the time of the last restore from a backup.
    orders: OperatorOrders,
    /// The reason of an automatic pause that an earlier release has stored.
    pub(crate) inherited_pause: Option<String>,
    /// What the renewal loop keeps in memory, such as the backoffs of servers that did not accept their request.
    pub(crate) renewal: RenewalState,
    /// The latest count of renewals that have failed or are in progress.
    pub(crate) tally_cache: TallyCache,
    to_wake: Vec<Waiter>,
}

impl TrackerState {
    pub(crate) fn new(records: RecordTable, canary: CanarySettings) -> Self {
        Self { records, canary, ..Self::default() }
    }

    pub(crate) fn wake(&mut self, waiters: &[Waiter]) {
        for waiter in waiters {
            if !self.to_wake.contains(waiter) {
                self.to_wake.push(*waiter);
            }
        }
    }

    /// Takes the loops that have to be woken for the changes made so far.
    pub(crate) fn take_waiters(&mut self) -> impl Iterator<Item = Waiter> {
        self.to_wake.drain(..)
    }

    /// Replaces or removes a server's record, and returns the previous one.
    pub(crate) fn set_record(
        &mut self,
        host: &Identity,
        record: Option<ServerRecord>,
    ) -> Option<ServerRecord> {
        let old = self.records.set(host, record);

        // What was noted about the previous record may no longer be true.
        let phase_and_start = |record: &ServerRecord| (record.phase, record.phase_since);
        let has_new_phase = old
            .as_ref()
            .is_some_and(|old| Some(phase_and_start(old)) != self.records.get(host).map(phase_and_start));
        if has_new_phase {
            self.fleet_scan.silent.remove(host);
        }
        self.renewal.backoffs.remove(host);
        self.fleet_scan.awaiting_attestation.remove(host);
        // A duplicate is only tolerated while the server is on its way to provisioning mode.
        if self.records.phase(host) != Some(RecordPhase::Expected) {
            self.fleet_scan.tolerated_duplicates.remove(host);
        }

        if self.records.get(host).is_some_and(ServerRecord::awaits_authorization_check) {
            self.wake(&[Waiter::Authorization]);
        }
        self.wake(&[Waiter::Canary, Waiter::Confirmation, Waiter::Renewal, Waiter::Readers]);
        old
    }

    /// Removes a record, but lets its result keep counting for the canary limit and for slow start.
    pub(crate) fn discard_record(&mut self, host: &Identity) {
        self.records.discard(host);
        self.wake(&[Waiter::Readers]);
    }

    /// Schedules an immediate ping, if the confirmation loop is waiting for this server.
    pub(crate) fn ping_soon(&mut self, host: &Identity) {
        if let Some(awaited) = self.records.awaited.get_mut(host) {
            awaited.next_ping = Some(Instant::now());
            self.wake(&[Waiter::Confirmation]);
        }
    }

    /// Schedules an early authorization check. `is_urgent` means that an operator is waiting for the answer.
    pub(crate) fn request_authorization_check(&mut self, host: &Identity, is_urgent: bool) {
        self.records.authorization_checks.request(host, is_urgent);
        self.wake(&[Waiter::Authorization]);
    }

    /// Makes the confirmation loop ping an absent server, because there is a sign that it is back.
    pub(crate) fn await_absent(&mut self, host: &Identity) {
        self.records.awaited.insert(host.clone(), Awaited { since: Instant::now(), next_ping: None });
        self.wake(&[Waiter::Confirmation]);
    }

    /// Notes that a complete fleet scan has ended, which may be one that another instance has reported.
    pub(crate) fn note_fleet_scan(&mut self, is_from_other_instance: bool) {
        self.fleet_scan.has_completed_own_scan |= !is_from_other_instance;
        self.fleet_scan.is_from_other_instance = is_from_other_instance;
        self.wake(&[Waiter::Readers]);
    }

    /// Notes that our own fleet scan has lost replies. It replaces another instance's report, so that renewal
    /// continues, but a name without a record may still be that of a running server.
    pub(crate) fn note_incomplete_scan(&mut self) {
        self.fleet_scan.is_from_other_instance = false;
        self.wake(&[Waiter::Readers]);
    }

    pub(crate) const fn orders(&self) -> &OperatorOrders {
        &self.orders
    }

    /// Updates the operators' orders, and wakes the loops if that has changed anything.
    pub(crate) fn change_orders(&mut self, change: impl FnOnce(&mut OperatorOrders)) {
        let before = self.orders.clone();
        change(&mut self.orders);

        if self.orders != before {
            self.wake(&[Waiter::Canary, Waiter::Renewal, Waiter::Sharing]);
        }
    }

    pub(crate) fn inherited_pause(&self) -> Option<&str> {
        self.inherited_pause.as_deref()
    }

    pub(crate) fn inherit_pause(&mut self, reason: Option<String>) {
        self.inherited_pause = reason;
        self.wake(&[Waiter::Canary]);
    }

    /// Implements `resume`: clears all present failures of renewal, and lets the canary rollout disregard all results
    /// so far.
    pub(crate) fn clear_failures(&mut self, now: UnixMillis) {
        // Provisionings that began in this very millisecond no longer count either.
        self.change_orders(|orders| orders.resumed_at = UnixMillis(now.0 + 1));
        self.inherit_pause(None);
        self.advance(now);
    }

    /// Updates the canary limits and slow start for the results so far, and for the time that has passed.
    pub(crate) fn advance(&mut self, now: UnixMillis) {
        self.records.canary_limits.advance(now, self.orders.resumed_at);
        self.records.pace.advance(now, self.orders.resumed_at, &self.canary);
    }

    /// Notes that the helper and our signing keys have worked for a server. `revision` becomes the latest revision.
    pub(crate) fn note_configuration_produced(&mut self, host: &Identity, revision: &str) {
        self.records.pace.attempt_succeeded(host);
        self.records.canary_limits.set_latest(revision);
        self.wake(&[Waiter::Canary, Waiter::Renewal]);
    }

    pub(crate) fn wait_for_slot(&mut self, request: SlotRequest) {
        self.queue.push(request);
        self.wake(&[Waiter::Canary]);
    }

    /// The automatic pause of new servers, if the latest revision or one for which attempts wait has too many
    /// failures.
    pub(crate) fn canary_pause(&self, digest: &str, now: UnixMillis) -> Option<CanaryPause<'_>> {
        let latest = self.records.canary_limits.latest(digest);

        std::iter::once(latest.as_str()).chain(self.queue.revisions(digest)).find_map(|revision| {
            let canary_limit = self.records.canary_limits.get(revision)?;
            Some(CanaryPause { canary_limit, pause_cause: canary_limit.pause_cause(now, &self.canary)? })
        })
    }

    /// Whether the server's credentials have expired while it was absent, and it won't enter provisioning mode by
    /// itself.
    pub(crate) fn is_locked_out(&self, record: &ServerRecord, now: UnixSeconds) -> bool {
        let has_expired = record.credential.has_expired(now) && !self.may_be_outdated(record);
        // A server with an expired certificate never returns to provisioning mode. With an expired token, that depends
        // on its version of Choria. Without `token_validity`, we issue certificates.
        let stays_out = self.records.schedule.token_validity.is_none()
            || record.credential.returns_by_itself == Some(false);
        stays_out && has_expired && record.phase() == RecordPhase::Absent && !record.is_retired()
    }

    /// Whether the server may have been changed since its record was written, because the records were restored from
    /// a backup.
    pub(crate) fn may_be_outdated(&self, record: &ServerRecord) -> bool {
        self.predates_restore(record) && record.is_configured()
    }

    /// Whether the record's credentials were last issued or seen before the records were restored.
    pub(crate) fn predates_restore(&self, record: &ServerRecord) -> bool {
        let known_at = record.credential.issued.max(record.token_verified_at);
        !known_at.is_unset() && known_at < self.orders.restored_at.seconds()
    }
}
