//! Remembers what earlier runs saw, to detect outdated data: assignments that are replayed, and buckets or a
//! vault that were restored from a backup.
//!
//! The age of a signed entry shows in the serial number of its signature, which rises with each change.
//! Unsigned entries only have the revision and the time that the broker gave them. Neither is reliable alone,
//! so such an entry is only outdated if both are lower.

mod migrate;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use quartermaster_common::durable;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::signature::{HEADER, SignatureError, verify};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::broker::StreamEntry;
use crate::format::{self, NewerFormat};

/// Why a signed entry is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error(transparent)]
    Signature(#[from] SignatureError),
    #[error(
        "the entry's serial number {serial} is lower than the last one seen, {last}: the bucket was restored \
         from a backup, or an old entry was replayed"
    )]
    Replayed { serial: u64, last: u64 },
}

/// The remembered state, stored in one file. Clones share it.
#[derive(Debug, Clone)]
pub struct SeenVersions {
    file: PathBuf,
    state: Arc<Mutex<SeenState>>,
}

#[derive(Debug, Default, Serialize)]
struct SeenState {
    buckets: BTreeMap<String, SeenBucket>,
    /// Serial number of the last signed entry of each key, including deletions.
    serials: BTreeMap<String, u64>,
    /// The keys whose last signed entry was a deletion.
    removed: BTreeSet<String>,
    /// The last version of each secret.
    secrets: BTreeMap<String, u64>,
    /// The last revision from which the files of each module were rendered.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    revisions: BTreeMap<String, RenderedRevision>,
    /// For each module that reads secrets or items.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    inputs: BTreeMap<String, InputHistory>,
    /// The keys whose present entries are refused for their age, with the digests of these entries.
    #[serde(skip)]
    replayed: BTreeMap<String, Digest>,
    /// Unknown fields, which a newer version of the client may have written.
    #[serde(flatten)]
    other: JsonFields,
    #[serde(skip)]
    is_changed: bool,
    #[serde(skip)]
    changes: Arc<Notify>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RenderedRevision {
    /// The serial number of the module's last change at that time.
    pub change: u64,
    /// Identifies the plan and the values.
    pub inputs: ShortDigest,
    /// Identifies the secrets. It is derived with the machine's key for digests. Nothing reads it, but 0.6.0
    /// can't open the file without it after a downgrade.
    #[serde(default)]
    pub secrets: ShortDigest,
}

/// What the files of a module were rendered from. All digests are derived with the machine's key for digests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RenderedInputs {
    /// The module's own secrets, by name.
    pub secrets: BTreeMap<String, ShortDigest>,
    /// The items of other modules, by contributor.
    pub items: BTreeMap<String, ShortDigest>,
    /// The plan and all other values.
    pub others: ShortDigest,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InputHistory {
    /// The inputs of the last files that the engine is known to have written.
    pub placed: Option<RenderedInputs>,
    /// The inputs of the last different files that were sent to the engine since then.
    pub sent: Option<RenderedInputs>,
}

type JsonFields = serde_json::Map<String, serde_json::Value>;

impl SeenState {
    fn note_change(&mut self, is_new: bool) {
        if is_new {
            self.is_changed = true;
            self.changes.notify_one();
        }
    }

    /// Parses the content of the file. Also returns the number of invalid entries.
    fn read(text: &[u8]) -> serde_json::Result<(Self, usize)> {
        let mut fields: JsonFields = serde_json::from_slice(text)?;
        let has_version = fields.remove(format::MEMBER).is_some();
        if !has_version {
            migrate::upgrade(&mut fields);
        }

        let mut unreadable = 0;
        let mut removed = BTreeSet::new();
        if let Some(value) = fields.remove("removed") {
            match serde_json::from_value(value) {
                Ok(keys) => removed = keys,
                Err(_) => unreadable += 1,
            }
        }

        let state = Self {
            buckets: take_valid_entries(&mut fields, "buckets", &mut unreadable),
            serials: take_valid_entries(&mut fields, "serials", &mut unreadable),
            secrets: take_valid_entries(&mut fields, "secrets", &mut unreadable),
            revisions: take_valid_entries(&mut fields, "revisions", &mut unreadable),
            inputs: take_valid_entries(&mut fields, "inputs", &mut unreadable),
            replayed: BTreeMap::new(),
            removed,
            other: fields,
            is_changed: !has_version,
            changes: Arc::default(),
        };
        Ok((state, unreadable))
    }
}

/// Takes a map out of the file's fields. What is invalid is left out, and counted in `unreadable`.
fn take_valid_entries<T: DeserializeOwned>(
    fields: &mut JsonFields,
    name: &str,
    unreadable: &mut usize,
) -> BTreeMap<String, T> {
    let found = match fields.remove(name) {
        Some(serde_json::Value::Object(found)) => found,
        None => return BTreeMap::new(),
        Some(_) => {
            *unreadable += 1;
            return BTreeMap::new();
        }
    };

    let mut entries = BTreeMap::new();
    for (key, value) in found {
        if let Ok(entry) = serde_json::from_value(value) {
            entries.insert(key, entry);
        } else {
            *unreadable += 1;
        }
    }
    entries
}

/// Keeps a damaged file under another name, and logs that. `read_error` is set if it can't be read at all.
fn set_aside(file: &Path, unreadable: usize, read_error: Option<io::Error>) {
    let copy = file.with_extension("unreadable");
    // An unreadable file can't be copied, but it can be renamed.
    let kept = if read_error.is_none() { fs::copy(file, &copy).map(drop) } else { fs::rename(file, &copy) };
    let kept = match kept {
        Ok(()) => copy.display().to_string(),
        Err(error) => error.to_string(),
    };

    let error = read_error.map(|error| error.to_string());
    tracing::error!(component = "client",
        file = %file.display(), unreadable, error, kept,
        "part of the file that records the last seen versions cannot be read, so outdated assignments and \
         values might be accepted as new"
    );
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct SeenBucket {
    highest: u64,
    /// Revision and time of the last entry of each key, including deletions.
    entries: BTreeMap<String, (u64, u64)>,
}

#[derive(Serialize)]
struct SeenFile<'a> {
    format: u64,
    #[serde(flatten)]
    state: &'a SeenState,
}

impl SeenVersions {
    /// Refuses a file that a newer version wrote. Services call this when they start, before [`Self::open`].
    pub(crate) fn check_format(file: &Path) -> Result<(), NewerFormat> {
        format::check_file(file, format::MEMBER)
    }

    /// Reads the state from a file; it is empty if there is none. If the file is partly or completely
    /// unreadable, it is kept under another name.
    pub fn open(file: PathBuf) -> Self {
        let predecessor = migrate::RevisionFile::find(&file);
        let text = match (fs::read(&file), &predecessor) {
            (Err(error), Some(old)) if error.kind() == io::ErrorKind::NotFound => Ok(old.text()),
            (text, _) => text,
        };

        let (state, unreadable) = match &text {
            Ok(text) => SeenState::read(text).unwrap_or_else(|_| (SeenState::default(), 1)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (SeenState::default(), 0),
            Err(_) => (SeenState::default(), 1),
        };

        let seen = Self { file, state: Arc::new(Mutex::new(state)) };
        if unreadable > 0 {
            set_aside(&seen.file, unreadable, text.err());
            return seen;
        }

        // The file of an earlier release is only removed once its content is saved in the new one.
        seen.save();
        let is_saved = !seen.state.lock().is_changed;
        if is_saved && let Some(old) = predecessor {
            old.remove();
        }
        seen
    }

    /// Saves the state if it has changed.
    pub fn save(&self) {
        let text = {
            let mut state = self.state.lock();
            if !state.is_changed {
                return;
            }
            state.is_changed = false;
            serde_json::to_vec(&SeenFile { format: format::CURRENT, state: &state }).unwrap_or_default()
        };

        if let Err(error) = durable::replace(&self.file, &text) {
            self.state.lock().note_change(true);
            tracing::warn!(component = "client", file = %self.file.display(), %error, "could not save the \
                file that records the last seen versions of assignments and values");
        }
    }

    /// Saves each change within the `delay`, together with those that follow it. Never ends.
    pub(crate) async fn keep_saved(&self, delay: std::time::Duration) {
        let changes = Arc::clone(&self.state.lock().changes);
        loop {
            self.save();
            changes.notified().await;
            tokio::time::sleep(delay.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    /// Returns the highest revision seen in a bucket, or 0.
    pub fn highest_revision(&self, bucket: &str) -> u64 {
        self.state.lock().buckets.get(bucket).map_or(0, |bucket| bucket.highest)
    }

    pub(crate) fn note_highest_revision(&self, bucket: &str, highest: u64) {
        let mut state = self.state.lock();
        state.buckets.entry(bucket.to_owned()).or_default().highest = highest;
        state.note_change(true);
    }

    /// Returns true if an entry is older than the last one of its key; otherwise, the entry is recorded.
    /// After a bucket is restored from a backup, its revisions continue from those of the backup, so the time
    /// is needed to tell an old value from a new one.
    ///
    /// The time alone won't do either, because the broker's clock may step back. So both must be lower.
    pub fn detect_outdated_or_record(&self, bucket: &str, key: &str, revision: u64, time: u64) -> bool {
        let mut state = self.state.lock();
        let entries = &mut state.buckets.entry(bucket.to_owned()).or_default().entries;
        match entries.get(key) {
            Some((last, last_time)) if revision < *last && time < *last_time => return true,
            Some(last) if *last == (revision, time) => return false,
            _ => {}
        }

        entries.insert(key.to_owned(), (revision, time));
        state.note_change(true);
        false
    }

    /// When the broker stored the last entry that was seen of a key.
    pub(super) fn last_time(&self, bucket: &str, key: &str) -> Option<u64> {
        self.state.lock().buckets.get(bucket)?.entries.get(key).map(|(_, time)| *time)
    }

    /// Verifies a signed entry, including deletions: it must be signed with one of the trusted keys in
    /// `pins`, and must not be older than the last one of its key.
    pub(crate) fn verify_and_record_entry(
        &self,
        pins: &[PublicNkey],
        key: &str,
        entry: &StreamEntry,
    ) -> Result<(), EntryError> {
        let header = entry.headers.get(HEADER).map(|value| value.as_str().to_owned());
        let body = entry.body.as_deref().unwrap_or_default();
        let serial = verify(header.as_deref(), pins, &entry.subject, body)?;

        let mut state = self.state.lock();
        let last = state.serials.get(key).copied().unwrap_or_default();

        // The same number is accepted, because entries are read again after each start and reconnect.
        if serial < last {
            state.replayed.insert(key.to_owned(), Digest::of(body));
            return Err(EntryError::Replayed { serial, last });
        }
        state.replayed.remove(key);

        let is_new = state.serials.insert(key.to_owned(), serial) != Some(serial);
        state.note_change(is_new);

        let is_new =
            if body.is_empty() { state.removed.insert(key.to_owned()) } else { state.removed.remove(key) };
        state.note_change(is_new);
        Ok(())
    }

    pub(crate) fn serial_count(&self) -> usize {
        self.state.lock().serials.len()
    }

    /// True if a signed entry of this key was accepted.
    pub(crate) fn has_serial(&self, key: &str) -> bool {
        self.state.lock().serials.contains_key(key)
    }

    /// True if the last signed entry of this key was a deletion.
    pub(crate) fn is_removed(&self, key: &str) -> bool {
        self.state.lock().removed.contains(key)
    }

    /// Records the serial number of an entry that was verified elsewhere.
    pub(crate) fn note_serial(&self, key: &str, serial: u64) {
        let mut state = self.state.lock();
        let is_new = state.serials.insert(key.to_owned(), serial) != Some(serial);
        state.note_change(is_new);
    }

    /// Returns the keys with this prefix whose last signed entry was not a deletion.
    pub(crate) fn signed_keys(&self, prefix: &str) -> Vec<String> {
        let state = self.state.lock();
        let keys = state.serials.range(prefix.to_owned()..).map(|(key, _)| key);
        let keys = keys.take_while(|key| key.starts_with(prefix));
        keys.filter(|key| !state.removed.contains(*key)).cloned().collect()
    }

    /// The keys with this prefix whose present entries are refused for their age, with their digests.
    pub(crate) fn replayed_entries(&self, prefix: &str) -> Vec<(String, Digest)> {
        let state = self.state.lock();
        let entries =
            state.replayed.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        entries.map(|(key, digest)| (key.clone(), *digest)).collect()
    }

    /// The serial number of the last signed entry with this key.
    pub(crate) fn serial(&self, key: &str) -> Option<u64> {
        self.state.lock().serials.get(key).copied()
    }

    pub(crate) fn rendered_revision(&self, module: &str) -> Option<RenderedRevision> {
        self.state.lock().revisions.get(module).copied()
    }

    pub(crate) fn note_rendered_revision(&self, module: &str, revision: RenderedRevision) {
        let mut state = self.state.lock();
        let is_new = state.revisions.insert(module.to_owned(), revision) != Some(revision);
        state.note_change(is_new);
    }

    pub(crate) fn input_history(&self, module: &str) -> InputHistory {
        self.state.lock().inputs.get(module).cloned().unwrap_or_default()
    }

    pub(crate) fn note_input_history(&self, module: &str, history: InputHistory) {
        let mut state = self.state.lock();
        let is_new = state.inputs.remove(module).unwrap_or_default() != history;

        if history != InputHistory::default() {
            state.inputs.insert(module.to_owned(), history);
        }
        state.note_change(is_new);
    }

    /// Returns the last version of a secret that was in use.
    pub fn secret_version(&self, name: &str) -> Option<u64> {
        self.state.lock().secrets.get(name).copied()
    }

    /// Records that this version of a secret is in use.
    pub(crate) fn note_secret_version(&self, name: &str, version: u64) {
        let mut state = self.state.lock();
        let is_new = state.secrets.insert(name.to_owned(), version) != Some(version);
        state.note_change(is_new);
    }
}

#[cfg(test)]
mod tests {

    use async_nats::HeaderMap;
    use quartermaster_mesh_proto::signature::{public_key_of_seed, sign};

    use super::*;

    const SEED: [u8; 32] = [7; 32];

    fn signed(serial: u64, body: &'static str) -> StreamEntry {
        let subject = "$KV.b.web1.forge".to_owned();
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, sign(&SEED, serial, &subject, body.as_bytes()).as_str());
        let body = (!body.is_empty()).then(|| body.into());
        StreamEntry { subject, revision: 1, time: 1, headers, body }
    }

    #[test]
    fn what_was_seen_is_there_in_the_next_run() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("seen.json");
        let seen = SeenVersions::open(file.clone());
        seen.note_highest_revision("config", 42);
        seen.note_secret_version("own/forge/pw", 3);
        assert!(!seen.detect_outdated_or_record("config", "a", 9, 100));
        seen.save();
        let next = SeenVersions::open(file.clone());
        assert_eq!((next.highest_revision("config"), next.highest_revision("other")), (42, 0));
        assert_eq!(
            (next.secret_version("own/forge/pw"), next.secret_version("own/forge/other")),
            (Some(3), None)
        );
        assert!(next.detect_outdated_or_record("config", "a", 8, 99));
    }

    #[test]
    fn entries_of_a_newer_version_are_kept_and_the_others_are_used() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("seen.json");
        let newer = r#"{"secrets":{"a":{"epoch":2},"b":7},"buckets":{"config":{"highest":42}},"removed":{"a":1},"leases":[1]}"#;
        let list = r#"{"serials":[1],"buckets":{"config":{"highest":42}}}"#;
        let none = (None, None);
        for (text, highest, secrets) in
            [(newer, 42, (None, Some(7))), (list, 42, none), ("not JSON", 0, none)]
        {
            fs::write(&file, text).unwrap();
            let seen = SeenVersions::open(file.clone());
            assert_eq!(
                (seen.highest_revision("config"), (seen.secret_version("a"), seen.secret_version("b"))),
                (highest, secrets)
            );
            seen.note_secret_version("c", 1);
            seen.save();
            assert_eq!(fs::read_to_string(file.with_extension("unreadable")).unwrap(), text);
            let is_member_kept = fs::read_to_string(&file).unwrap().contains(r#""leases":[1]"#);
            assert_eq!(is_member_kept, text == newer);
        }
    }

    #[test]
    fn a_file_that_cannot_be_read_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("seen.json");
        // Reading a directory as a file fails for every user, including root.
        fs::create_dir(&file).unwrap();
        let seen = SeenVersions::open(file.clone());
        seen.note_secret_version("c", 1);
        seen.save();
        assert!(file.with_extension("unreadable").is_dir());
        assert_eq!(SeenVersions::open(file).secret_version("c"), Some(1));
    }

    #[test]
    fn in_a_restored_bucket_old_entries_are_told_from_those_set_afterwards() {
        let directory = tempfile::tempdir().unwrap();
        let seen = SeenVersions::open(directory.path().join("seen.json"));
        assert!(!seen.detect_outdated_or_record("b", "a", 9, 100));
        assert!(!seen.detect_outdated_or_record("b", "a", 9, 100), "the same once more");
        assert!(seen.detect_outdated_or_record("b", "a", 5, 50), "restored");
        assert!(!seen.detect_outdated_or_record("b", "a", 6, 200), "set afterwards, with a lower revision");
        assert!(!seen.detect_outdated_or_record("b", "a", 7, 150), "the clock of the broker may step back");
    }

    #[test]
    fn an_old_entry_is_not_believed_after_a_signed_removal() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("seen.json");
        let pins = [public_key_of_seed(&SEED)];
        let seen = SeenVersions::open(file.clone());
        let verify_and_record_entry = |seen: &SeenVersions, entry: &StreamEntry| {
            seen.verify_and_record_entry(&pins, "web1.forge", entry)
        };
        assert_eq!(verify_and_record_entry(&seen, &signed(5, "{}")), Ok(()));
        assert_eq!(seen.signed_keys("web1."), ["web1.forge"]);
        let unsigned = StreamEntry { headers: HeaderMap::new(), ..signed(6, "") };
        assert!(verify_and_record_entry(&seen, &unsigned).is_err());
        assert_eq!(verify_and_record_entry(&seen, &signed(7, "")), Ok(()));
        assert_eq!(seen.signed_keys("web1."), [""; 0]);
        seen.save();
        for seen in [seen, SeenVersions::open(file)] {
            let refused = verify_and_record_entry(&seen, &signed(5, "{}")).unwrap_err().to_string();
            assert!(refused.contains("lower than the last one seen, 7"), "{refused}");
        }
    }
}
