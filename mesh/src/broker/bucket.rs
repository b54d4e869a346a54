//! Follows a bucket or a part of it. Compares what the broker delivers with the known entries, and delays
//! removals if the bucket seems to be lost or restored from a backup.
//!
//! The broker first sends a snapshot of all entries, and then the changes; after an interruption it begins
//! with a new snapshot. A snapshot whose highest revision is lower than one seen before shows such a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quartermaster_mesh_proto::key;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::entries::MARK;
use super::seen::SeenVersions;
use crate::broker::{BrokerConnection, StreamEntry, StreamEvent, StreamFilter, watch};
use crate::format;

/// Capacity of the channel for the stream's events.
const QUEUE: usize = 64;
const REMOVAL_DELAY: Duration = Duration::from_mins(10);

/// A change in a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BucketEvent {
    /// An entry is new or changed.
    Put {
        key: String,
        revision: u64,
        /// The entry, or why it is invalid.
        entry: Result<StreamEntry, &'static str>,
    },
    Deleted(String),
    /// The bucket was restored from a backup, and its entry for this key is older than the last one seen. The
    /// last one stays valid.
    Outdated(String),
    /// All existing entries have been sent. Keys without an entry don't exist.
    Loaded,
    NoBucket,
    /// The bucket seems to be lost or restored from a backup, so removals are delayed.
    Held {
        /// Number of delayed removals.
        keys: usize,
        /// Length of the delay.
        wait: Duration,
        /// Current last revision of the bucket.
        revision: u64,
    },
}

/// Follows the keys of a bucket that match a NATS subject filter.
pub(crate) struct BucketWatcher {
    /// Fills `received` while this waits for changes.
    stream: BoxFuture<'static, ()>,
    received: mpsc::Receiver<StreamEvent>,
    entries: Entries,
    began: Instant,
}

impl BucketWatcher {
    pub(crate) fn new(
        connection: BrokerConnection,
        bucket: &str,
        keys: &str,
        seen_versions: SeenVersions,
    ) -> Self {
        let (sender, received) = mpsc::channel(QUEUE);
        Self {
            stream: watch(connection, StreamFilter::bucket(bucket, keys), sender).boxed(),
            received,
            entries: Entries::new(bucket.to_owned(), seen_versions),
            began: Instant::now(),
        }
    }

    /// Waits for changes and returns them in order. It is cancel safe.
    pub(crate) async fn next(&mut self) -> Vec<BucketEvent> {
        loop {
            let release_at = self.entries.held_until();
            let mut changes = tokio::select! {
                // The stream doesn't end as long as there is a receiver.
                () = &mut self.stream => pending().await,
                Some(event) = self.received.recv() => self.entries.handle(self.began.elapsed(), event),
                () = sleep_until(self.began + release_at.unwrap_or_default()), if release_at.is_some() => {
                    self.entries.release(self.began.elapsed())
                }
            };

            while let Ok(event) = self.received.try_recv() {
                changes.extend(self.entries.handle(self.began.elapsed(), event));
            }
            if !changes.is_empty() {
                return changes;
            }
        }
    }
}

/// The known entries of a bucket.
#[derive(Debug)]
struct Entries {
    bucket: String,
    /// The part of the subjects before the keys.
    prefix: String,
    /// Entries are signed, including deletions, so the receiver must verify each of them.
    is_signed: bool,
    /// The revisions and times that are remembered on disk, across restarts.
    seen_versions: SeenVersions,
    known: BTreeMap<String, EntryFingerprint>,
    /// The highest revision seen, including earlier runs.
    highest: u64,
    snapshot: Option<Snapshot>,
    held: Option<HeldRemovals>,
}

/// Tells whether an entry was seen before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EntryFingerprint {
    revision: u64,
    /// The revision alone is not enough, because a bucket that was created again starts with revision 1.
    body_hash: u64,
}

impl EntryFingerprint {
    fn of(entry: &StreamEntry) -> Self {
        let mut hasher = DefaultHasher::new();
        entry.body.hash(&mut hasher);
        Self { revision: entry.revision, body_hash: hasher.finish() }
    }
}

/// A snapshot that is being received.
#[derive(Debug)]
struct Snapshot {
    /// Number of entries that are still to come.
    left: u64,
    keys: BTreeSet<String>,
    highest: u64,
}

#[derive(Debug)]
struct HeldRemovals {
    /// End of the delay, as time since the start.
    until: Duration,
    keys: BTreeSet<String>,
}

impl Entries {
    fn new(bucket: String, seen_versions: SeenVersions) -> Self {
        Self {
            prefix: key::kv_subject(&bucket, ""),
            is_signed: matches!(bucket.as_str(), key::ASSIGNMENTS | key::REGISTRY),
            highest: seen_versions.highest_revision(&bucket),
            bucket,
            seen_versions,
            known: BTreeMap::new(),
            snapshot: None,
            held: None,
        }
    }

    /// Returns when to call [`Self::release`], as time since the start.
    fn held_until(&self) -> Option<Duration> {
        self.held.as_ref().map(|held| held.until)
    }

    /// Processes an event and returns the changes in order.
    fn handle(&mut self, now: Duration, event: StreamEvent) -> Vec<BucketEvent> {
        let mut changes = Vec::new();
        match event {
            StreamEvent::Begun(left) => {
                self.snapshot = Some(Snapshot { left, keys: BTreeSet::new(), highest: 0 });
            }
            StreamEvent::Entry(entry) => changes.extend(self.entry(entry, false)),
            StreamEvent::Misdirected(entry) => changes.extend(self.entry(entry, true)),
            // Known entries stay valid but may be out of date.
            StreamEvent::Lost => self.snapshot = None,
            StreamEvent::NoBucket => changes.push(BucketEvent::NoBucket),
        }

        if let Some(snapshot) = self.snapshot.take_if(|snapshot| snapshot.left == 0) {
            self.finish_snapshot(now, snapshot, &mut changes);
        }
        changes
    }

    /// Records an entry, and returns the change that it means, if any. A *misdirected* entry is a reply of
    /// the broker that was sent to a subject of the bucket.
    fn entry(&mut self, entry: StreamEntry, is_misdirected: bool) -> Option<BucketEvent> {
        let key = entry.subject.strip_prefix(&self.prefix)?.to_owned();
        let revision = entry.revision;

        // In a signed bucket, old entries and deletions are passed on: the receiver judges them by their
        // signatures.
        let is_outdated = !is_misdirected && !self.is_signed && self.detect_outdated_or_record(&key, &entry);
        let has_newer_format = format::of_entry(&entry.headers).is_some_and(|found| found > format::CURRENT);
        let is_deleted = entry.body.is_none() && !self.is_signed && !has_newer_format;

        if let Some(snapshot) = &mut self.snapshot {
            snapshot.left = snapshot.left.saturating_sub(1);
            snapshot.highest = snapshot.highest.max(revision);
            if is_deleted {
                // In a snapshot, the marker of a deleted key counts as a missing key.
                return None;
            }
            snapshot.keys.insert(key.clone());
        } else if self.held.is_none() {
            // While removals are delayed, later snapshots are compared with the revision before the loss.
            self.set_highest(self.highest.max(revision));
        }

        // After the snapshot, a marker is a deliberate removal, so it is accepted even if the bucket was
        // restored from a backup.
        if let Some(held) = &mut self.held {
            held.keys.remove(&key);
        }

        if is_deleted {
            return self.known.remove(&key).map(|_| BucketEvent::Deleted(key));
        }

        let fingerprint = EntryFingerprint::of(&entry);
        let previous = self.known.insert(key.clone(), fingerprint);
        if previous == Some(fingerprint) {
            return None;
        }
        if is_outdated {
            return Some(BucketEvent::Outdated(key));
        }

        let entry = if is_misdirected {
            Err("the entry is a broker response that was written into the bucket")
        } else if has_newer_format {
            Err("the entry's format needs a newer version of quartermaster-mesh")
        } else {
            Ok(entry)
        };
        Some(BucketEvent::Put { key, revision, entry })
    }

    fn detect_outdated_or_record(&self, key: &str, entry: &StreamEntry) -> bool {
        // Revisions start again after a total loss, so a backup from before it can have higher ones, and only
        // the time shows its age. That test is limited to entries with the header `MARK`, which
        // `quartermaster-mesh serve` maintains: if a broker's clock was wrong, it writes them again.
        let may_be_from_backup = self.snapshot.is_some() && entry.headers.get(MARK).is_some();
        if may_be_from_backup
            && self.seen_versions.last_time(&self.bucket, key).is_some_and(|last| last > entry.time)
        {
            return true;
        }

        self.seen_versions.detect_outdated_or_record(&self.bucket, key, entry.revision, entry.time)
    }

    fn finish_snapshot(&mut self, now: Duration, snapshot: Snapshot, changes: &mut Vec<BucketEvent>) {
        let Snapshot { keys, highest, .. } = snapshot;
        let gone: BTreeSet<String> = self.known.keys().filter(|key| !keys.contains(*key)).cloned().collect();

        let is_restored = highest < self.highest;
        if is_restored {
            // Another snapshot doesn't extend a delay that has begun.
            let until = self.held_until().unwrap_or(now + REMOVAL_DELAY);
            let wait = until.saturating_sub(now);
            changes.push(BucketEvent::Held { keys: gone.len(), wait, revision: highest });
            self.held = Some(HeldRemovals { until, keys: gone });
        } else {
            self.held = None;
            self.set_highest(highest);
            self.remove(gone, changes);
        }
    }

    /// Removes the keys whose delay is over. From now on, the bucket is considered correct.
    fn release(&mut self, now: Duration) -> Vec<BucketEvent> {
        let mut changes = Vec::new();
        if let Some(held) = self.held.take_if(|held| held.until <= now) {
            self.remove(held.keys, &mut changes);
            let highest = self.known.values().map(|known| known.revision).max().unwrap_or_default();
            self.set_highest(highest);
        }
        changes
    }

    fn remove(&mut self, keys: BTreeSet<String>, changes: &mut Vec<BucketEvent>) {
        for key in keys {
            self.known.remove(&key);
            changes.push(BucketEvent::Deleted(key));
        }
        changes.push(BucketEvent::Loaded);
    }

    fn set_highest(&mut self, highest: u64) {
        if self.highest != highest {
            self.highest = highest;
            self.seen_versions.note_highest_revision(&self.bucket, highest);
        }
    }
}

#[cfg(test)]
mod tests;
