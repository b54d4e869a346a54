//! Tracks how this instance's records compare with the JetStream key-value bucket in which a cluster shares them.
//!
//! `store/bucket.rs` does the I/O: it watches the bucket and writes our changes. This module keeps the books: which
//! version is stored, what is still to be written, and whether JetStream is usable. A watch can lag behind, so a
//! value that may be stale is marked for a read from the stream's leader before it counts. A value that can't be
//! decoded is only overwritten after an operator's `forget`.

use std::collections::{BTreeSet, HashMap, HashSet};

use quartermaster_proto::choria::Identity;

use super::record::ServerRecord;
use crate::servers::state::{TrackerState, Waiter};
use crate::servers::time::UnixMillis;

/// The prefix of a record's key in the journal and in the bucket. The server's name follows.
pub(crate) const RECORD: &str = "credential.";
/// How many unreadable records are remembered. Servers may be able to write any number of them.
const MAX_UNREADABLE: usize = 100_000;

/// Identifies the value that the bucket has for one server.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RecordStamp {
    /// The bucket's sequence number of the write. Unlike `version`, it also orders removals.
    pub sequence: u64,
    /// The version of the record, or 0 if it was removed.
    pub version: i64,
}

/// What this instance knows about the bucket.
#[derive(Default)]
pub(crate) struct BucketState {
    /// The latest value that the bucket is known to have for each server.
    pub stored: HashMap<Identity, RecordStamp>,
    /// For each removal that is not written yet: the versions that it may delete, which are ours and the one
    /// that the bucket had then. Any other is a new record of another instance.
    pub removed: HashMap<Identity, [i64; 2]>,
    /// The servers whose value was written by another release, and can't be decoded. Such a value is not overwritten.
    pub unreadable: BTreeSet<Identity>,
    /// The servers in `unreadable` that an operator has forgotten, so that their value is overwritten after all.
    pub discarded: HashSet<Identity>,
    /// The highest sequence number that this instance has seen.
    pub highest_sequence: u64,
    /// Servers whose value has to be read again because the watch may lag, with the sequence number that the watch
    /// has delivered, or 0.
    to_reread: HashMap<Identity, u64>,
    /// Servers that another instance has removed for good, until our list of servers in provisioning mode drops them
    /// too.
    forgotten: HashSet<Identity>,
    /// The whole bucket has been read once, so this instance knows about any pause.
    is_read: bool,
    /// The time (`pause_changed`) of the last order to pause or resume all instances that this one has carried out.
    applied_pause_order: UnixMillis,
    bucket_error: Option<String>,
    /// Why the governor, from which all instances take the canary rollout's slots, can't be used.
    governor_error: Option<String>,
}

impl BucketState {
    /// The version of a server's record in the bucket, or 0 if it has none.
    pub(crate) fn stored_version(&self, host: &Identity) -> i64 {
        self.stored.get(host).map_or(0, |stamp| stamp.version)
    }

    /// The servers that have an empty value in the bucket, which is how a removal is written.
    pub(crate) fn empty_values(&self) -> Vec<(Identity, RecordStamp)> {
        let empty = self.stored.iter().filter(|(_, stamp)| stamp.version == 0);
        empty.map(|(host, stamp)| (host.clone(), *stamp)).collect()
    }

    pub(crate) fn has_removals(&self) -> bool {
        !self.removed.is_empty() || !self.discarded.is_empty()
    }

    pub(crate) fn note_unreadable(&mut self, host: Identity) {
        if self.unreadable.len() < MAX_UNREADABLE {
            self.unreadable.insert(host);
        }
    }

    pub(crate) fn note_readable(&mut self, host: &Identity) {
        self.unreadable.remove(host);
        self.discarded.remove(host);
    }

    /// Notes that this version of a record was removed here.
    pub(crate) fn note_removal(&mut self, host: &Identity, version: i64) {
        let stored = self.stored_version(host);
        self.removed.insert(host.clone(), [version, stored]);
    }

    /// Whether the record `found` in the bucket stays, instead of being overwritten with our `own`. `own` is `None` if
    /// we are about to write a removal.
    ///
    /// For example, our attempt ends without a change and removes its record, while another instance configures the
    /// server. Our removal must not delete that instance's record, so it only wins against the versions in `removed`.
    pub(crate) fn stored_record_wins(
        &self,
        host: &Identity,
        found: &ServerRecord,
        own: Option<&ServerRecord>,
    ) -> bool {
        match own {
            Some(own) => found.version >= own.version || self.was_missed(host, found, own),
            None => self.removed.get(host).is_some_and(|known| !known.contains(&found.version)),
        }
    }

    /// Whether an operator's request has started `own` from a blank record, because the watch had not delivered `found`
    /// yet. `own` then has the higher version, but must not replace what the cluster knows of the server.
    pub(crate) fn was_missed(&self, host: &Identity, found: &ServerRecord, own: &ServerRecord) -> bool {
        let is_blank =
            |record: &ServerRecord| record.credential.issued.is_unset() && record.provisioning.is_none();
        own.request.is_some()
            && is_blank(own)
            && !is_blank(found)
            && found.version < own.version
            && !self.removed.contains_key(host)
    }

    /// Whether this value of a record, or a later one, was already taken into account.
    pub(crate) fn knows(&self, key: &str, sequence: u64) -> bool {
        let stored = key.strip_prefix(RECORD).and_then(|host| self.stored.get(host));
        stored.is_some_and(|stamp| stamp.sequence >= sequence)
    }

    pub(crate) const fn is_read(&self) -> bool {
        self.is_read
    }

    pub(crate) const fn applied_pause_order(&self) -> UnixMillis {
        self.applied_pause_order
    }

    pub(crate) const fn has_governor_error(&self) -> bool {
        self.governor_error.is_some()
    }

    pub(crate) const fn to_reread(&self) -> &HashMap<Identity, u64> {
        &self.to_reread
    }

    /// Notes that a possibly stale value was read again. If the watch has delivered another meanwhile, that needs a
    /// read of its own.
    pub(crate) fn note_reread(&mut self, host: &Identity, delivered: u64) {
        if self.to_reread.get(host) == Some(&delivered) {
            self.to_reread.remove(host);
        }
    }

    pub(crate) fn take_forgotten(&mut self) -> HashSet<Identity> {
        std::mem::take(&mut self.forgotten)
    }

    /// Why JetStream can't be used.
    pub(crate) fn error(&self) -> Option<&String> {
        self.governor_error.as_ref().or(self.bucket_error.as_ref())
    }
}

/// The two JetStream resources that can fail independently.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SharedPart {
    Bucket,
    Governor,
}

impl TrackerState {
    /// Queues a server's record, or its removal, for writing to the bucket.
    pub(crate) fn mark_unwritten(&mut self, host: &Identity) {
        self.records.unwritten.insert(host.clone());
        self.wake(&[Waiter::Sharing]);
    }

    pub(crate) fn mark_written(&mut self, host: &Identity) {
        self.records.unwritten.remove(host);
        self.bucket.removed.remove(host);
    }

    /// Notes a write that the broker has acknowledged.
    ///
    /// The watch may have delivered a later value of another instance before the acknowledgment. If our write was a
    /// removal, so that we have no record, that value was ignored because the removal was still unwritten. It therefore
    /// has to be read again.
    pub(crate) fn note_own_write(&mut self, host: &Identity, written: RecordStamp) {
        let delivered = self.bucket.stored.insert(host.clone(), written);
        let later = delivered.filter(|delivered| delivered.sequence > written.sequence);
        if let Some(later) = later.filter(|_| self.records.get(host).is_none()) {
            self.mark_for_reread(host.clone(), later.sequence);
        }
    }

    /// Schedules a read of the server's record from the stream's leader, because the watch may lag.
    pub(crate) fn mark_for_reread(&mut self, host: Identity, delivered: u64) {
        self.bucket.to_reread.insert(host, delivered);
        self.wake(&[Waiter::Sharing]);
    }

    /// Notes that the watch has delivered all values. Records that the bucket seems to lack are read again, because a
    /// lagging broker could hide that they were removed.
    pub(crate) fn note_bucket_read(&mut self) {
        for (host, record) in self.records.all() {
            if self.bucket.stored_version(host) < record.version {
                self.bucket.to_reread.entry(host.clone()).or_default();
            }
        }

        self.bucket.is_read = true;
        self.wake(&[Waiter::Sharing, Waiter::Canary]);
    }

    /// Notes that another instance has removed this server for good.
    pub(crate) fn note_forgotten(&mut self, host: &Identity) {
        self.bucket.forgotten.insert(host.clone());
        self.wake(&[Waiter::Readers]);
    }

    pub(crate) fn note_applied_pause_order(&mut self, pause_changed: UnixMillis) {
        self.bucket.applied_pause_order = pause_changed;
        self.wake(&[Waiter::Canary]);
    }

    /// Sets or clears the error of one resource. Returns whether [`BucketState::error`] has changed.
    pub(crate) fn note_error(&mut self, part: SharedPart, error: Option<String>) -> bool {
        let before = self.bucket.error().cloned();
        match part {
            SharedPart::Bucket => self.bucket.bucket_error = error,
            SharedPart::Governor => self.bucket.governor_error = error,
        }

        let has_changed = self.bucket.error() != before.as_ref();
        if has_changed {
            self.wake(&[Waiter::Canary]);
        }
        has_changed
    }

    /// The server whose record this value from the watch would add or remove. `None` if it would only update a record,
    /// or if we have an unwritten change of that server.
    ///
    /// A broker that replays the bucket's history can deliver the record of a forgotten server. Versions can't show
    /// that such a value is outdated, because a removed record has none, so the caller has it read again.
    pub(crate) fn host_added_or_removed_by(&self, key: &str, value: &[u8]) -> Option<Identity> {
        let host = Identity::parse(key.strip_prefix(RECORD)?).ok()?;
        if self.records.unwritten.contains(&host) {
            return None;
        }

        let has_record = self.records.get(&host).is_some_and(ServerRecord::is_stored);
        let is_record = !value.is_empty();
        (has_record != is_record).then_some(host)
    }

    /// Whether this instance has read all shared records, and has carried out the latest order to pause or resume. In a
    /// cluster, it grants no slots and renews no servers until then.
    pub(crate) fn has_current_shared_state(&self) -> bool {
        self.bucket.is_read
            && self.bucket.unreadable.is_empty()
            && self.bucket.bucket_error.is_none()
            && self.bucket.applied_pause_order >= self.orders().pause_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_spares_the_record_of_another_instance() {
        let (mut bucket, host) = (BucketState::default(), Identity::parse("web1").unwrap());
        bucket.stored.insert(host.clone(), RecordStamp { sequence: 1, version: 10 });
        bucket.note_removal(&host, 20);
        let stored_record_wins = |version| {
            let mut found = ServerRecord::default();
            found.version = version;
            bucket.stored_record_wins(&host, &found, None)
        };
        assert_eq!([10, 15, 20, 25].map(stored_record_wins), [false, true, false, true]);
    }
}
