//! Keeps the snapshots of a single instance in its journal.
//!
//! A server's facts are stored once. While the journal has a snapshot with them, its details have none, and
//! are completed when they are read. The facts are copied into the details before the snapshot is deleted.

use quartermaster_proto::choria::Identity;

use super::SealedSnapshot;
use crate::journal::{JournalHandle, ServerDetails};

/// A server's name follows. A snapshot is large, and changes less often than the rest of its record.
pub(crate) const SNAPSHOT: &str = "snapshot.";

impl JournalHandle {
    pub fn details(&self, host: &Identity) -> Option<ServerDetails> {
        self.details_from_snapshot(host).or_else(|| self.stored_details(host))
    }

    /// `None` if the details have facts of their own, or are newer than the snapshot.
    fn details_from_snapshot(&self, host: &Identity) -> Option<ServerDetails> {
        let text = self.text(&format!("{SNAPSHOT}{host}"))?;
        let stored = self.stored_details(host).filter(|stored| stored.facts.is_empty())?;

        let sealed: SealedSnapshot = serde_json::from_str(&text).ok()?;
        let snapshot = sealed.open(self.seal()?, host)?;
        (snapshot.taken >= stored.at).then(|| stored.with_facts(&snapshot.input.inventory))
    }

    /// Whether [`Self::details`] could read facts from this snapshot.
    pub(crate) fn can_open(&self, host: &Identity, snapshot: &SealedSnapshot) -> bool {
        self.seal().is_some_and(|seal| snapshot.has_key(seal, host))
    }

    pub(crate) fn put_snapshot(&self, host: &Identity, snapshot: &SealedSnapshot) {
        self.put_json(format!("{SNAPSHOT}{host}"), snapshot.json());
    }

    pub(crate) fn delete_snapshot(&self, host: &Identity) {
        if let Some(details) = self.details_from_snapshot(host) {
            self.save_details(host, details);
        }
        self.delete(&format!("{SNAPSHOT}{host}"));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use serde_json::{Value, json};

    use super::*;
    use crate::journal::{HistoryLimits, RowChange};
    use crate::snapshot::{ServerSnapshot, SnapshotKeys};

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
}
