//! How far a machine has read a stream, and whether an answer continues from there. It needs no broker.
//!
//! Sequence numbers begin again in a new stream, and go back in a restored one. So a read for changes
//! overlaps with what is known: an entry that comes back with the same number and time proves that the stream
//! is the same.

use std::collections::{BTreeMap, HashMap};

use super::answer::EntryPlace;
use crate::broker::StreamEntry;
use crate::broker::feed::source_revision;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EntryVersion {
    sequence: u64,
    time: u64,
    /// The stream may hold copies of the entries of buckets. This is the sequence number of the original.
    revision: u64,
}

impl EntryVersion {
    fn of(entry: &StreamEntry) -> Self {
        Self {
            sequence: entry.revision,
            time: entry.time,
            revision: source_revision(entry).unwrap_or(entry.revision),
        }
    }

    /// Both numbers must rise: a stream that was copied anew can have an old entry at a later position.
    const fn replaces(self, earlier: Self) -> bool {
        self.sequence > earlier.sequence && self.revision > earlier.revision
    }
}

/// The last entry of each subject.
#[derive(Debug, Default)]
pub(super) struct StreamCursor(BTreeMap<String, EntryVersion>);

impl StreamCursor {
    /// The sequence number of the newest entry, or 0.
    pub(super) fn position(&self) -> u64 {
        self.0.values().map(|version| version.sequence).max().unwrap_or_default()
    }

    /// Where to begin a read that includes this many known entries; 0 for everything.
    pub(super) fn start(&self, overlap: usize) -> u64 {
        let mut sequences: Vec<_> = self.0.values().map(|version| version.sequence).collect();
        sequences.sort_unstable();
        sequences.iter().rev().nth(overlap).map_or(0, |left_out| left_out.saturating_add(1))
    }

    /// Whether an entry that the broker has announced was read already.
    pub(super) fn has(&self, place: &EntryPlace) -> bool {
        self.0
            .get(&place.subject)
            .is_some_and(|known| known.sequence >= place.sequence && known.time >= place.time)
    }

    /// Whether the complete answer to a read that began at `from` only adds changes to what is known.
    pub(crate) fn is_continued_by(&self, from: u64, entries: &[StreamEntry]) -> bool {
        let found: HashMap<_, _> =
            entries.iter().map(|entry| (&entry.subject, EntryVersion::of(entry))).collect();

        let mut is_same_stream = false;
        for (subject, known) in &self.0 {
            match found.get(subject) {
                Some(version) if version == known => is_same_stream = true,
                Some(version) if version.replaces(*known) => {}
                // The read didn't ask for this entry.
                None if known.sequence < from => {}
                // A known entry is gone or has been replaced by an older one.
                _ => return false,
            }
        }

        // No proof is needed if every known entry was compared, or if there is nothing to add.
        is_same_stream || from == 0 || entries.is_empty()
    }

    /// Records an entry. Returns false if it was known.
    pub(super) fn advance(&mut self, entry: &StreamEntry) -> bool {
        let version = EntryVersion::of(entry);
        self.0.insert(entry.subject.clone(), version) != Some(version)
    }
}
