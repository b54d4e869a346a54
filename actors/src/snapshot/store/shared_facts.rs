//! Copies the facts of a cluster's servers to the JetStream bucket, so that any instance can run their preflight
//! checks.
//!
//! Facts share the bucket of the records, under the keys `facts.NAME`, because the broker permissions of earlier
//! releases allow no other bucket. The watch on the records therefore delivers facts too, but an instance only keeps
//! their digest in memory. The instance that configured a server has a copy in its journal, from which it writes the
//! bucket, and restores the bucket after data loss.
//!
//! A change only queues the server's name. The loop that `servers/store/bucket.rs` starts then works out in [`SnapshotStore::sync_facts`]
//! what to write or delete, so no provisioning attempt waits for it. Facts are written after their record, and never
//! beyond three quarters of a bucket's size limit, which leaves room for records. If records fill the rest, facts are
//! deleted for them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Bound;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quartermaster_common::text::chain;
use quartermaster_common::text::counted;
use quartermaster_proto::choria::Identity;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::SnapshotStore;
use crate::cluster::mirror::{BucketError, ROUND};
use crate::cluster::stored::decode;
use crate::digest::short_digest;
use crate::journal::StoreError;
use crate::servers::record::ServerRecord;
use crate::servers::replication::RECORD;
use crate::servers::state::TrackerState;
use crate::servers::store::bucket::{SharedStore, TIMEOUT};
use crate::snapshot::{SealedFacts, SealedSnapshot};

/// The key prefix of a server's facts. The server's name follows.
pub(crate) const FACTS: &str = "facts.";
/// Maximum number of servers whose facts are in memory for writing.
const BATCH: usize = 128;
/// How long changes are collected. Until they are written, only this instance has the facts.
const GATHER: Duration = Duration::from_millis(5);
/// A bucket with fewer free bytes may be too full for a record.
const LARGEST_RECORD: u64 = 64 << 10;
/// Maximum number of keys that are remembered. Servers may be able to write any number of them.
const MAX_KEYS: usize = 600_000;

#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("journal: {}", chain(.0))]
    Journal(StoreError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("the bucket is three quarters full, and the rest is reserved for records")]
    NoRoom,
}

/// Identifies the facts that the bucket has for one server: their sequence number and digest.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct FactsStamp {
    sequence: u64,
    /// `None` if the facts were deleted.
    digest: Option<u64>,
}

impl FactsStamp {
    fn of(sequence: u64, value: &[u8]) -> Self {
        Self { sequence, digest: (!value.is_empty()).then(|| short_digest(value)) }
    }
}

#[derive(Default)]
struct SyncState {
    /// What the bucket has for each server, as far as the watch and our own writes have shown.
    stored: HashMap<Identity, FactsStamp>,
    /// The servers whose facts may have to be written or deleted.
    queued: BTreeSet<Identity>,
    /// The servers whose last write has failed, and the latest error.
    failed: BTreeSet<Identity>,
    error: String,
    /// The watch has delivered all values since it was last interrupted.
    is_current: bool,
    /// How many bytes facts may still take if the bucket has a limit, and when that was measured.
    room: Option<u64>,
    measured_at: Option<Instant>,
    /// The instance that renews servers runs an unsupported release, which doesn't find these facts.
    has_unsupported_renewer: bool,
}

/// The state of the copying. To avoid a deadlock, take its lock after that of the records, never before.
#[derive(Default)]
pub(super) struct SharedFacts {
    state: Mutex<SyncState>,
    changed: Notify,
}

impl SharedFacts {
    pub(super) fn enqueue(&self, host: &Identity) {
        self.state.lock().queued.insert(host.clone());
        self.changed.notify_one();
    }

    pub(super) fn has_unsupported_renewer(&self) -> bool {
        self.state.lock().has_unsupported_renewer
    }

    pub(super) fn warning(&self) -> Option<String> {
        let SyncState { failed, error, .. } = &*self.state.lock();
        let name = failed.first()?;
        let servers = counted(failed.len(), "server", "servers");
        Some(format!(
            "the facts of {servers}, such as {name}, cannot be written to JetStream: {error}. Provisioning \
             continues, but other instances cannot check these servers with their facts: raise the limits of the \
             bucket, or allow writes to its keys `facts.>`"
        ))
    }

    fn stamp(&self, host: &Identity) -> FactsStamp {
        self.state.lock().stored.get(host).copied().unwrap_or_default()
    }

    /// Deducts a write from the room that facts may use, or fails if it doesn't fit.
    fn reserve_room(&self, bytes: usize) -> Result<(), SyncError> {
        if let Some(room) = &mut self.state.lock().room {
            let left = room.checked_sub(bytes as u64);
            *room = left.ok_or(SyncError::NoRoom)?;
        }
        Ok(())
    }
}

impl SharedStore {
    pub(super) async fn read_facts(&self, host: &Identity) -> Result<Option<SealedFacts>, BucketError> {
        let (_, value) = self.mirrored().read(&format!("{FACTS}{host}")).await?;
        Ok((!value.is_empty()).then(|| value.into()))
    }
}

impl SnapshotStore<'_> {
    /// Wakes the loop if the server's facts were waiting for its record to reach the bucket.
    pub(crate) fn note_record_written(self, host: &Identity) {
        if self.shared_facts().state.lock().queued.contains(host) {
            self.shared_facts().changed.notify_one();
        }
    }

    pub(crate) fn note_watch_restarted(self) {
        self.shared_facts().state.lock().is_current = false;
    }

    pub(crate) fn note_renewing_instance(self, is_unsupported: bool) {
        self.shared_facts().state.lock().has_unsupported_renewer = is_unsupported;
    }

    /// Changes whenever the bucket gets other facts of this server.
    pub(crate) fn shared_facts_digest(self, host: &Identity) -> Option<u64> {
        self.shared_facts().stamp(host).digest
    }

    /// Whether more facts may be moved out of the records that still contain them. In a cluster,
    /// the watch must be current, and no write may have failed.
    pub(super) fn accepts_more_facts(self) -> bool {
        let facts = self.shared_facts().state.lock();
        !self.store.is_shared() || (facts.is_current && facts.failed.is_empty())
    }

    /// Handles facts from the watch. If they have changed, marks the server's preflight result as stale, and queues
    /// the server if our journal or the bucket may need an update.
    pub(crate) fn facts_delivered(self, state: &mut TrackerState, name: &str, sequence: u64, value: &[u8]) {
        let known = state.records.all().get_key_value(name);
        let has_snapshot = known.is_some_and(|(_, record)| record.snapshot.is_some());
        // Cloning the record's name instead of parsing the key saves an allocation.
        let Some(host) = known.map(|(host, _)| host.clone()).or_else(|| Identity::parse(name).ok()) else {
            return;
        };

        let stamp = FactsStamp::of(sequence, value);
        let (old, is_current) = {
            let facts = &mut *self.shared_facts().state.lock();
            if facts.stored.len() >= MAX_KEYS && !has_snapshot {
                return;
            }
            (facts.stored.insert(host.clone(), stamp).unwrap_or_default(), facts.is_current)
        };
        if old.digest == stamp.digest {
            return;
        }

        state.records.preflight_results.mark_stale(&host);
        // Either no snapshot needs these facts, so they may have to be deleted, or our journal has a copy to compare.
        if is_current && (!has_snapshot || self.journal().has_snapshot(&host)) {
            self.shared_facts().enqueue(&host);
        }
    }

    /// Queues the servers whose facts the bucket may lack, and those whose facts have outlived their snapshot.
    /// `keys` are all that the bucket has.
    pub(crate) fn queue_missing_keys(self, state: &TrackerState, keys: &HashSet<String>) {
        // The cluster may have removed records while this instance was down or disconnected.
        for host in self.journal().snapshot_hosts() {
            if state.records.get(&host).is_none() {
                self.journal().delete_snapshot(&host);
            }
        }

        let own = self.journal().snapshot_hosts();
        let SyncState { stored, queued, is_current, .. } = &mut *self.shared_facts().state.lock();
        stored.retain(|host, _| keys.contains(&format!("{FACTS}{host}")));

        let is_orphan =
            |host: &&Identity| state.records.get(host).is_none_or(|record| record.snapshot.is_none());
        queued.extend(stored.keys().filter(is_orphan).cloned());
        queued.extend(own);
        *is_current = true;
        self.shared_facts().changed.notify_one();
    }

    /// Keeps the facts in the bucket in step with the records. Never ends.
    pub(crate) async fn run(self, shared: &SharedStore) {
        tokio::join!(self.share_facts(shared), self.purge_deleted_facts(shared));
    }

    /// Writes the queued changes, and repeats those that have failed. Never ends.
    async fn share_facts(self, shared: &SharedStore) {
        let mut retry_at = Instant::now();
        let mut last_retried = None;

        loop {
            let _ = timeout(ROUND, self.shared_facts().changed.notified()).await;
            sleep(GATHER).await;
            self.write_facts().await;

            while retry_at <= Instant::now() {
                let batch = self.next_failed(last_retried.take());
                last_retried = batch.last().cloned();
                if batch.is_empty() || !self.sync_batch(shared, &batch).await {
                    retry_at = Instant::now() + ROUND;
                }
            }
        }
    }

    /// Writes all queued changes whose records are written.
    pub(crate) async fn write_facts(self) {
        let Some(shared) = &self.store.settings.shared else { return };

        loop {
            let batch = self.next_queued();
            if batch.is_empty() {
                return;
            }
            self.sync_batch(shared, &batch).await;
            // A batch may need no request at all.
            tokio::task::yield_now().await;
        }
    }

    /// Takes a batch of queued servers whose records are written. Empty while the watch is catching up.
    fn next_queued(self) -> Vec<Identity> {
        let state = self.store.lock();
        let facts = &mut *self.shared_facts().state.lock();
        if !facts.is_current {
            return Vec::new();
        }

        let is_ready = |host: &Identity| !state.records.unwritten().contains(host);
        facts.queued.extract_if(.., is_ready).take(BATCH).collect()
    }

    /// The next batch of failed servers to retry, round-robin, so that one value that is always refused blocks no
    /// others.
    fn next_failed(self, after: Option<Identity>) -> Vec<Identity> {
        let facts = self.shared_facts().state.lock();
        let later = facts.failed.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let batch: Vec<_> = later.take(BATCH).cloned().collect();
        if batch.is_empty() { facts.failed.iter().take(BATCH).cloned().collect() } else { batch }
    }

    /// Syncs the facts of these servers, and remembers the failures. Returns whether all have succeeded.
    async fn sync_batch(self, shared: &SharedStore, hosts: &[Identity]) -> bool {
        self.measure_room(shared).await;
        let results = join_all(hosts.iter().map(|host| self.sync_facts(shared, host))).await;
        let has_succeeded = results.iter().all(Result::is_ok);

        let facts = &mut *self.shared_facts().state.lock();
        for (host, result) in hosts.iter().zip(results) {
            let Err(error) = result else {
                facts.failed.remove(host);
                continue;
            };
            if facts.failed.is_empty() {
                tracing::warn!(component = "rollout", %host, "could not write facts to JetStream, and will try again: {error}");
            }
            facts.failed.insert(host.clone());
            facts.error = error.to_string();
        }
        has_succeeded
    }

    /// Measures how much room the bucket has for facts. Records fill it too, so a bucket with a limit is measured for
    /// every batch. If the broker doesn't answer, the last measurement stays.
    async fn measure_room(self, shared: &SharedStore) {
        let is_unlimited = {
            let facts = self.shared_facts().state.lock();
            facts.room.is_none() && facts.measured_at.is_some_and(|at| at.elapsed() < ROUND)
        };
        if is_unlimited {
            return;
        }

        if let Ok(usage) = shared.link.bucket_usage(&shared.bucket.name, TIMEOUT).await {
            let facts = &mut *self.shared_facts().state.lock();
            facts.room = usage.max_bytes.map(|max| (max / 4 * 3).saturating_sub(usage.bytes));
            facts.measured_at = Some(Instant::now());
        }
    }

    /// Deletes the facts of one server if the bucket is nearly full, after a record could not be written. Returns
    /// whether another write is worth a try.
    ///
    /// The instance that configured the server keeps its copy, and writes it again when there is room.
    pub(crate) async fn evict_facts(self, shared: &SharedStore) -> bool {
        let victim = {
            let facts = self.shared_facts().state.lock();
            let is_unlimited = facts.room.is_none() && facts.measured_at.is_some();
            let mut stored = facts.stored.iter().filter(|(_, stamp)| stamp.digest.is_some());
            if is_unlimited { None } else { stored.next().map(|(host, stamp)| (host.clone(), *stamp)) }
        };
        let Some((host, stamp)) = victim else { return false };

        let usage = shared.link.bucket_usage(&shared.bucket.name, TIMEOUT).await;
        let free = usage.ok().and_then(|usage| Some(usage.max_bytes?.saturating_sub(usage.bytes)));
        if free.is_none_or(|free| free >= LARGEST_RECORD) {
            return false;
        }

        let deleted = self.put_facts(shared, &host, stamp, self.sealed(&host).as_ref(), &[]).await;
        self.shared_facts().enqueue(&host);
        deleted.is_ok()
    }

    /// Makes the bucket and the journal agree with the server's present snapshot.
    async fn sync_facts(self, shared: &SharedStore, host: &Identity) -> Result<(), SyncError> {
        let journal = self.journal();
        let stamp = self.shared_facts().stamp(host);
        let Some(sealed) = self.sealed(host) else {
            return Ok(self.delete_facts(shared, host, stamp).await?);
        };
        let later = self.exchange_facts(shared, host, stamp, &sealed).await?;

        // The lock keeps a provisioning attempt from storing newer facts in between.
        let state = self.store.lock();
        if state.records.get(host).is_none_or(|record| record.snapshot.as_ref() != Some(&sealed)) {
            return Ok(());
        }
        // The journal only keeps facts for the servers whose snapshot it has, which are those that this instance has
        // configured.
        if !journal.has_snapshot(host) {
            // Without a state directory, the journal would keep these facts in memory.
            journal.delete_facts(host);
        } else if let Some(later) = later {
            journal.put_facts(host, later);
        }
        Ok(())
    }

    /// Writes our facts to the bucket if they belong to the snapshot, and deletes superseded ones.
    ///
    /// Returns the bucket's facts if the journal needs them, because another instance has provisioned the server
    /// since.
    async fn exchange_facts(
        self,
        shared: &SharedStore,
        host: &Identity,
        stamp: FactsStamp,
        sealed: &SealedSnapshot,
    ) -> Result<Option<SealedFacts>, SyncError> {
        let journal = self.journal();
        let own = journal.facts(host).map_err(SyncError::Journal)?;
        if own.as_deref().map(short_digest) == stamp.digest {
            return Ok(None);
        }
        let Some(snapshot) = self.open(host, sealed) else { return Ok(None) };

        if let Some(own) = own.filter(|own| snapshot.owns(own)) {
            self.shared_facts().reserve_room(own.len())?;
            self.put_facts(shared, host, stamp, Some(sealed), &own).await?;
        } else if stamp.digest.is_some() && !snapshot.has_separate_facts() && !snapshot.has_facts() {
            // The snapshot has no facts at all, so those in the bucket are from an earlier one.
            self.put_facts(shared, host, stamp, Some(sealed), &[]).await?;
        } else if snapshot.has_separate_facts() && journal.has_snapshot(host) {
            return Ok(shared.read_facts(host).await?.filter(|facts| snapshot.owns(facts)));
        }
        Ok(None)
    }

    /// Deletes the facts of a server without a snapshot. Our watch may be behind, so the record is first read from
    /// the stream's leader.
    async fn delete_facts(
        self,
        shared: &SharedStore,
        host: &Identity,
        stamp: FactsStamp,
    ) -> Result<(), BucketError> {
        if stamp.digest.is_none() {
            return Ok(());
        }

        let (_, record) = shared.mirrored().read(&format!("{RECORD}{host}")).await?;
        if record.is_empty() || decode::<ServerRecord>(&record).is_ok_and(|record| record.snapshot.is_none())
        {
            self.put_facts(shared, host, stamp, None, &[]).await?;
        }
        Ok(())
    }

    /// Replaces the facts that `stamp` identifies with `value`, unless the server's record no longer has this
    /// `snapshot`. An empty value deletes them.
    async fn put_facts(
        self,
        shared: &SharedStore,
        host: &Identity,
        stamp: FactsStamp,
        snapshot: Option<&SealedSnapshot>,
        value: &[u8],
    ) -> Result<(), BucketError> {
        // `update` first assumes the sequence number of `stamp`, and passes an empty value without reading the key.
        // After a conflict, it calls `change` again with the real value.
        let mut is_first_try = true;
        let mut is_stored = false;
        let change = |stored: &[u8]| {
            let has_read = !std::mem::take(&mut is_first_try);
            let is_there = has_read && stored == value;
            // A deletion is not repeated after a conflict, because the facts that have arrived in the meantime may
            // belong to a record that we have yet to see.
            let is_wanted = self.sealed(host).as_ref() == snapshot && !(has_read && value.is_empty());
            is_stored = is_there || is_wanted;
            Ok::<_, BucketError>((is_wanted && !is_there).then(|| value.to_vec()))
        };

        let sequence =
            shared.mirrored().update(&format!("{FACTS}{host}"), Some(stamp.sequence), change).await?;

        // The watch may have delivered this write already, and later ones too.
        let facts = &mut *self.shared_facts().state.lock();
        if is_stored && facts.stored.get(host).copied().unwrap_or_default() == stamp {
            facts.stored.insert(host.clone(), FactsStamp::of(sequence, value));
        }
        Ok(())
    }

    /// Purges the empty values that deleted facts leave, like those of records. Never ends.
    async fn purge_deleted_facts(self, shared: &SharedStore) {
        loop {
            let deleted: Vec<_> = {
                let stored = &self.shared_facts().state.lock().stored;
                let deleted = stored.iter().filter(|(_, stamp)| stamp.digest.is_none());
                deleted.map(|(host, stamp)| (host.clone(), *stamp)).collect()
            };
            sleep(self.store.scan_interval()).await;

            for (host, stamp) in deleted {
                let key = format!("{FACTS}{host}");
                // The instance that renews servers purges for all.
                if self.store.is_responsible() && shared.mirrored().purge(&key, stamp.sequence).await.is_err()
                {
                    break;
                }

                let stored = &mut self.shared_facts().state.lock().stored;
                if stored.get(&host) == Some(&stamp) {
                    stored.remove(&host);
                }
            }
        }
    }
}
