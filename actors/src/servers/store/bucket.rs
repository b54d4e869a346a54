//! Replicates the servers' records between the instances of a cluster, through a JetStream key-value bucket.
//! `ServerStore::run` runs the loops, and [`SharedStore`] wraps the requests to the broker.
//!
//! The bucket holds the records, with their secrets encrypted, and the operators' orders to pause or resume.
//! [`SharedStore`] also gives the canary rollout access to its governor, the semaphore that keeps two instances from
//! taking the last slot.
//!
//! Every instance has all records in memory, and follows the bucket with one watch, which also delivers the host key
//! bindings. A record is *unwritten* while our change of it has not reached the bucket. After each interruption of
//! the watch, the instance writes back whatever the bucket has lost, whichever instance first wrote it.
//!
//! Two numbers are involved. A record's own *version* decides which of two records wins. The bucket's *sequence
//! number* of each write is used for compare-and-swap. An empty value stands for a removed record, and is purged
//! later if our broker permissions allow that.
//!
//! A watch can be served by a broker that is behind, for example after it has lost its disk. So an instance reads from
//! the stream's leader before it writes a record back, and before a value with an old sequence number adds or removes a
//! record. An instance that has just started knows no sequence numbers yet. If it reads from such a broker, it can list
//! a forgotten server again, and the operator has to repeat `forget`.

use std::collections::HashSet;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::ServerStore;
use super::once::{carry_over_newer_steps, steps_version};
use crate::broker::{BucketSpec, GovernorError, GovernorSpec, GovernorUsage, LinkHandle};
use crate::cluster::mirror::{BucketCopy, BucketError, MirroredBucket, QUIET, in_batches, write_back};
use crate::cluster::stored::{decode, encode, why_unreadable};
use crate::servers::orders::OperatorOrders;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::replication::{RECORD, RecordStamp, SharedPart};
use crate::servers::state::TrackerState;
use crate::servers::store::persist::{LEGACY_PAUSE_KEY, LegacyPause, ORDERS, SCAN_REPORT_KEY};
use crate::snapshot::store::FACTS;

/// Timeout of one request to the broker.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// How often one write of a record deletes facts to make room, before it fails and is repeated later.
const MAX_EVICTIONS: usize = 32;
/// How long changes are collected before they are written.
const GATHER: Duration = Duration::from_millis(100);
/// How often the orders are compared with the bucket, in case the watch is dead without saying so.
const CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SharedStoreError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Governor(#[from] GovernorError),
    #[error("no answer from JetStream")]
    OrdersTimedOut,
    #[error("not all changes are stored in JetStream yet")]
    RecordsTimedOut,
}

/// The message completes "this instance is …".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("still loading the cluster's server records from JetStream: try again")]
pub struct RecordsLoading;

/// Where the instances of a cluster keep what they share.
pub struct SharedStore {
    pub link: LinkHandle,
    pub governor: GovernorSpec,
    pub bucket: BucketSpec,
}

impl SharedStore {
    pub(crate) const fn mirrored(&self) -> MirroredBucket<'_> {
        MirroredBucket { link: &self.link, spec: &self.bucket, request_timeout: TIMEOUT }
    }

    /// Checks that the governor and the bucket are usable, and creates them if they are missing. The error names the
    /// command that an administrator has to run.
    pub async fn check(&self) -> Result<(), SharedStoreError> {
        self.usage().await?;
        // This only reads the key, which creates a missing bucket.
        self.update::<OperatorOrders>(ORDERS, None, |_| None).await?;
        Ok(())
    }

    pub(crate) async fn usage(&self) -> Result<GovernorUsage, GovernorError> {
        self.link.governor_usage(&self.governor, TIMEOUT).await
    }

    /// Takes a governor slot, and returns its number. `None` if the governor is full, or `previous` is not its latest
    /// slot.
    ///
    /// A caller that has counted the slots passes the latest one as `previous`. It can thus keep to a lower limit than
    /// the governor's, because the request fails if another instance has taken a slot since.
    pub(crate) async fn take_slot(
        &self,
        holder: &str,
        previous: Option<u64>,
    ) -> Result<Option<u64>, GovernorError> {
        self.link.governor_enter(&self.governor, holder, previous, TIMEOUT).await
    }

    pub(crate) async fn free_slots(&self, slots: &[u64]) -> Result<(), GovernorError> {
        in_batches(slots, |slot| self.link.governor_leave(&self.governor, *slot, TIMEOUT)).await
    }

    /// Like [`MirroredBucket::update`], but fails instead of overwriting a value from another release that can't be
    /// read as a `T`.
    ///
    /// This is a compare-and-swap. `change` gets the stored value, and returns the new one, or `None` to keep it. With
    /// `expected`, the first try assumes that sequence number, and passes an empty value instead of reading the key.
    pub(crate) async fn update<T: DeserializeOwned>(
        &self,
        key: &str,
        expected: Option<u64>,
        mut change: impl FnMut(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<u64, BucketError> {
        let bucket = self.mirrored();
        let checked = |stored: &[u8]| match why_unreadable::<T>(stored) {
            Some(error) => Err(bucket.to_error(&format_args!("key {key}: {error}"))),
            None => Ok(change(stored)),
        };
        bucket.update(key, expected, checked).await
    }
}

impl BucketCopy for ServerStore {
    fn watch_restarted(&self) {
        self.snapshots().note_watch_restarted();
        let bucket = &mut self.lock_mut().bucket;

        // Forget what the bucket had, but keep the highest sequence number, by which `delivered` recognizes old
        // values. `stored` also has our own writes, which the last watch may have ended before delivering.
        for (_, stamp) in bucket.stored.drain() {
            bucket.highest_sequence = bucket.highest_sequence.max(stamp.sequence);
        }
    }

    fn delivered(&self, key: &str, sequence: u64, value: &[u8]) {
        let state = &mut *self.lock_mut();
        let is_replayed = sequence <= state.bucket.highest_sequence;
        state.bucket.highest_sequence = state.bucket.highest_sequence.max(sequence);

        if let Some(name) = key.strip_prefix(FACTS) {
            return self.snapshots().facts_delivered(state, name, sequence, value);
        }

        // The watch also delivers our own writes.
        if state.bucket.knows(key, sequence) {
            return;
        }

        // A broker that has lost its disk serves watches while it replays the bucket's history. It can deliver the
        // record of a forgotten server, and skip the removal because that was purged. A removed record has no version
        // to compare, so an old value that would add or remove a record is read again.
        if is_replayed && let Some(host) = state.host_added_or_removed_by(key, value) {
            state.mark_for_reread(host, sequence);
            return;
        }

        self.apply_bucket_value(state, key, sequence, value);
    }

    fn queue_missing_keys(&self, keys: &HashSet<String>) {
        let state = &mut *self.lock_mut();

        state.note_bucket_read();
        self.snapshots().queue_missing_keys(state, keys);
        // Earlier releases stored reprovision requests under separate keys, and not in the records.
        self.migrate_legacy_requests(state);
    }
}

impl ServerStore {
    /// Writes changed records to the bucket, and applies the changes of other instances. The same watch also updates
    /// `bindings`, our copy of which name is bound to which host key.
    pub(crate) async fn share_records(&self, bindings: Option<&dyn BucketCopy>) {
        let Some(shared) = &self.settings.shared else { return };
        // Not being connected yet is no reason for a warning.
        shared.link.ready(TIMEOUT).await;

        let mut check_at = Instant::now();
        // Runs the closure whenever `sharing` is notified of a change, and at least about once per second.
        let write = write_back(self.state_lock.sharing(), GATHER, async || {
            let mut written = Ok(());
            if check_at <= Instant::now() {
                written = self.write_orders().await;
                check_at = Instant::now() + CHECK_EVERY;
            }
            self.apply_pause_order().await;

            if written.is_ok() {
                written = self.reread_from_stream_leader(shared).await;
            }
            // After an error, records are normally not written in this round. But the removals of an operator's
            // `forget` must not wait for orders that can't be read.
            if written.is_ok() || self.lock().bucket.has_removals() {
                written = written.and(self.write_records().await);
            }
            self.note_error(SharedPart::Bucket, written.as_ref().err().map(ToString::to_string));
            written
        });

        let follow = async {
            // The watch needs the bucket.
            while shared.mirrored().read(ORDERS).await.is_err() {
                sleep(CHECK_EVERY).await;
            }

            let mut copies: Vec<&dyn BucketCopy> = vec![self];
            copies.extend(bindings);
            shared.mirrored().follow(">", &copies).await;
        };
        tokio::join!(write, follow, self.purge_removed(shared), self.snapshots().run(shared));
    }

    /// Rereads the records for which the watch may be behind from the stream's leader, which is always current.
    async fn reread_from_stream_leader(&self, shared: &SharedStore) -> Result<(), BucketError> {
        let to_reread: Vec<_> = self.lock().bucket.to_reread().clone().into_iter().collect();

        in_batches(&to_reread, |(host, delivered)| async move {
            let (sequence, value) = shared.mirrored().read(&format!("{RECORD}{host}")).await?;
            self.note_reread(host, *delivered, sequence, &value);
            Ok(())
        })
        .await
    }

    /// Applies the stream leader's `value` instead of the one from the watch, which had the sequence number
    /// `delivered`. Schedules a write if our record is newer.
    ///
    /// `delivered` is 0 if the watch did not deliver the record. `sequence` is that of `value`, and is 0 if the bucket
    /// lacks the key.
    pub(crate) fn note_reread(&self, host: &Identity, delivered: u64, sequence: u64, value: &[u8]) {
        let state = &mut *self.lock_mut();
        let key = format!("{RECORD}{host}");

        state.bucket.note_reread(host, delivered);

        let is_in_bucket = sequence > 0;
        if is_in_bucket && !state.bucket.knows(&key, sequence) {
            let had_record = state.records.get(host).is_some();
            self.apply_bucket_value(state, &key, sequence, value);

            // The leader has confirmed the watch's value, and it has added or removed a record. So the value is new
            // despite its low sequence number, which means that the bucket was recreated and counts from zero again.
            let was_added_or_removed = had_record != state.records.get(host).is_some();
            if was_added_or_removed && sequence == delivered {
                state.bucket.highest_sequence = sequence;
            }
        }

        let own_version = state.records.get(host).map_or(0, |record| record.version);
        if state.bucket.stored_version(host) < own_version {
            state.mark_unwritten(host);
        }
    }

    /// Purges the empty values of removed records, after other instances have had one fleet scan interval to see
    /// them.
    async fn purge_removed(&self, shared: &SharedStore) {
        loop {
            let removed = self.lock().bucket.empty_values();
            sleep(self.scan_interval()).await;

            for (host, stamp) in removed {
                // One instance purges for all.
                if self.is_responsible() {
                    let key = format!("{RECORD}{host}");
                    let purged = shared.mirrored().purge(&key, stamp.sequence).await;
                    if purged.is_err() {
                        break;
                    }
                }

                // The server may have got a new record meanwhile.
                let known = &mut self.lock_mut().bucket.stored;
                if known.get(&host) == Some(&stamp) {
                    known.remove(&host);
                }
            }
        }
    }

    /// Sets or clears the error of the bucket or the governor, and logs a change.
    pub(crate) fn note_error(&self, part: SharedPart, error: Option<String>) {
        let state = &mut *self.lock_mut();
        let has_changed = state.note_error(part, error);
        if has_changed {
            self.settings.recorder.governor_changed(state.bucket.error().map(String::as_str));
        }
    }

    /// Waits a moment for the records of other instances after a start.
    pub async fn wait_until_read(&self) -> Result<(), RecordsLoading> {
        let read = async {
            while self.is_shared() && !self.lock().bucket.is_read() {
                sleep(GATHER).await;
            }
        };
        // The watch counts as complete once it has delivered nothing for `QUIET`, which is one second.
        timeout(3 * QUIET, read).await.map_err(|_| RecordsLoading)
    }

    /// The servers that other instances have forgotten since the last call.
    pub(crate) fn take_forgotten(&self) -> HashSet<Identity> {
        self.lock_mut().bucket.take_forgotten()
    }

    /// Writes all unwritten records to the bucket.
    pub(crate) async fn write_records(&self) -> Result<(), BucketError> {
        let hosts: Vec<_> = self.lock().records.unwritten().iter().cloned().collect();
        in_batches(&hosts, |host| self.write_record(host)).await
    }

    /// Writes a server's record to the bucket, or adopts the bucket's record if that is newer. Does nothing on a
    /// single instance, whose journal writes the record at its next flush.
    ///
    /// If the bucket is full, stored facts are deleted until the record fits.
    pub(crate) async fn write_record(&self, host: &Identity) -> Result<(), BucketError> {
        let Some(shared) = &self.settings.shared else { return Ok(()) };

        for _ in 0..MAX_EVICTIONS {
            let written = self.try_write_record(shared, host).await;
            if written.is_ok() || !self.snapshots().evict_facts(shared).await {
                return written;
            }
        }
        self.try_write_record(shared, host).await
    }

    async fn try_write_record(&self, shared: &SharedStore, host: &Identity) -> Result<(), BucketError> {
        let _turn = self.write_locks.take(host).await;

        let own;
        let known;
        let is_discarded;
        {
            let state = self.lock();
            if !state.records.unwritten().contains(host) {
                return Ok(());
            }
            own = state.records.get(host).cloned();
            known = state.bucket.stored.get(host).copied().unwrap_or_default();
            is_discarded = state.bucket.discarded.contains(host);
        }

        let own = own.map(|record| self.sealed(host, record));

        // After a conflict, this runs again with the value that the bucket has then. The bucket's record wins if
        // its version is at least ours, or if we are removing the record and have not seen that version.
        let mut newer = None;
        let mut change = |stored: &[u8]| {
            newer = None;
            if let Ok(found) = decode::<ServerRecord>(stored) {
                let state = &mut *self.lock_mut();
                if state.bucket.stored_record_wins(host, &found, own.as_ref()) {
                    newer = Some(stored.to_vec());
                }
                // If our change is abandoned, the record falls back to this one.
                state.records.update_record_to_restore(host, self.decrypt_and_migrate(host, found));
            }

            if newer.is_some() {
                return None;
            }
            match &own {
                Some(own) => encode(own).ok(),
                None => Some(Vec::new()),
            }
        };

        let key = format!("{RECORD}{host}");
        let version = own.as_ref().map_or(0, |own| own.version);
        // If ours is newer than the last known value, the write is tried without reading first.
        let expected_sequence = (known.version < version).then_some(known.sequence);
        // An operator has forgotten a server whose value we can't decode, so that value may be overwritten.
        let sequence = if is_discarded {
            shared.mirrored().update(&key, None, |stored| Ok::<_, BucketError>(change(stored))).await?
        } else {
            shared.update::<ServerRecord>(&key, expected_sequence, change).await?
        };

        let state = &mut *self.lock_mut();
        state.bucket.note_readable(host);
        state.note_own_write(host, RecordStamp { sequence, version });
        let is_still_current = state.records.get(host).map_or(0, |record| record.version) == version;
        if is_still_current {
            state.mark_written(host);
            self.snapshots().note_record_written(host);
            // The journal may still have a copy from when this instance ran alone.
            self.delete_from_journal(host);
        }

        if let Some(newer) = newer {
            self.apply_bucket_value(state, &key, sequence, &newer);
        }
        Ok(())
    }

    /// Merges our pause and resume orders with those in the bucket. After `resume`, also clears the automatic pause
    /// that earlier releases stored.
    pub(crate) async fn write_orders(&self) -> Result<(), BucketError> {
        let Some(shared) = &self.settings.shared else { return Ok(()) };

        let mut has_resumed = false;
        let merge = |stored: &[u8]| {
            let stored = decode::<OperatorOrders>(stored).unwrap_or_default();
            let state = &mut *self.lock_mut();
            has_resumed |= state.orders().resumed_at > stored.resumed_at;
            state.change_orders(|orders| orders.merge(stored.clone()));
            if *state.orders() == stored { None } else { encode(state.orders()).ok() }
        };
        shared.update::<OperatorOrders>(ORDERS, None, merge).await?;

        if has_resumed {
            shared.update::<IgnoredAny>(LEGACY_PAUSE_KEY, None, cleared_legacy_pause).await?;
        }
        Ok(())
    }

    /// Applies a new order to pause or resume all instances. An instance that an operator has paused or resumed
    /// individually since then stays that way.
    async fn apply_pause_order(&self) {
        let OperatorOrders { pause, pause_changed, .. } = self.lock().orders().clone();
        if self.lock().bucket.applied_pause_order() >= pause_changed {
            return;
        }

        let control = &self.settings.control;
        let own_pause = control.state().paused.filter(|own| !own.automatic);
        match (pause, own_pause) {
            (Some(pause), None) => drop(control.pause(pause.who, pause.why, pause.since).await),
            (None, Some(own)) if own.since <= pause_changed.seconds().0 => {
                control.resume().await;
                self.lock_mut().change_orders(|orders| orders.note_pause_ended_elsewhere(self.now_ms()));
            }
            _ => {}
        }

        self.lock_mut().note_applied_pause_order(pause_changed);
    }

    /// Applies a value from the bucket to our state, according to its key.
    fn apply_bucket_value(&self, state: &mut TrackerState, key: &str, sequence: u64, value: &[u8]) {
        match key {
            ORDERS => state.change_orders(|orders| orders.merge(decode(value).unwrap_or_default())),
            SCAN_REPORT_KEY => {
                state.fleet_scan.report = decode(value).ok();
                let report = state.fleet_scan.report.as_ref();
                let is_unsupported =
                    report.is_some_and(|report| report.shows_unsupported_release(self.now_ms()));
                self.snapshots().note_renewing_instance(is_unsupported);
            }
            LEGACY_PAUSE_KEY => {
                state.inherit_pause(decode::<LegacyPause>(value).ok().and_then(|old| old.paused));
            }
            _ => {
                let Some(Ok(host)) = key.strip_prefix(RECORD).map(Identity::parse) else { return };
                if value.is_empty() {
                    state.bucket.note_readable(&host);
                    self.record_removed_elsewhere(state, &host, sequence);
                } else if let Ok(record) = decode::<ServerRecord>(value) {
                    state.bucket.note_readable(&host);
                    self.record_written_elsewhere(state, &host, sequence, record);
                } else if why_unreadable::<ServerRecord>(value).is_some() {
                    state.bucket.note_unreadable(host);
                }
            }
        }
    }

    /// Drops our copy of a record that the bucket shows as removed, unless we have an unwritten change of it.
    fn record_removed_elsewhere(&self, state: &mut TrackerState, host: &Identity, sequence: u64) {
        let previous = state.bucket.stored.insert(host.clone(), RecordStamp { sequence, version: 0 });
        let own = state.records.get(host);

        // Distinguish an operator's `forget` from other removals, because only `forget` takes a server out of our
        // queue. An attempt that ends without a change removes its record too, but that server is still waiting. Such a
        // record was `Configuring`. If we have no record, the removal only counts as `forget` if the key is new to us,
        // and we are not removing the record ourselves.
        let may_be_forgotten = match own {
            Some(own) => own.phase() != RecordPhase::Configuring,
            None => previous.is_none() && !state.bucket.removed.contains_key(host),
        };
        let was_stored = own.is_some_and(ServerRecord::is_stored);
        if may_be_forgotten {
            state.note_forgotten(host);
        }

        if was_stored && !state.records.unwritten().contains(host) {
            self.adopt(state, host, None);
        }
    }

    /// Adopts a record from the bucket if it is newer than ours, but keeps the newer state of its `once` steps.
    fn record_written_elsewhere(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        sequence: u64,
        record: ServerRecord,
    ) {
        let version = record.version;
        state.bucket.stored.insert(host.clone(), RecordStamp { sequence, version });

        let has_phase = record.phase.is_some();
        let mut record = self.decrypt_and_migrate(host, record);
        let blank = state.records.get(host).filter(|own| state.bucket.was_missed(host, &record, own));
        if let Some(request) = blank.and_then(|own| own.request) {
            self.adopt(state, host, Some(record));
            return self.apply(state, host, RecordEvent::Requested(request));
        }

        let is_newer = match state.records.get(host) {
            // If two instances have derived different records from the same version, the one in the bucket wins.
            // Records of earlier releases have no phase to compare.
            Some(own) if own.version == version => {
                has_phase && (own.phase != record.phase || steps_version(own) < steps_version(&record))
            }
            Some(own) => own.version < version,
            None => !state.records.is_full() && !state.records.unwritten().contains(host),
        };

        // Our `once` steps may be newer than those of a newer record.
        let missed_steps = state.records.get(host).and_then(|own| carry_over_newer_steps(own, &mut record));
        if is_newer {
            self.adopt(state, host, Some(record));
        } else {
            // If our own change is abandoned, the record falls back to this one.
            state.records.update_record_to_restore(host, record);
        }
        if let Some(steps) = missed_steps {
            self.apply(state, host, RecordEvent::OnceStepsChanged(steps));
        }
    }
}

/// The value of `LEGACY_PAUSE_KEY` that ends the pause of earlier releases. `None` if `stored` has no pause.
fn cleared_legacy_pause(stored: &[u8]) -> Option<Vec<u8>> {
    let Ok(LegacyPause { paused: Some(_), resumes }) = decode::<LegacyPause>(stored) else { return None };

    let stages = json!({"revisions": [], "bad": [], "last_good": 0, "paused": null, "resumes": resumes + 1});
    encode(&stages).ok()
}
