//! Stores snapshots in the journal, the instance's local database. The module `servers` stores all snapshots there on a
//! single instance, and in a cluster those of the servers that this instance has configured.
//!
//! A server's facts are stored only once. While the journal has a snapshot and its facts, the server's *details*
//! (the redacted view for operators) have no facts, and are completed when they are read. The facts are copied into
//! the details before the snapshot is deleted.
//!
//! A cluster's snapshots are encrypted with a deployment key (`keys.rs`). The journal keeps a copy of that key,
//! encrypted with the journal's own key, so that the journal can be read without the deployment's configuration. A
//! single instance encrypts its snapshots with the journal's own key.

use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quartermaster_proto::choria::Identity;

use super::keys::split;
use super::{SealedFacts, SealedSnapshot, SnapshotKeys};
use crate::journal::{
    DEPLOYMENT_KEYS, HistoryLimits, JournalHandle, RestoredState, SNAPSHOT, Seal, ServerDetails,
    StateDirError,
};

/// Binds the encrypted keys to their purpose. This label can't be mistaken for a server's name, which has no space.
const DEPLOYMENT_KEY_LABEL: &str = "site key";
/// A snapshot gets the latest key soon after a change, so few are in use at once.
const MAX_DEPLOYMENT_KEYS: usize = 4;

/// `text` is the value of [`DEPLOYMENT_KEYS`]: the keys, the latest first, each encrypted and in Base64.
fn parse_deployment_keys(text: Option<&str>) -> Vec<String> {
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Calls `open` with each deployment key and then with `own`, the journal's key, and returns the first success.
fn try_keys<T>(own: &Seal, deployment_keys: &[String], open: impl Fn(&Seal) -> Option<T>) -> Option<T> {
    let with_deployment_key = |text: &String| {
        let encrypted = STANDARD_NO_PAD.decode(text).ok()?;
        let key = own.decrypt_bytes(DEPLOYMENT_KEY_LABEL, &encrypted)?;
        open(&Seal::new(&key)?)
    };
    deployment_keys.iter().find_map(with_deployment_key).or_else(|| open(own))
}

/// Converts a snapshot that an earlier release has stored with its facts inside. Returns the snapshot without them, as
/// JSON, and the facts. Both keep the snapshot's encryption key.
fn split_stored(
    own: &Seal,
    deployment_keys: Option<&str>,
    host: &Identity,
    json: &str,
) -> Option<(Arc<str>, SealedFacts)> {
    let whole: SealedSnapshot = serde_json::from_str(json).ok()?;
    let mut sealed = try_keys(own, &parse_deployment_keys(deployment_keys), |key| {
        split(key, host, whole.open(key, host)?)
    })?;
    Some((serde_json::to_string(&sealed).ok()?.into(), sealed.take_facts()?))
}

impl JournalHandle {
    /// Locks the state directory and reads its journal, after converting it if an earlier release wrote it.
    ///
    /// A damaged journal is renamed and logged. An unusable directory, a journal of a newer version and a failed
    /// conversion are errors.
    pub fn open(
        path: &Path,
        limits: HistoryLimits,
        now_ms: i64,
    ) -> Result<(Self, RestoredState), StateDirError> {
        Self::open_with(path, limits, now_ms, split_stored)
    }

    /// What operators see of the server's last report, with its facts from wherever they are stored.
    pub fn details(&self, host: &Identity) -> Option<ServerDetails> {
        self.details_from_snapshot(host).or_else(|| self.stored_details(host))
    }

    /// The details with the facts from the snapshot. `None` if the details have facts of their own, or are newer
    /// than the snapshot.
    fn details_from_snapshot(&self, host: &Identity) -> Option<ServerDetails> {
        let sealed = self.snapshot(host)?;
        let stored = self.stored_details(host).filter(|stored| stored.facts.is_empty())?;

        let sealed = sealed.with_facts(self.facts(host).ok().flatten());
        let snapshot = self.try_keys(|key| sealed.open(key, host))?;
        // If the report in the details is later than the snapshot, the snapshot's facts belong to an earlier report,
        // and must not be shown as part of this one.
        if snapshot.taken < stored.at {
            return None;
        }

        // A snapshot that is later than our own `configure` is from another instance's attempt, so its version and time
        // are shown with its facts, beside what this instance has sent.
        let is_of_later_attempt = stored.sent_at.is_some_and(|sent_at| sent_at < snapshot.taken);
        let details = if is_of_later_attempt {
            let report = ServerDetails::reported(&snapshot.version, snapshot.taken);
            ServerDetails { sent: stored.sent, sent_at: stored.sent_at, ..report }
        } else {
            stored
        };
        Some(details.with_facts(&snapshot.input.inventory))
    }

    /// Stores the snapshot's key if necessary, so that [`Self::details`] can read its facts. Returns false if that
    /// key is not available.
    pub(crate) fn ensure_key_is_stored(
        &self,
        host: &Identity,
        snapshot: &SealedSnapshot,
        keys: &SnapshotKeys,
    ) -> bool {
        let Some(own) = self.seal() else { return false };
        let is_known = self.try_keys(|key| snapshot.has_key(key, host).then_some(())).is_some();
        if is_known {
            return true;
        }

        let deployment_key = keys.deployment_key_of(host, snapshot);
        let Some(encrypted) = deployment_key.and_then(|key| own.encrypt_bytes(DEPLOYMENT_KEY_LABEL, key))
        else {
            return false;
        };

        let mut deployment_keys = self.deployment_keys();
        deployment_keys.insert(0, STANDARD_NO_PAD.encode(encrypted));
        deployment_keys.truncate(MAX_DEPLOYMENT_KEYS);
        self.put(DEPLOYMENT_KEYS.to_owned(), &deployment_keys);
        true
    }

    fn try_keys<T>(&self, open: impl Fn(&Seal) -> Option<T>) -> Option<T> {
        try_keys(self.seal()?, &self.deployment_keys(), open)
    }

    fn deployment_keys(&self) -> Vec<String> {
        parse_deployment_keys(self.text(DEPLOYMENT_KEYS).as_deref())
    }

    /// The server's stored snapshot, which shares the journal's memory and has no facts attached.
    pub(crate) fn snapshot(&self, host: &Identity) -> Option<SealedSnapshot> {
        let key = format!("{SNAPSHOT}{host}");
        match self.binary(&key) {
            Some(bytes) => Some(SealedSnapshot::from_bytes(bytes)),
            // Otherwise the snapshot may be stored as JSON text, as a damaged one is.
            None => serde_json::from_str(&self.text(&key)?).ok(),
        }
    }

    pub(crate) fn has_snapshot(&self, host: &Identity) -> bool {
        self.has_value(&format!("{SNAPSHOT}{host}"))
    }

    /// The servers of which the journal has a snapshot.
    pub(crate) fn snapshot_hosts(&self) -> Vec<Identity> {
        self.keys(SNAPSHOT).iter().filter_map(|name| Identity::parse(name).ok()).collect()
    }

    /// Stores a snapshot and shares its memory. The same snapshot is not written again.
    pub(crate) fn put_snapshot(&self, host: &Identity, snapshot: &SealedSnapshot) {
        let key = format!("{SNAPSHOT}{host}");
        match snapshot.bytes() {
            Some(bytes) => self.put_binary(key, Arc::clone(bytes)),
            None => self.put(key, snapshot),
        }
    }

    /// Like [`Self::put_snapshot`], for a snapshot from a cluster's bucket. If none of `keys` decrypts it, the old
    /// snapshot is deleted and the details keep the old facts.
    pub(crate) fn put_shared_snapshot(
        &self,
        host: &Identity,
        snapshot: &SealedSnapshot,
        keys: &SnapshotKeys,
    ) {
        // Without a key of its own, the journal can't store the deployment key, and could never read the snapshot.
        if self.seal().is_none() {
            return;
        }

        let is_unchanged = self.snapshot(host).as_ref() == Some(snapshot);
        if is_unchanged || self.ensure_key_is_stored(host, snapshot, keys) {
            self.put_snapshot(host, snapshot);
        } else {
            self.delete_snapshot(host);
        }
    }

    /// Deletes the server's snapshot and its encrypted facts, after copying the redacted facts into the details.
    pub(crate) fn delete_snapshot(&self, host: &Identity) {
        if let Some(details) = self.details_from_snapshot(host) {
            self.save_details(host, details);
        }
        self.delete(&format!("{SNAPSHOT}{host}"));
        self.delete_facts(host);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;
    use crate::journal::RowChange;
    use crate::snapshot::ServerSnapshot;

    /// A journal without a writer, in which a server has reported `facts` and has them in its snapshot.
    fn journal_with_snapshot(dir: &Path, host: &Identity, facts: &Value) -> (JournalHandle, SealedSnapshot) {
        let (journal, _) = JournalHandle::open(dir, HistoryLimits::default(), 0).unwrap();
        let mut snapshot = ServerSnapshot::default();
        snapshot.taken = 100;
        snapshot.input.inventory = json!({"facts": facts}).to_string();
        let sealed = SnapshotKeys::new(Vec::new(), Some(dir), false).seal(host, &mut snapshot).unwrap();

        journal.put_snapshot(host, &sealed);
        journal.save_details(host, ServerDetails::reported("0.29.4", 100));
        (journal, sealed)
    }

    #[test]
    fn facts_are_written_once_however_often_the_record_is() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Identity::parse("web1").unwrap());
        let facts: Value = (0..300).map(|n| (format!("fact{n}"), json!(n * 7919))).collect();
        let (journal, sealed) = journal_with_snapshot(dir.path(), &host, &facts);
        for _ in 0..5 {
            journal.put_snapshot(&host, &sealed);
        }

        let is_large = |write: &&RowChange| matches!(write, RowChange::Value { text: Some(text), .. } if text.len() > 300);
        assert_eq!(journal.queued().iter().filter(is_large).count(), 1);
        assert_eq!(journal.details(&host).unwrap().facts.len(), 300);
    }

    #[test]
    fn facts_outlast_their_snapshot_but_not_a_later_report() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Identity::parse("web1").unwrap());
        let (journal, sealed) = journal_with_snapshot(dir.path(), &host, &json!({"rack": "r17"}));

        journal.delete_snapshot(&host);
        assert_eq!(journal.details(&host).unwrap().facts["rack"], "r17");

        journal.put_snapshot(&host, &sealed);
        journal.save_details(&host, ServerDetails::reported("0.29.4", 101));
        assert_eq!(journal.details(&host).unwrap().facts, BTreeMap::new());
    }

    fn deployment(secrets: &[&str]) -> SnapshotKeys {
        SnapshotKeys::new(secrets.iter().map(|secret| (*secret).into()).collect(), None, true)
    }

    fn in_rack(keys: &SnapshotKeys, host: &Identity, rack: &str, taken: i64) -> SealedSnapshot {
        let mut snapshot = ServerSnapshot::default();
        snapshot.taken = taken;
        snapshot.version = "0.30.0".to_owned();
        snapshot.input.inventory = json!({"facts": {"rack": rack}}).to_string();
        keys.seal(host, &mut snapshot).unwrap()
    }

    /// The journal of a cluster's instance that has configured the server at the time 101.
    fn journal_of_cluster(
        dir: &Path,
        host: &Identity,
        keys: &SnapshotKeys,
    ) -> (JournalHandle, SealedSnapshot) {
        let (journal, _) = JournalHandle::open(dir, HistoryLimits::default(), 0).unwrap();
        let sealed = in_rack(keys, host, "r17", 101);

        journal.put_shared_snapshot(host, &sealed, keys);
        let details = ServerDetails { sent_at: Some(101), ..ServerDetails::reported("0.29.4", 100) };
        journal.save_details(host, details);
        (journal, sealed)
    }

    #[test]
    fn cluster_has_one_copy_of_the_facts() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Identity::parse("web1").unwrap());
        let keys = deployment(&["secret"]);
        let (journal, sealed) = journal_of_cluster(dir.path(), &host, &keys);
        let writes = journal.queued().len();

        // Each record from the bucket comes with a copy of its own.
        let delivered: SealedSnapshot = serde_json::from_value(json!(sealed)).unwrap();
        journal.put_shared_snapshot(&host, &delivered, &keys);

        assert!(Arc::ptr_eq(&journal.binary("snapshot.web1").unwrap(), delivered.bytes().unwrap()));
        assert_eq!(journal.queued().len(), writes);
        assert_eq!(journal.stored_details(&host).unwrap().facts, BTreeMap::new());

        let details = journal.details(&host).unwrap();
        assert_eq!((details.at, details.version.as_str()), (100, "0.29.4"));
        assert_eq!(details.facts["rack"], "r17");
    }

    #[test]
    fn facts_of_another_instance_have_their_own_time() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Identity::parse("web1").unwrap());
        let (journal, _) = journal_of_cluster(dir.path(), &host, &deployment(&["old"]));

        let moved = in_rack(&deployment(&["new"]), &host, "r18", 200);
        journal.put_shared_snapshot(&host, &moved, &deployment(&["old", "new"]));

        let details = journal.details(&host).unwrap();
        assert_eq!((details.at, details.version.as_str(), details.sent_at), (200, "0.30.0", Some(101)));
        assert_eq!(details.facts["rack"], "r18");
    }

    #[test]
    fn snapshot_with_an_unknown_key_leaves_the_facts() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Identity::parse("web1").unwrap());
        let keys = deployment(&["secret"]);
        let (journal, _) = journal_of_cluster(dir.path(), &host, &keys);

        journal.put_shared_snapshot(&host, &in_rack(&deployment(&["other"]), &host, "r18", 200), &keys);

        assert!(!journal.has_snapshot(&host));
        assert_eq!(journal.details(&host).unwrap().facts["rack"], "r17");
    }
}
