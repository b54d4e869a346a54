//! Where bindings and invitations are kept: in the journal of every instance, and for several instances also in their bucket.
//!
//! Running servers may be able to write to the bucket. So a value there only counts if it is authenticated and has a higher version
//! than our copy. In place of any other, and of one that has disappeared, our copy is written back.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU32;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use aws_lc_rs::{hmac, pbkdf2};
use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_runtime::clock::Clock;
use secrecy::{ExposeSecret as _, SecretString};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::entry::{AdmissionValue, FORMAT, NameEntry};
use super::verdict::NameBinding;
use crate::journal::JournalHandle;
use crate::link::{BucketSpec, CasFault, CasKey, KvSeen, LinkHandle, watch_rebuilding};
use crate::metrics::Recorder;
use crate::stored::{StoredError, decode_up_to, encode_as};

/// Keys in the journal and in the bucket. A name in lower case, a digest or an encoded fingerprint follows.
pub(super) const NAME: &str = "admission.name.";
pub(super) const INVITATION: &str = "admission.invitation.";
pub(super) const HOST_KEY: &str = "admission.key.";
const ALL: &str = "admission.";
/// Timeout of one request to the broker.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent requests.
const BATCH: usize = 128;
/// How often a change is tried while others write the same key.
const MAX_TRIES: usize = 50;
/// A new watch has delivered all values if it stays quiet for this long.
const QUIET: Duration = Duration::from_secs(1);
/// No watch reports a purge, so the whole bucket is read again: after this time, and for each entry a little later.
const REREAD_EVERY: Duration = Duration::from_secs(10);
const REREAD_PER_ENTRY: Duration = Duration::from_millis(10);
/// The secret may be a password, and every server may read values that were authenticated with it.
const STRETCHING: NonZeroU32 = NonZeroU32::MIN.saturating_add(99_999);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AdmissionEntry {
    /// Of two entries, the one with the higher version counts. 0: ours could not be read.
    version: i64,
    #[serde(flatten)]
    value: AdmissionValue,
}

/// A value in the bucket.
#[derive(Serialize, Deserialize)]
struct SignedEntry {
    entry: Box<RawValue>,
    /// HMAC-SHA256 of the key, a line break and the entry, in hexadecimal digits.
    mac: String,
}

/// The bucket that several instances share.
pub struct AdmissionBucket {
    link: LinkHandle,
    spec: BucketSpec,
    key: hmac::Key,
}

impl AdmissionBucket {
    pub fn new(link: LinkHandle, spec: BucketSpec, secret: &SecretString) -> Self {
        let (mut key, secret) = (Zeroizing::new([0; 32]), secret.expose_secret().as_bytes());
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA256,
            STRETCHING,
            b"quartermaster admission",
            secret,
            key.as_mut(),
        );
        Self { link, spec, key: hmac::Key::new(hmac::HMAC_SHA256, key.as_ref()) }
    }

    fn sign(&self, key: &str, entry: &AdmissionEntry) -> Result<Vec<u8>, serde_json::Error> {
        let entry = as_json(entry)?;
        let mac = hex::encode(hmac::sign(&self.key, format!("{key}\n{entry}").as_bytes()));
        serde_json::to_vec(&SignedEntry { entry, mac })
    }

    /// Returns `None` unless an instance has written this value under this key.
    fn verify(&self, key: &str, value: &[u8]) -> Option<Result<AdmissionEntry, StoredError>> {
        let SignedEntry { entry, mac } = serde_json::from_slice(value).ok()?;
        hmac::verify(&self.key, format!("{key}\n{entry}").as_bytes(), &hex::decode(mac).ok()?).ok()?;
        Some(decode_up_to(entry.get().as_bytes(), FORMAT))
    }

    fn place(&self, key: &str) -> CasKey {
        CasKey { prefix: String::new(), bucket: self.spec.name.clone(), key: key.to_owned() }
    }

    fn failed(&self, error: &dyn std::fmt::Display) -> BucketError {
        BucketError(format!("bucket {}: {error}", self.spec.name))
    }

    /// The sequence number and the value of a key. Creates the bucket if it is missing.
    async fn read(&self, key: &str) -> Result<(u64, Vec<u8>), BucketError> {
        let mut read = self.link.cas_read(&self.place(key), TIMEOUT).await;
        if matches!(read, Err(CasFault::NoBucket { .. })) {
            self.link.open_bucket(&self.spec, TIMEOUT).await.map_err(|error| self.failed(&error))?;
            read = self.link.cas_read(&self.place(key), TIMEOUT).await;
        }
        Ok(read.map_err(|error| self.failed(&error))?.unwrap_or_default())
    }
}

fn as_json(entry: &AdmissionEntry) -> Result<Box<RawValue>, serde_json::Error> {
    serde_json::from_slice(&encode_as(entry, entry.value.format())?)
}

/// A name may be bound and a host key revoked, so neither must become free.
fn in_place_of_unreadable(key: &str) -> Option<AdmissionValue> {
    if key.starts_with(NAME) {
        let binding = NameBinding { key: Some(super::MachineKey::unknown()), ..NameBinding::default() };
        return Some(AdmissionValue::Name(NameEntry { binding, ..NameEntry::default() }));
    }
    key.starts_with(HOST_KEY).then_some(AdmissionValue::UnreadableKey)
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BucketError(pub String);

#[derive(Default)]
struct StoreState {
    entries: HashMap<String, AdmissionEntry>,
    /// The keys whose value in the bucket may be older than ours.
    unwritten: BTreeSet<String>,
    /// The keys of the names whose machine or labels have changed since they were last taken.
    rebound: BTreeSet<String>,
}

pub(super) struct AdmissionStore {
    state: Mutex<StoreState>,
    unwritten_changed: Notify,
    pub bucket: Option<AdmissionBucket>,
    pub journal: JournalHandle,
    pub recorder: Recorder,
    clock: Clock,
}

impl AdmissionStore {
    /// Continues with the entries in the journal.
    pub fn new(
        bucket: Option<AdmissionBucket>,
        journal: JournalHandle,
        recorder: Recorder,
        clock: Clock,
    ) -> Self {
        let mut state = StoreState::default();
        for (key, text) in journal.texts(ALL) {
            match decode_up_to::<AdmissionEntry>(text.as_bytes(), FORMAT) {
                Ok(entry) => drop(state.entries.insert(key, entry)),
                Err(error) => {
                    recorder.admission_unreadable(&key, &error.to_string());
                    if let Some(value) = in_place_of_unreadable(&key) {
                        state.entries.insert(key, AdmissionEntry { version: 0, value });
                    }
                }
            }
        }
        Self { state: Mutex::new(state), unwritten_changed: Notify::new(), bucket, journal, recorder, clock }
    }

    fn lock(&self) -> MutexGuard<'_, StoreState> {
        // No change leaves the state half done.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unix seconds.
    pub fn now(&self) -> i64 {
        (self.clock)().seconds()
    }

    pub fn now_ms(&self) -> i64 {
        (self.clock)().nanos() / 1_000_000
    }

    pub fn len(&self) -> usize {
        self.lock().entries.len()
    }

    pub fn get(&self, key: &str) -> Option<AdmissionValue> {
        self.lock().entries.get(key).map(|entry| entry.value.clone())
    }

    pub fn for_each(&self, mut each: impl FnMut(&str, &AdmissionValue)) {
        self.lock().entries.iter().for_each(|(key, entry)| each(key, &entry.value));
    }

    fn is_outdated(&self, value: &AdmissionValue) -> bool {
        value.is_outdated(self.now())
    }

    /// Takes over an entry, unless ours is newer.
    fn keep(&self, state: &mut StoreState, key: &str, entry: AdmissionEntry) {
        let is_news = state.entries.get(key).is_none_or(|own| own.version <= entry.version && *own != entry);
        let is_of_use = !self.is_outdated(&entry.value) || state.entries.contains_key(key);
        if is_news
            && is_of_use
            && let Ok(json) = as_json(&entry)
        {
            self.journal.put(key.to_owned(), &json);
            let new = NameEntry::of(Some(&entry.value)).binding;
            let old = state.entries.insert(key.to_owned(), entry);

            let old = NameEntry::of(old.as_ref().map(|old| &old.value)).binding;
            if old.key != new.key || old.labels != new.labels {
                state.rebound.insert(key.to_owned());
            }
        }
    }

    pub fn take_rebound(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.lock().rebound)
    }

    /// Handles a value of the bucket, and returns its version; 0 if it doesn't count.
    fn found(&self, bucket: &AdmissionBucket, key: &str, value: &[u8]) -> Result<i64, BucketError> {
        let Some(entry) = bucket.verify(key, value) else { return Ok(0) };
        let entry = entry.map_err(|error| bucket.failed(&format_args!("key {key}: {error}")))?;
        let version = entry.version;
        self.keep(&mut self.lock(), key, entry);
        Ok(version)
    }

    /// Learns what other instances have just written to a key.
    pub async fn refresh(&self, key: &str) -> Result<(), BucketError> {
        let Some(bucket) = &self.bucket else { return Ok(()) };
        self.found(bucket, key, &bucket.read(key).await?.1).map(drop)
    }

    /// Changes the latest value of a key in one step, unless `edit` returns `None`. Returns whether it has changed.
    pub async fn change<E: From<BucketError>>(
        &self,
        key: &str,
        mut edit: impl FnMut(Option<&AdmissionValue>) -> Result<Option<AdmissionValue>, E>,
    ) -> Result<bool, E> {
        let mut next = |state: &StoreState| {
            let own = state.entries.get(key);
            let version = own.map_or(0, |own| own.version.saturating_add(1)).max(self.now_ms());
            let value =
                edit(own.map(|own| &own.value))?.filter(|new| own.is_none_or(|own| own.value != *new));
            Ok::<_, E>(value.map(|value| AdmissionEntry { version, value }))
        };
        let Some(bucket) = &self.bucket else {
            let state = &mut *self.lock();
            return Ok(next(state)?.map(|entry| self.keep(state, key, entry)).is_some());
        };
        for _ in 0..MAX_TRIES {
            let (sequence, value) = bucket.read(key).await?;
            let stored = self.found(bucket, key, &value)?;
            let (new, lacking) = {
                let state = self.lock();
                (next(&state)?, state.entries.get(key).filter(|own| own.version > stored).cloned())
            };
            let is_changed = new.is_some();
            let Some(entry) = new.or(lacking) else { return Ok(false) };
            let signed = bucket.sign(key, &entry).map_err(|error| bucket.failed(&error))?;
            match bucket.link.cas_write(&bucket.place(key), &signed, sequence, TIMEOUT).await {
                Err(CasFault::Conflict { .. }) => {}
                Err(error) => return Err(bucket.failed(&error).into()),
                Ok(_) => {
                    if !is_changed && stored == 0 {
                        self.recorder.admission_restored(key, !value.is_empty());
                    }
                    self.keep(&mut self.lock(), key, entry);
                    return Ok(is_changed);
                }
            }
        }
        Err(bucket.failed(&format_args!("key {key} keeps being changed by somebody else")).into())
    }

    /// Changes a value here, and in the bucket soon. Any [`Self::change`] of another instance in the meantime wins.
    pub fn tidy(&self, key: &str, edit: impl FnOnce(&AdmissionValue) -> Option<AdmissionValue>) {
        let state = &mut *self.lock();
        let edited = |own: &AdmissionEntry| {
            Some(AdmissionEntry { version: own.version + 1, value: edit(&own.value)? })
        };
        if let Some(entry) = state.entries.get(key).and_then(edited) {
            self.keep(state, key, entry);
            self.write_soon(state, key);
        }
    }

    fn write_soon(&self, state: &mut StoreState, key: &str) {
        if self.bucket.is_some() {
            state.unwritten.insert(key.to_owned());
            self.unwritten_changed.notify_one();
        }
    }

    /// Keeps the bucket and our copies equal, and drops outdated entries. Never ends.
    pub async fn run(&self) {
        let read = async {
            loop {
                self.drop_outdated().await;
                let period = REREAD_EVERY + REREAD_PER_ENTRY * u32::try_from(self.len()).unwrap_or(u32::MAX);
                let follow = match &self.bucket {
                    Some(bucket) => self.follow(bucket).left_future(),
                    None => std::future::pending().right_future(),
                };
                let _ = timeout(period, follow).await;
            }
        };
        tokio::join!(read, self.write_back());
    }

    /// Reads all values, finds those that the bucket lacks, and then follows its changes.
    async fn follow(&self, bucket: &AdmissionBucket) {
        let mut changes = watch_rebuilding(bucket.link.watch_client(), &bucket.spec.name, format!("{ALL}>"));
        let all_keys = || Some(self.lock().entries.keys().cloned().collect::<BTreeSet<_>>());
        let mut unseen = all_keys();
        loop {
            let is_complete = match timeout(QUIET, changes.next()).await {
                Ok(Some(KvSeen::Entry(entry))) => {
                    let stored = self.found(bucket, &entry.key, &entry.value).unwrap_or(i64::MAX);
                    let state = &mut *self.lock();
                    if state.entries.get(&entry.key).is_some_and(|own| own.version > stored) {
                        self.write_soon(state, &entry.key);
                    }
                    if let Some(unseen) = &mut unseen {
                        unseen.remove(&entry.key);
                    }
                    entry.delta == 0
                }
                Ok(Some(KvSeen::Rebuilt { .. })) => {
                    unseen = all_keys();
                    false
                }
                Ok(None) => return,
                Err(_) => bucket.link.is_connected(),
            };
            for key in unseen.take_if(|_| is_complete).unwrap_or_default() {
                self.write_soon(&mut self.lock(), &key);
            }
        }
    }

    async fn write_back(&self) {
        loop {
            let keys: Vec<_> = {
                let unwritten = &mut self.lock().unwritten;
                std::iter::from_fn(|| unwritten.pop_first()).take(BATCH).collect()
            };
            if keys.is_empty() {
                self.unwritten_changed.notified().await;
                // Two instances with different secrets overwrite each other's values.
                sleep(QUIET / 4).await;
            }
            let results =
                join_all(keys.iter().map(|key| self.change::<BucketError>(key, |_| Ok(None)))).await;
            let failed: Vec<_> =
                keys.into_iter().zip(results).filter(|(_, result)| result.is_err()).collect();
            // The records are in the same bucket, and report what is wrong with it.
            if !failed.is_empty() {
                self.lock().unwritten.extend(failed.into_iter().map(|(key, _)| key));
                sleep(QUIET).await;
            }
        }
    }

    async fn drop_outdated(&self) {
        let outdated: Vec<_> =
            self.lock().entries.extract_if(|_, entry| self.is_outdated(&entry.value)).collect();
        for (key, _) in &outdated {
            self.journal.delete(key);
        }
        let Some(bucket) = &self.bucket else { return };
        for (key, _) in outdated {
            let Ok((sequence, value)) = bucket.read(&key).await else { return };
            let is_used_again = self.found(bucket, &key, &value).is_err() || self.get(&key).is_some();
            if is_used_again {
                continue;
            }

            // A value that stays is ignored because of its date.
            drop(bucket.link.purge_key(&bucket.spec.name, &key, sequence, TIMEOUT).await);
        }
    }
}
