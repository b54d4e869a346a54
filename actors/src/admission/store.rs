//! The replicated key-value store behind `Admissions`: name bindings, invitations, and the host keys of removed
//! machines. Each instance keeps all entries in memory and in its journal. The instances of a cluster also share them
//! in a NATS bucket.
//!
//! Running servers may be able to write to that bucket. A value there therefore only counts if its HMAC is valid
//! and its version is not lower than ours. Our copy is written back over any other value, and in place of a missing
//! one. NATS watches don't report a purge, so the whole bucket is also compared periodically.
//!
//! In a cluster, `change` writes to the bucket before it changes our copy, so an edit whose write fails has no
//! effect.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::num::NonZeroU32;
use std::time::Duration;

use aws_lc_rs::{hmac, pbkdf2};
use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::clock::Clock;
use secrecy::{ExposeSecret as _, SecretString};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::decision::NameBinding;
use super::entry::{AdmissionValue, FORMAT, NameEntry};
use crate::broker::{BucketSpec, LinkHandle};
use crate::cluster::mirror::{BucketCopy, BucketError, MirroredBucket, in_batches, write_back};
use crate::cluster::stored::{StoredError, decode_up_to, encode_as};
use crate::journal::JournalHandle;
use crate::metrics::Recorder;

/// Prefixes of the keys in the journal and in the bucket. A name in lower case, a digest or an encoded
/// fingerprint follows.
pub(super) const NAME: &str = "admission.name.";
pub(super) const INVITATION: &str = "admission.invitation.";
pub(super) const HOST_KEY: &str = "admission.key.";
/// The prefix that all three have in common.
const ALL: &str = "admission.";
/// Timeout of one request to the broker.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long changes are collected before they are written. The delay also slows down two instances with different
/// secrets, which keep overwriting each other's values.
const WRITE_DELAY: Duration = Duration::from_millis(250);
/// Watches don't report a purge, so the whole bucket is read periodically. The period is this time, plus
/// `REREAD_PER_ENTRY` for each entry.
const REREAD_EVERY: Duration = Duration::from_secs(10);
const REREAD_PER_ENTRY: Duration = Duration::from_millis(10);
/// 100,000 iterations make guessing slow. The secret may be a password, and every server may read values that
/// were authenticated with it.
const PBKDF2_ITERATIONS: NonZeroU32 = NonZeroU32::MIN.saturating_add(99_999);
/// The version of a value that is missing, forged or unreadable. Every real version is higher.
const NO_VERSION: i64 = 0;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AdmissionEntry {
    /// Of two entries, the one with the higher version wins. [`NO_VERSION`] if the entry in our journal was
    /// unreadable.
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
        let mut key = Zeroizing::new([0; 32]);
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA256,
            PBKDF2_ITERATIONS,
            b"quartermaster admission",
            secret.expose_secret().as_bytes(),
            key.as_mut(),
        );

        Self { link, spec, key: hmac::Key::new(hmac::HMAC_SHA256, key.as_ref()) }
    }

    fn sign(&self, key: &str, entry: &AdmissionEntry) -> Result<Vec<u8>, serde_json::Error> {
        let entry = as_json(entry)?;
        let mac = hex::encode(hmac::sign(&self.key, format!("{key}\n{entry}").as_bytes()));
        serde_json::to_vec(&SignedEntry { entry, mac })
    }

    /// Returns `None` unless the HMAC shows that an instance wrote this value under this key.
    fn verify(&self, key: &str, value: &[u8]) -> Option<Result<AdmissionEntry, StoredError>> {
        let SignedEntry { entry, mac } = serde_json::from_slice(value).ok()?;
        let mac = hex::decode(mac).ok()?;
        hmac::verify(&self.key, format!("{key}\n{entry}").as_bytes(), &mac).ok()?;

        Some(decode_up_to(entry.get().as_bytes(), FORMAT))
    }

    pub(super) const fn mirrored(&self) -> MirroredBucket<'_> {
        MirroredBucket { link: &self.link, spec: &self.spec, request_timeout: TIMEOUT }
    }
}

fn as_json(entry: &AdmissionEntry) -> Result<Box<RawValue>, serde_json::Error> {
    serde_json::from_slice(&encode_as(entry, FORMAT)?)
}

/// The version in a value of the bucket, whatever its format.
fn version_of(signed: &[u8]) -> Option<i64> {
    serde_json::from_slice::<serde_json::Value>(signed).ok()?.pointer("/entry/version")?.as_i64()
}

/// The value to assume for an unreadable entry. The name may have been bound or the host key revoked, so neither
/// may become free.
fn in_place_of_unreadable(key: &str) -> Option<AdmissionValue> {
    if key.starts_with(NAME) {
        let binding = NameBinding { key: Some(super::MachineKey::unknown()), ..NameBinding::default() };
        return Some(AdmissionValue::Name(NameEntry { binding, ..NameEntry::default() }));
    }

    key.starts_with(HOST_KEY).then_some(AdmissionValue::UnreadableKey)
}

/// Why an entry is written to the bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteCause {
    Changed,
    /// The bucket has an earlier version.
    Older,
    /// The bucket's value is missing or not authentic.
    Lost {
        is_forged: bool,
    },
}

#[derive(Default)]
struct StoreState {
    /// Boxed, because entries are large, and the map is often half empty.
    entries: HashMap<String, Box<AdmissionEntry>>,
    /// The keys whose value in the bucket may be older than ours.
    unwritten: BTreeSet<String>,
    /// The keys of the names whose owner or labels have changed since the last `take_rebound_names`. The preflight
    /// check results of these servers are stale.
    rebound: BTreeSet<String>,
}

pub(super) struct AdmissionStore {
    state: Mutex<StoreState>,
    /// Wakes the background writer in `run`.
    unwritten_changed: Notify,
    pub bucket: Option<AdmissionBucket>,
    pub journal: JournalHandle,
    pub recorder: Recorder,
    clock: Clock,
}

impl AdmissionStore {
    /// Loads the entries from the journal.
    pub(super) fn new(
        bucket: Option<AdmissionBucket>,
        journal: JournalHandle,
        recorder: Recorder,
        clock: Clock,
    ) -> Self {
        let mut state = StoreState::default();
        for (key, text) in journal.texts(ALL) {
            match decode_up_to::<AdmissionEntry>(text.as_bytes(), FORMAT) {
                Ok(entry) => {
                    state.entries.insert(key, Box::new(entry));
                }
                Err(error) => {
                    recorder.admission_unreadable(&key, &error.to_string());
                    if let Some(value) = in_place_of_unreadable(&key) {
                        state.entries.insert(key, Box::new(AdmissionEntry { version: NO_VERSION, value }));
                    }
                }
            }
        }

        Self { state: Mutex::new(state), unwritten_changed: Notify::new(), bucket, journal, recorder, clock }
    }

    fn lock(&self) -> MutexGuard<'_, StoreState> {
        // No change leaves the state half done.
        self.state.lock()
    }

    /// Unix seconds.
    pub(super) fn now(&self) -> i64 {
        (self.clock)().seconds()
    }

    pub(super) fn now_ms(&self) -> i64 {
        (self.clock)().nanos() / 1_000_000
    }

    pub(super) fn len(&self) -> usize {
        self.lock().entries.len()
    }

    pub(super) fn get(&self, key: &str) -> Option<AdmissionValue> {
        self.lock().entries.get(key).map(|entry| entry.value.clone())
    }

    /// Visits all entries. The store is locked meanwhile, so `visit` must not read or change its entries.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&str, &AdmissionValue)) {
        for (key, entry) in &self.lock().entries {
            visit(key, &entry.value);
        }
    }

    /// Expired invitations and freed names are only kept for a while.
    fn is_expired(&self, value: &AdmissionValue) -> bool {
        value.is_expired(self.now())
    }

    /// Stores an entry in memory and in the journal, unless our copy is newer. At the same version, `entry` wins.
    fn store_if_newer(&self, state: &mut StoreState, key: &str, entry: AdmissionEntry) {
        let is_update =
            state.entries.get(key).is_none_or(|own| own.version <= entry.version && **own != entry);
        // An expired entry may replace ours, but must not come back after it was dropped.
        let was_dropped = self.is_expired(&entry.value) && !state.entries.contains_key(key);
        if !is_update || was_dropped {
            return;
        }

        let Ok(json) = as_json(&entry) else { return };
        self.journal.put(key.to_owned(), &json);

        let new = NameEntry::of(Some(&entry.value)).binding;
        let replaced = state.entries.insert(key.to_owned(), Box::new(entry));
        let old = NameEntry::of(replaced.as_ref().map(|replaced| &replaced.value)).binding;
        if old.key != new.key || old.labels != new.labels {
            state.rebound.insert(key.to_owned());
        }
    }

    pub(crate) fn take_rebound_names(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.lock().rebound)
    }

    /// Merges a value of the bucket into our copy. Returns its version, or [`NO_VERSION`] if it is missing or isn't
    /// authentic. Fails if it is authentic but can't be read, such as a value in a newer format.
    fn merge(&self, bucket: &AdmissionBucket, key: &str, value: &[u8]) -> Result<i64, BucketError> {
        let Some(entry) = bucket.verify(key, value) else { return Ok(NO_VERSION) };
        let entry = entry.map_err(|error| bucket.mirrored().to_error(&format_args!("key {key}: {error}")))?;

        let version = entry.version;
        self.store_if_newer(&mut self.lock(), key, entry);
        Ok(version)
    }

    /// Reads a key from the bucket, to pick up the latest changes of other instances.
    pub(super) async fn refresh(&self, key: &str) -> Result<(), BucketError> {
        let Some(bucket) = &self.bucket else { return Ok(()) };

        let (_, value) = bucket.mirrored().read(key).await?;
        self.merge(bucket, key, &value)?;
        Ok(())
    }

    /// Like [`Self::refresh`], but writes `replacement` over an authentic entry that can't be read. Returns whether it
    /// has done so.
    ///
    /// A newer release may have written such an entry, and `change` fails on it. Removing a machine or canceling an
    /// invitation calls this first, so that neither has to wait until this instance is upgraded.
    pub(crate) async fn refresh_or_replace(
        &self,
        key: &str,
        replacement: AdmissionValue,
    ) -> Result<bool, BucketError> {
        let Some(bucket) = &self.bucket else { return Ok(false) };

        let mut is_unreadable = false;
        let replace = |stored: &[u8]| {
            is_unreadable = self.merge(bucket, key, stored).is_err();
            if !is_unreadable {
                return Ok(None);
            }

            let version = self.now_ms().max(version_of(stored).unwrap_or(NO_VERSION).saturating_add(1));
            let signed = bucket.sign(key, &AdmissionEntry { version, value: replacement.clone() });
            signed.map(Some).map_err(|error| bucket.mirrored().to_error(&error))
        };
        // A compare-and-set, which calls `replace` again after a conflict.
        bucket.mirrored().update(key, None, replace).await?;

        if is_unreadable {
            tracing::warn!(
                key,
                "replaced an unreadable admission entry in the bucket with this instance's last known value"
            );
            self.refresh(key).await?;
        }
        Ok(is_unreadable)
    }

    /// Changes the latest value of a key in one step, unless `edit` returns `None`. Returns whether it has changed.
    ///
    /// `edit` runs while the store is locked, and again if another instance has written the key in between. Even if
    /// `edit` changes nothing, our entry is written to a bucket that lacks it.
    pub(super) async fn change<E: From<BucketError>>(
        &self,
        key: &str,
        mut edit: impl FnMut(Option<&AdmissionValue>) -> Result<Option<AdmissionValue>, E>,
    ) -> Result<bool, E> {
        let Some(bucket) = &self.bucket else {
            let state = &mut *self.lock();
            let Some(entry) = self.next_entry::<E>(state.entries.get(key).map(Box::as_ref), &mut edit)?
            else {
                return Ok(false);
            };
            self.store_if_newer(state, key, entry);
            return Ok(true);
        };

        let mut written = None;
        // `value` is what the bucket has now, and is empty if the key is missing.
        let change = |value: &[u8]| {
            let stored_version = self.merge(bucket, key, value)?;
            let state = self.lock();
            let own = state.entries.get(key).map(Box::as_ref);

            let edited = self.next_entry::<E>(own, &mut edit)?;
            let unwritten = own.filter(|own| own.version > stored_version);
            written = match (edited, unwritten) {
                (Some(new), _) => Some((new, WriteCause::Changed)),
                (None, Some(own)) if stored_version > NO_VERSION => Some((own.clone(), WriteCause::Older)),
                (None, Some(own)) => Some((own.clone(), WriteCause::Lost { is_forged: !value.is_empty() })),
                (None, None) => None,
            };

            let signed = written.as_ref().map(|(entry, _)| bucket.sign(key, entry)).transpose();
            signed.map_err(|error| E::from(bucket.mirrored().to_error(&error)))
        };
        bucket.mirrored().update::<E>(key, None, change).await?;

        let Some((entry, cause)) = written else { return Ok(false) };
        if let WriteCause::Lost { is_forged } = cause {
            self.recorder.admission_restored(key, is_forged);
        }
        self.store_if_newer(&mut self.lock(), key, entry);
        Ok(cause == WriteCause::Changed)
    }

    /// Applies `edit` to our entry, and gives the result a higher version. Returns `None` if nothing changes.
    fn next_entry<E>(
        &self,
        own: Option<&AdmissionEntry>,
        edit: impl FnOnce(Option<&AdmissionValue>) -> Result<Option<AdmissionValue>, E>,
    ) -> Result<Option<AdmissionEntry>, E> {
        // The version is the time of the change, unless this clock is behind that of the last writer.
        let min_version = own.map_or(NO_VERSION, |own| own.version.saturating_add(1));
        let version = min_version.max(self.now_ms());

        let old = own.map(|own| &own.value);
        match edit(old)? {
            Some(value) if old != Some(&value) => Ok(Some(AdmissionEntry { version, value })),
            _ => Ok(None),
        }
    }

    /// Changes our copy now, and writes it to the bucket in the background.
    ///
    /// A concurrent [`Self::change`] on another instance wins, because this method only increments the version,
    /// while `change` sets it to the current time.
    pub(crate) fn change_in_background(
        &self,
        key: &str,
        edit: impl FnOnce(&AdmissionValue) -> Option<AdmissionValue>,
    ) {
        let state = &mut *self.lock();
        let Some(own) = state.entries.get(key) else { return };
        let Some(value) = edit(&own.value) else { return };

        let entry = AdmissionEntry { version: own.version + 1, value };
        self.store_if_newer(state, key, entry);
        self.write_soon(state, key);
    }

    fn write_soon(&self, state: &mut StoreState, key: &str) {
        if self.bucket.is_some() {
            state.unwritten.insert(key.to_owned());
            self.unwritten_changed.notify_one();
        }
    }

    /// Keeps the bucket and our copies in sync, and drops expired entries. Never returns. If `is_watched` is true,
    /// the caller watches the bucket and delivers its changes through [`BucketCopy`].
    pub(super) async fn run(&self, is_watched: bool) {
        let bucket = self.bucket.as_ref().map(AdmissionBucket::mirrored);
        let keys = format!("{ALL}>");

        let review = async {
            loop {
                self.drop_expired().await;

                let period = REREAD_EVERY + REREAD_PER_ENTRY * u32::try_from(self.len()).unwrap_or(u32::MAX);
                sleep(period).await;
                if let Some(bucket) = bucket {
                    let _ = timeout(period, bucket.reread(&keys, self)).await;
                }
            }
        };
        let Some(bucket) = bucket else { return review.await };

        let follow = async {
            if !is_watched {
                bucket.follow(&keys, &[self]).await;
            }
        };

        // Failures are not reported here, because the store of server records uses the same bucket and reports
        // them.
        let write = write_back(&self.unwritten_changed, WRITE_DELAY, async || {
            let unwritten: Vec<_> = self.lock().unwritten.iter().cloned().collect();
            in_batches(&unwritten, |key| self.write_entry(key)).await
        });
        tokio::join!(review, follow, write);
    }

    /// Writes our entry, unless the bucket has it or a newer one.
    async fn write_entry(&self, key: &str) -> Result<(), BucketError> {
        self.lock().unwritten.remove(key);

        // An edit that changes nothing still writes our entry if the bucket is behind.
        let written = self.change::<BucketError>(key, |_| Ok(None)).await;
        if written.is_err() {
            self.lock().unwritten.insert(key.to_owned());
        }
        written.map(drop)
    }

    /// Drops the expired entries from memory and the journal, and then purges them from the bucket.
    async fn drop_expired(&self) {
        let expired: Vec<_> =
            self.lock().entries.extract_if(|_, entry| self.is_expired(&entry.value)).collect();
        for (key, _) in &expired {
            self.journal.delete(key);
        }

        let Some(bucket) = &self.bucket else { return };
        for (key, _) in expired {
            let Ok((sequence, value)) = bucket.mirrored().read(&key).await else { return };
            // Another instance may have written a new entry under this key, which `merge` then stores or can't read.
            // A write after this read survives too, because `purge` only removes values up to `sequence`.
            let is_used_again = self.merge(bucket, &key, &value).is_err() || self.get(&key).is_some();
            if is_used_again {
                continue;
            }

            // If this fails, the value stays in the bucket, and is ignored because it has expired.
            drop(bucket.mirrored().purge(&key, sequence).await);
        }
    }
}

impl BucketCopy for AdmissionStore {
    fn delivered(&self, key: &str, _: u64, value: &[u8]) {
        let Some(bucket) = &self.bucket else { return };
        if !key.starts_with(ALL) {
            return;
        }

        // A value of a newer format is left alone.
        let Ok(stored_version) = self.merge(bucket, key, value) else { return };

        let state = &mut *self.lock();
        if state.entries.get(key).is_some_and(|own| own.version > stored_version) {
            self.write_soon(state, key);
        }
    }

    /// `keys` are all that the bucket has. Our other entries are missing there, and are written back.
    fn queue_missing_keys(&self, keys: &HashSet<String>) {
        let StoreState { entries, unwritten, .. } = &mut *self.lock();
        unwritten.extend(entries.keys().filter(|key| !keys.contains(*key)).cloned());
        self.unwritten_changed.notify_one();
    }
}
