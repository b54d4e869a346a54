//! Owns the tracker's state behind one lock, and persists its records.
//!
//! A single instance keeps records in its journal, and a cluster in a JetStream bucket. All loops of `servers`, the
//! provisioning attempts and the scheduler share one [`ServerStore`], to which each submodule adds the methods for one
//! topic.
//!
//! An update of a record passes three layers, so that it is stored and its slot is freed in one place:
//!
//! 1. [`ServerStore::apply`] computes the next record from an event.
//! 2. [`ServerStore::replace`] persists that record, and releases what the old one held.
//! 3. [`ServerStore::adopt`] puts it into memory. A record from another instance only passes this layer.

pub(crate) mod admission;
mod backup;
pub(crate) mod bucket;
mod damage;
mod guard;
mod lookup;
mod migrate;
mod networks;
mod once;
pub(crate) mod persist;
mod protection;
mod seal;
mod write_locks;

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use self::guard::StateLock;
use self::migrate::EarlierRevisions;
use self::protection::ProtectionQueue;
use self::write_locks::RecordWriteLocks;
use crate::canary::limit::CanaryLimits;
use crate::discovery::SeenHost;
use crate::renewal::schedule::RenewalSchedule;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::replication::RECORD;
use crate::servers::state::TrackerState;
use crate::servers::table::RecordTable;
use crate::servers::time::{UnixMillis, UnixSeconds};
use crate::servers::wiring::TrackerSettings;
use crate::snapshot::store::SnapshotState;

/// The interval between fleet scans is this multiple of `confirm_within`, up to `MAX_SCAN_INTERVAL`.
const SCAN_INTERVAL_FACTOR: u32 = 5;
const MAX_SCAN_INTERVAL: Duration = Duration::from_hours(1);

/// The records of all servers and the rest of the tracker's state, with the means to persist them.
pub struct ServerStore {
    pub(crate) settings: Arc<TrackerSettings>,
    /// The tracker's state behind its lock.
    pub(crate) state_lock: StateLock,
    /// Lets only one task at a time write a server's record to the bucket.
    write_locks: RecordWriteLocks,
    /// The digests of earlier releases that stay in use, so that an upgrade starts no new revision.
    pub(crate) earlier: EarlierRevisions,
    opened_at: Instant,
    protection_queue: ProtectionQueue,
    pub(crate) snapshot_state: SnapshotState,
}

impl ServerStore {
    /// Loads the records from the journal.
    pub(crate) fn open(settings: Arc<TrackerSettings>) -> Self {
        let TrackerSettings { canary, token_validity, .. } = *settings;
        let schedule = RenewalSchedule::new(settings.renewal.clone(), token_validity, canary.confirm_within);
        let mut table = RecordTable::new(CanaryLimits::new(canary), schedule, settings.servers.is_none());

        if let Some(authorization_checker) = &settings.authorization_checker {
            // Answers to authorization checks only count for the client identity that has sent them.
            table.set_client_identity(authorization_checker.client_identity_digest());
        }
        let mut state = TrackerState::new(table, canary);
        state.networks.directory = Arc::clone(&settings.directory);

        let state_lock = StateLock::new(state);
        let earlier = EarlierRevisions::new(&settings.journal);
        let store = Self {
            settings,
            state_lock,
            write_locks: RecordWriteLocks::default(),
            earlier,
            opened_at: Instant::now(),
            protection_queue: ProtectionQueue::default(),
            snapshot_state: SnapshotState::default(),
        };
        store.read_journal();
        // The first scrape has all series.
        store.report_networks();
        store
    }

    /// Keeps the records, and the bindings of names to host keys, in sync with other instances.
    pub(crate) async fn run(&self) {
        // If the bindings are in the bucket of the records, one watch serves both.
        let bindings = match (self.admissions(), &self.settings.shared) {
            (Some(admissions), Some(shared)) => admissions.mirror_of_bucket(&shared.bucket.name),
            _ => None,
        };

        let admissions = self.admissions().map(|admissions| admissions.run(bindings.is_some()));
        tokio::join!(
            self.share_records(bindings),
            OptionFuture::from(admissions),
            self.protect_names(),
            self.resume_if_bucket_has_state()
        );
    }

    pub(crate) fn now(&self) -> UnixSeconds {
        UnixSeconds((self.settings.clock)().seconds())
    }

    pub(crate) fn now_ms(&self) -> UnixMillis {
        UnixMillis((self.settings.clock)().nanos() / 1_000_000)
    }

    /// Applies an event to a server's record, and stores the result.
    pub(crate) fn apply(&self, state: &mut TrackerState, host: &Identity, event: RecordEvent) {
        let mut record =
            state.records.get(host).unwrap_or(&ServerRecord::default()).after(event, self.now_ms());

        // Date a new failure after the last `resume`, even if our clock is behind, or it would count as cleared.
        let known_failure = state.records.get(host).and_then(ServerRecord::failed_at);
        if let Some(record) = record.as_mut().filter(|record| record.failed_at != known_failure) {
            record.failed_at = record.failed_at.map(|at| at.max(state.orders().resumed_at));
        }

        // A single instance needs no record just to remember `once` steps, because its journal has them.
        record = record.filter(|record| self.is_shared() || !record.only_tracks_once_steps());

        // Without a fleet connection, a server may never be confirmed. So it only holds its canary slot while it is
        // being configured.
        if !self.has_fleet_connection()
            && let Some(record) = &mut record
            && record.phase() != RecordPhase::Configuring
        {
            record.slot = None;
        }

        self.replace(state, host, record.map(ServerRecord::unverified_if_unmonitored));
    }

    /// Replaces or removes a server's record, stores that, and frees the slot that it no longer holds.
    pub(crate) fn replace(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        mut record: Option<ServerRecord>,
    ) {
        // The server's facts are large, so they are taken out of the snapshot and stored separately below.
        let facts = record.as_mut().and_then(|record| record.snapshot.as_mut()?.take_facts());
        let slot = record.as_ref().and_then(|record| record.slot);
        let is_over = record.as_ref().is_none_or(|record| {
            record.phase() == RecordPhase::Serving || record.was_sent_to_unmonitored_network()
        });
        let old = self.adopt(state, host, record);

        // Admission has two exceptions by which a machine gets a name without the host key that is bound to it: our
        // reprovision request, and an operator's `accept --without-key`. Both end when the server that we were waiting
        // for is in service, in an unmonitored network, or forgotten.
        let was_expected = old.as_ref().is_some_and(|old| {
            old.is_reprovisioning()
                || old.phase() == RecordPhase::Restarting
                || (old.is_unmonitored() && old.is_in_attempt())
        });
        if is_over
            && was_expected
            && let Some(admissions) = self.admissions()
        {
            admissions.end_keyless_admission(host);
            // `accept --without-key` may have been for the name that the configuration gives the server.
            if let Some(running) = old.as_ref().and_then(|old| old.serves_as.as_ref()) {
                admissions.end_keyless_admission(running);
            }
        }
        if let Some((old, new)) = old.as_ref().zip(state.records.get(host)) {
            self.update_name_reservation(host, old, new);
        }

        // In a cluster, slots come from a shared semaphore, the governor, and have to be given back.
        let old_slot = old.as_ref().and_then(|old| old.slot);
        if self.is_shared()
            && old_slot != slot
            && let Some(freed) = old_slot
        {
            state.governor.to_free.push(freed.number);
        }

        self.persist(state, host, old.as_ref());
        if let Some(facts) = facts {
            self.snapshots().store_facts(state, host, facts);
        }
    }

    /// Puts a record into memory without storing it, and tells the scheduler if it confirms the server. Returns the
    /// previous record.
    pub(crate) fn adopt(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        record: Option<ServerRecord>,
    ) -> Option<ServerRecord> {
        let record = record.map(|record| self.with_current_network(host, record));
        if self.is_shared() {
            self.snapshots().sync_with_record(host, state.records.get(host), record.as_ref());
        }
        let old = state.set_record(host, record);
        if let Some(new) = state.records.get(host) {
            self.queue_protection(host, old.as_ref(), new);
        }

        if let Some(old) = &old
            && let Some(new) = state.records.get(host)
            && new.confirms(old)
        {
            self.tell_scheduler(SeenHost::Confirmed(host.clone()));
        }
        old
    }

    /// Notifies the actor that lists the servers in provisioning mode. The notice is dropped if it can't be
    /// queued.
    pub(crate) fn tell_scheduler(&self, seen: SeenHost) {
        if self.settings.scheduler.noticed(seen).is_err() {
            self.settings.recorder.sighting_dropped("events");
        }
    }

    /// Handles a server that the scheduler has dropped from its list of servers in or just out of provisioning mode.
    ///
    /// Without a fleet connection or shared records, we will hear no more of that server. Its record is then only
    /// kept if its credentials have an expiry, and no longer says that it is in service.
    pub(crate) fn release(&self, host: &Identity) {
        if self.has_fleet_connection_or_bucket() {
            return;
        }

        let state = &mut *self.lock_mut();
        match state.records.get(host).filter(|record| !record.is_in_attempt()) {
            Some(record) if record.credential.expires.is_none() => {
                state.discard_record(host);
                self.settings.journal.delete(&format!("{RECORD}{host}"));
                self.snapshots().release(host);
            }
            Some(record) if record.phase() == RecordPhase::Serving => {
                self.apply(state, host, RecordEvent::Unverifiable);
            }
            _ => {}
        }
    }

    /// Removes a server's record and frees its slot. Returns false if it has none.
    pub(crate) fn forget(&self, host: &Identity) -> bool {
        let state = &mut *self.lock_mut();
        state.records.preflight_results.recent.remove(host);
        let is_known = state.records.get(host).is_some();
        self.replace(state, host, None);
        // An instance that has left a cluster has snapshots without a record.
        self.snapshots().write_to_journal(host, None);

        // A value in the bucket that we can't decode is only overwritten once it is marked as `discarded`.
        let is_unreadable = state.bucket.unreadable.contains(host);
        if is_unreadable {
            state.bucket.discarded.insert(host.clone());
            state.mark_unwritten(host);
        }
        is_known || is_unreadable
    }

    /// Whether this is the *responsible* instance: the only one that reprovisions servers.
    pub fn is_responsible(&self) -> bool {
        self.settings.control.state().leading && self.settings.instance.renews()
    }

    /// The time between two regular fleet scans. Several other timeouts are derived from it.
    pub(crate) fn scan_interval(&self) -> Duration {
        (self.settings.canary.confirm_within * SCAN_INTERVAL_FACTOR).min(MAX_SCAN_INTERVAL)
    }

    /// Whether this instance started the server's latest provisioning.
    pub(crate) fn is_own_provisioning(&self, record: &ServerRecord) -> bool {
        record.provisioning.as_ref().is_some_and(|provisioning| provisioning.by == self.settings.identity)
    }
}
