//! What the instances of a cluster share in JetStream. A bucket holds the records and the operators' orders, but no secret. A
//! governor (Choria's semaphore) keeps two instances from taking the last slot.
//!
//! Every instance has a copy of the bucket. After each reconnect it compares the two, and writes back what the bucket has lost.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join_all, try_join_all};
use quartermaster_proto::choria::Identity;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::record::{RecordPhase, ServerRecord};
use super::store::{OLD_STAGES, ORDERS, OldStages, OperatorOrders, RECORD};
use super::{Records, RolloutState};
use crate::link::{
    BucketSpec, CasFault, CasKey, GovernorSpec, GovernorUsage, KvSeen, LinkHandle, watch_rebuilding,
};
use crate::stored::{StoredError, decode, encode};

/// Timeout of one request to the broker.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent requests.
const BATCH: usize = 128;
/// How long changes are collected before they are written.
const GATHER: Duration = Duration::from_millis(100);
/// How often the orders are compared with the bucket, in case the watch is dead without saying so.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A new watch has delivered all values if it stays quiet for this long.
const QUIET: Duration = Duration::from_secs(1);

pub struct SharedStore {
    pub link: LinkHandle,
    pub governor: GovernorSpec,
    pub bucket: BucketSpec,
}

/// What this instance knows about the bucket and the governor.
#[derive(Default)]
pub struct BucketState {
    /// The sequence number and the version of each stored record.
    stored: HashMap<Identity, (u64, i64)>,
    /// For each removal that is not written yet: the versions that it may delete.
    removed: HashMap<Identity, [i64; 2]>,
    /// Servers that another instance has forgotten, until the fleet takes them.
    pub forgotten: HashSet<Identity>,
    /// When the latest watch will have delivered all values; `None` once they were compared with ours.
    compare_at: Option<Instant>,
    /// The bucket was read once, so nothing is done in ignorance of a pause.
    pub is_read: bool,
    /// `pause_changed` of the last order that this instance has followed.
    pub followed_pause: i64,
    /// Slots to free in the governor.
    pub free_slots: Vec<u64>,
    /// Slots in use in the governor.
    pub used: usize,
    /// Since when the governor has had more slots than the records, and its last slot then.
    pub surplus: Option<(Instant, u64)>,
    pub bucket_error: Option<String>,
    pub governor_error: Option<String>,
}

impl BucketState {
    /// Notes that this version of a record was removed here.
    pub fn note_removal(&mut self, host: &Identity, version: i64) {
        let stored = self.stored.get(host).map_or(0, |(_, version)| *version);
        self.removed.insert(host.clone(), [version, stored]);
    }

    /// Whether a stored record counts instead of ours. A cycle that ends without a change removes its record, and meanwhile
    /// another instance may have configured the server.
    fn prevails(&self, host: &Identity, found: &ServerRecord, own: Option<&ServerRecord>) -> bool {
        match own {
            Some(own) => found.version >= own.version,
            None => self.removed.get(host).is_some_and(|known| !known.contains(&found.version)),
        }
    }

    /// Why JetStream can't be used.
    pub fn error(&self) -> Option<&String> {
        self.governor_error.as_ref().or(self.bucket_error.as_ref())
    }
}

impl SharedStore {
    /// Creates what is missing. The error names the command for an administrator.
    pub async fn check(&self) -> Result<(), String> {
        self.usage().await?;
        self.update(ORDERS, None, |_| None).await.map(drop)
    }

    pub(in crate::rollout) async fn usage(&self) -> Result<GovernorUsage, String> {
        self.link.governor_usage(&self.governor, TIMEOUT).await
    }

    /// Takes the slot after number `last`. Returns false if another instance was faster, or the governor is full.
    pub(in crate::rollout) async fn take_slot(&self, host: &Identity, last: u64) -> Result<bool, String> {
        self.link.governor_enter(&self.governor, host.as_str(), last, TIMEOUT).await
    }

    pub(in crate::rollout) async fn free_slots(&self, slots: &[u64]) -> Result<(), String> {
        for slots in slots.chunks(BATCH) {
            try_join_all(slots.iter().map(|slot| self.link.governor_leave(&self.governor, *slot, TIMEOUT)))
                .await?;
        }
        Ok(())
    }

    /// Changes a value with compare-and-set, unless `change` returns `None`, and returns its sequence number. A missing value is
    /// empty, and one of a newer format is an error. `expected` is a sequence number after which it may be written unread.
    async fn update(
        &self,
        key: &str,
        mut expected: Option<u64>,
        mut change: impl FnMut(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<u64, String> {
        let key = CasKey { prefix: String::new(), bucket: self.bucket.name.clone(), key: key.to_owned() };
        let failed = |error: &dyn std::fmt::Display| format!("bucket {}: {error}", key.bucket);
        loop {
            let is_unread = expected.is_some();
            let (sequence, stored) = if let Some(sequence) = expected.take() {
                (sequence, Vec::new())
            } else {
                let mut read = self.link.cas_read(&key, TIMEOUT).await;
                if matches!(read, Err(CasFault::NoBucket { .. })) {
                    self.link.open_bucket(&self.bucket, TIMEOUT).await.map_err(|error| failed(&error))?;
                    read = self.link.cas_read(&key, TIMEOUT).await;
                }
                read.map_err(|error| failed(&error))?.unwrap_or_default()
            };
            if let Err(error @ StoredError::Newer(_)) = decode::<serde::de::IgnoredAny>(&stored) {
                return Err(failed(&format!("key {}: {error}", key.key)));
            }
            let Some(value) = change(&stored) else { return Ok(sequence) };
            match self.link.cas_write(&key, &value, sequence, TIMEOUT).await {
                Err(CasFault::Conflict { .. }) => {}
                Err(CasFault::NoBucket { .. }) if is_unread => {}
                written => return written.map_err(|error| failed(&error)),
            }
        }
    }
}

impl Records {
    /// Writes changed records to the bucket, and follows the changes of other instances.
    pub async fn share_records(&self) {
        let Some(shared) = &self.settings.shared else { return };
        // Not being connected yet is no reason for a warning.
        shared.link.ready(TIMEOUT).await;
        let write = async {
            let mut check_at = Instant::now();
            loop {
                let mut written = Ok(());
                if check_at <= Instant::now() {
                    written = self.write_orders().await.map(|()| self.compare(&mut self.lock()));
                    check_at = Instant::now() + CHECK_EVERY;
                }
                self.follow_pause_order().await;
                if written.is_ok() {
                    written = self.write_records().await;
                }
                if written.is_err() {
                    sleep(CHECK_EVERY).await;
                }
                self.note_error(|bucket| bucket.bucket_error = written.err());
                let _ = timeout(CHECK_EVERY, self.unwritten_changed.notified()).await;
                sleep(GATHER).await;
            }
        };
        let follow = async {
            // The watch needs the bucket.
            while shared.update(ORDERS, None, |_| None).await.is_err() {
                sleep(CHECK_EVERY).await;
            }
            self.lock().bucket.compare_at = Some(Instant::now() + QUIET);
            let mut changes = watch_rebuilding(shared.link.watch_client(), &shared.bucket.name, ">");
            while let Some(seen) = changes.next().await {
                let state = &mut *self.lock();
                match seen {
                    KvSeen::Entry(entry) => {
                        self.changed_elsewhere(state, &entry.key, entry.revision, &entry.value);
                        let wait = if entry.delta == 0 { Duration::ZERO } else { QUIET };
                        state.bucket.compare_at = state.bucket.compare_at.map(|_| Instant::now() + wait);
                    }
                    KvSeen::Rebuilt { .. } => {
                        state.bucket.stored.clear();
                        state.bucket.compare_at = Some(Instant::now() + QUIET);
                    }
                }
            }
        };
        tokio::join!(write, follow, self.purge_removed(shared));
    }

    /// A removed record leaves an empty value, from which other instances learn of it. That is purged after a while.
    async fn purge_removed(&self, shared: &SharedStore) {
        loop {
            let is_removed = |(_, (_, version)): &(&Identity, &(u64, i64))| *version == 0;
            let removed: Vec<_> = self
                .lock()
                .bucket
                .stored
                .iter()
                .filter(is_removed)
                .map(|(host, stored)| (host.clone(), *stored))
                .collect();
            sleep(self.census_interval()).await;
            for (host, stored) in removed {
                let key = format!("{RECORD}{host}");
                if self.is_responsible()
                    && shared.link.purge_key(&shared.bucket.name, &key, stored.0, TIMEOUT).await.is_err()
                {
                    break;
                }
                let known = &mut self.lock().bucket.stored;
                if known.get(&host) == Some(&stored) {
                    known.remove(&host);
                }
            }
        }
    }

    /// Changes why JetStream can't be used, and logs that.
    pub fn note_error(&self, change: impl FnOnce(&mut BucketState)) {
        let bucket = &mut self.lock().bucket;
        let before = bucket.error().cloned();
        change(bucket);
        if bucket.error() != before.as_ref() {
            self.settings.recorder.governor_changed(bucket.error().map(String::as_str));
            self.slots_changed.notify_one();
        }
    }

    /// Once a new watch has delivered the bucket's values, finds the records that it lacks.
    fn compare(&self, state: &mut RolloutState) {
        if state.bucket.compare_at.take_if(|at| *at <= Instant::now()).is_none() {
            return;
        }
        let stored = |host| state.bucket.stored.get(host).map_or(0, |(_, version)| *version);
        let lacking = state.records.all().iter().filter(|(host, record)| stored(*host) < record.version);
        let lacking: Vec<_> = lacking.map(|(host, _)| host.clone()).collect();
        state.records.unwritten.extend(lacking);
        state.bucket.is_read = true;
        self.convert_requests(state);
        self.slots_changed.notify_one();
    }

    /// Waits a moment for the records of other instances after a start. The error completes "this instance is …".
    pub async fn wait_until_read(&self) -> Result<(), String> {
        let read = async {
            while self.is_shared() && !self.lock().bucket.is_read {
                sleep(GATHER).await;
            }
        };
        timeout(3 * QUIET, read).await.map_err(|_| "still reading the shared records: try again".to_owned())
    }

    /// The servers that other instances have forgotten since the last call.
    pub fn take_forgotten(&self) -> HashSet<Identity> {
        std::mem::take(&mut self.lock().bucket.forgotten)
    }

    pub async fn write_records(&self) -> Result<(), String> {
        let hosts: Vec<_> = self.lock().records.unwritten.iter().cloned().collect();
        for hosts in hosts.chunks(BATCH) {
            join_all(hosts.iter().map(|host| self.write_record(host)))
                .await
                .into_iter()
                .collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    /// Writes a server's record to the bucket, unless that has a newer one. In the journal, the next flush writes it.
    pub async fn write_record(&self, host: &Identity) -> Result<(), String> {
        let Some(shared) = &self.settings.shared else { return Ok(()) };
        let (own, known) = {
            let state = self.lock();
            if !state.records.unwritten.contains(host) {
                return Ok(());
            }
            (state.records.get(host).cloned(), state.bucket.stored.get(host).copied().unwrap_or_default())
        };
        let (key, mut newer) = (format!("{RECORD}{host}"), None);
        let version = own.as_ref().map_or(0, |own| own.version);
        let change = |stored: &[u8]| {
            newer = None;
            if let Ok(found) = decode::<ServerRecord>(stored) {
                let state = &mut *self.lock();
                newer = state.bucket.prevails(host, &found, own.as_ref()).then(|| stored.to_vec());
                state.records.follows(host, self.upgraded(found));
            }
            own.as_ref().map_or(Some(Vec::new()), |own| encode(own).ok()).filter(|_| newer.is_none())
        };
        let sequence = shared.update(&key, (known.1 < version).then_some(known.0), change).await?;
        let state = &mut *self.lock();
        state.bucket.stored.insert(host.clone(), (sequence, version));
        if state.records.get(host).map_or(0, |record| record.version) == version {
            state.records.unwritten.remove(host);
            state.bucket.removed.remove(host);
            // It may have come from the journal of a single instance.
            self.delete_from_journal(host);
        }
        if let Some(newer) = newer {
            self.changed_elsewhere(state, &key, sequence, &newer);
        }
        Ok(())
    }

    /// Merges our orders with those in the bucket. After `resume`, also ends the pause of earlier releases.
    pub async fn write_orders(&self) -> Result<(), String> {
        let Some(shared) = &self.settings.shared else { return Ok(()) };
        let mut has_resumed = false;
        let merge = |stored: &[u8]| {
            let (stored, orders) =
                (decode::<OperatorOrders>(stored).unwrap_or_default(), &mut self.lock().orders);
            has_resumed |= orders.resumed > stored.resumed;
            orders.merge(stored.clone());
            encode(orders).ok().filter(|_| *orders != stored)
        };
        shared.update(ORDERS, None, merge).await?;
        let resume = |stored: &[u8]| {
            let resumes = decode::<OldStages>(stored).ok().filter(|old| old.paused.is_some())?.resumes + 1;
            encode(&json!({"revisions": [], "bad": [], "last_good": 0, "paused": null, "resumes": resumes}))
                .ok()
        };
        if has_resumed {
            shared.update(OLD_STAGES, None, resume).await?;
        }
        Ok(())
    }

    /// Follows a new order to pause or resume all instances. An instance that was paused or resumed alone since stays so.
    async fn follow_pause_order(&self) {
        let OperatorOrders { pause, pause_changed, .. } = self.lock().orders.clone();
        if self.lock().bucket.followed_pause >= pause_changed {
            return;
        }
        let (control, own) = (&self.settings.control, self.settings.control.state().paused);
        match (pause, own.filter(|own| !own.automatic)) {
            (Some(pause), None) => drop(control.pause(pause.who, pause.why, pause.since).await),
            (None, Some(own)) if own.since <= pause_changed / 1000 => drop(control.resume().await),
            _ => {}
        }
        self.lock().bucket.followed_pause = pause_changed;
        self.slots_changed.notify_one();
    }

    fn changed_elsewhere(&self, state: &mut RolloutState, key: &str, sequence: u64, value: &[u8]) {
        if key == ORDERS {
            state.orders.merge(decode(value).unwrap_or_default());
            return self.unwritten_changed.notify_one();
        }
        if key == OLD_STAGES {
            state.staging.inherited_pause = decode::<OldStages>(value).ok().and_then(|old| old.paused);
            return self.slots_changed.notify_one();
        }
        let Some(Ok(host)) = key.strip_prefix(RECORD).map(Identity::parse) else { return };
        let Ok(record) = (!value.is_empty()).then(|| decode::<ServerRecord>(value)).transpose() else {
            return;
        };
        if state.bucket.stored.get(&host).is_some_and(|(known, _)| *known > sequence) {
            return;
        }
        let version = record.as_ref().map_or(0, |record| record.version);
        let is_first_sight = state.bucket.stored.insert(host.clone(), (sequence, version)).is_none();
        let own = state.records.get(&host);

        // A cycle that ends without a change removes its record too, but that server still waits.
        let may_be_forgotten = match own {
            Some(own) => own.phase() != RecordPhase::Configuring,
            None => is_first_sight && !state.bucket.removed.contains_key(&host),
        };
        if record.is_none() && may_be_forgotten {
            state.bucket.forgotten.insert(host.clone());
            self.changed.send_replace(());
        }

        let is_newer = match (own, &record) {
            (Some(own), Some(record)) => {
                own.version < version
                    || (own.version == version && record.phase.is_some() && own.phase != record.phase)
            }
            (Some(own), None) => own.version > 0 && !state.records.unwritten.contains(&host),
            (None, Some(_)) => !state.records.is_full() && !state.records.unwritten.contains(&host),
            (None, None) => false,
        };
        if is_newer {
            self.adopt(state, &host, record.map(|record| self.upgraded(record)));
        } else if let Some(record) = record {
            state.records.follows(&host, self.upgraded(record));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_spares_the_record_of_another_instance() {
        let (mut bucket, host) = (BucketState::default(), Identity::parse("web1").unwrap());
        bucket.stored.insert(host.clone(), (1, 10));
        bucket.note_removal(&host, 20);
        let prevails = |version| {
            let mut found = ServerRecord::default();
            found.version = version;
            bucket.prevails(&host, &found, None)
        };
        assert_eq!([10, 15, 20, 25].map(prevails), [false, true, false, true]);
    }
}
