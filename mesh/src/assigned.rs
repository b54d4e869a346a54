//! Follows the assignments bucket. If controller keys are pinned, only assignments signed with one of them are accepted.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::bus::bucket::{BucketEvent, BucketWatcher};
use crate::bus::seen::{EntryError, Seen};
use crate::bus::{Bus, StreamEntry};
use crate::wire::nkey::PublicNkey;
use crate::wire::plan::{Assignment, read_assignment};
use crate::wire::signature::{HEADER, SignatureError};
use crate::wire::{esc, key};

/// Each batch of changes rewrites the file of serial numbers. To avoid quadratic time, a batch grows until it has one change for
/// this many known serial numbers.
const SERIALS_PER_CHANGE: usize = 16;
/// A batch ends early if no change arrives for this long.
const FLOOD_PAUSE: Duration = Duration::from_millis(20);

/// A change in the assignments bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Assigned {
    /// An assignment is new or changed.
    Put {
        /// Key in the bucket.
        key: String,
        assignment: Box<Assignment>,
        /// The value as stored.
        value: Bytes,
        revision: u64,
    },
    /// An invalid entry was ignored; the previous assignment stays in use.
    Refused {
        key: String,
        /// Set if the signature has the version of another release. Assigning the module again is then not the remedy.
        version: Option<SignatureError>,
    },
    /// An assignment was removed. If keys are pinned, only a signed removal counts.
    Gone(String),
    /// All existing assignments have been sent.
    Loaded,
    /// The bucket was lost or restored from a backup; only sent if keys are pinned. Its valid entries have been sent, but others
    /// may be missing.
    Restored {
        /// Last revision of the bucket after the restore.
        revision: u64,
    },
}

/// Watches the assignments bucket.
pub struct AssignmentWatcher {
    bucket: BucketWatcher,
    bus: Bus,
    pins: Vec<PublicNkey>,
    seen: Seen,
    /// The events of the next batch.
    received: Vec<BucketEvent>,
}

impl AssignmentWatcher {
    /// Watches the assignments of a node, or of all nodes.
    ///
    /// `pins` are the public keys of the controller. If there are any, entries must be signed with one of them. `seen` is the state
    /// saved by earlier runs, which is used to detect replayed entries and restored buckets.
    pub fn new(bus: Bus, node: Option<&str>, pins: Vec<PublicNkey>, seen: Seen) -> Self {
        if pins.is_empty() {
            tracing::warn!(
                "no controller key is configured: assignments in the bucket are trusted without a signature; set `--pin`"
            );
        }
        let keys = node.map_or_else(|| ">".to_owned(), |node| format!("{}.>", esc(node)));
        Self {
            bucket: BucketWatcher::new(bus.clone(), key::ASSIGNMENTS, &keys, seen.clone()),
            bus,
            pins,
            seen,
            received: Vec::new(),
        }
    }

    /// Waits for changes and returns them in order. It is cancel safe.
    pub async fn next(&mut self) -> Vec<Assigned> {
        if self.received.is_empty() {
            self.received = self.bucket.next().await;
        }
        while self.received.len() < self.seen.serials() / SERIALS_PER_CHANGE
            && let Ok(more) = timeout(FLOOD_PAUSE, self.bucket.next()).await
        {
            self.received.extend(more);
        }
        let events = std::mem::take(&mut self.received).into_iter();
        let changes = events.filter_map(|event| self.read(event)).collect();
        // Save before the changes take effect, so that no older assignment is accepted after a crash.
        self.seen.save();
        changes
    }

    fn read(&self, event: BucketEvent) -> Option<Assigned> {
        let is_pinned = !self.pins.is_empty();
        match event {
            BucketEvent::Put { key, entry: Ok(entry), .. }
                if is_pinned && self.removes_nothing(&key, &entry) =>
            {
                None
            }
            BucketEvent::Put { key, revision, entry } => {
                let entry = entry.map_err(|why| (why.to_owned(), None));
                let change = entry.and_then(|entry| self.read_entry(&key, revision, &entry));
                Some(change.unwrap_or_else(|(why, version)| {
                    tracing::warn!(key, why, "ignoring an invalid assignment; the earlier one stays in use");
                    Assigned::Refused { key, version }
                }))
            }
            BucketEvent::Deleted(key) if is_pinned => {
                tracing::warn!(
                    key,
                    "an assignment disappeared without a signed removal; the earlier one stays in use"
                );
                None
            }
            BucketEvent::Deleted(key) => Some(Assigned::Gone(key)),
            BucketEvent::Loaded => Some(Assigned::Loaded),
            BucketEvent::Held { keys, wait, revision } => {
                tracing::warn!(
                    keys,
                    seconds = wait.as_secs(),
                    "the bucket of assignments was lost or restored from a backup: nothing will be removed \
                     for a while. Repeat the assignments made since the backup"
                );
                is_pinned.then_some(Assigned::Restored { revision })
            }
            BucketEvent::NoBucket | BucketEvent::Outdated(_) => None,
        }
    }

    /// True for an unsigned removal of an assignment that was never accepted here.
    fn removes_nothing(&self, key: &str, entry: &StreamEntry) -> bool {
        entry.body.is_none() && entry.headers.get(HEADER).is_none() && !self.seen.has_serial(key)
    }

    /// The error has the reason, and the `version` for [`Assigned::Refused`].
    fn read_entry(
        &self,
        key: &str,
        revision: u64,
        entry: &StreamEntry,
    ) -> Result<Assigned, (String, Option<SignatureError>)> {
        let value = entry.body.clone().filter(|body| !body.is_empty());
        let read = value.as_deref().map(|value| read_assignment(key, value)).transpose();
        let read = read.map_err(|fault| (fault.to_string(), None))?;
        if !self.pins.is_empty() {
            self.seen.verify_entry(&self.bus.trusted(&self.pins), key, entry).map_err(
                |error| match error {
                    EntryError::Signature(
                        version @ (SignatureError::Outdated | SignatureError::Newer(_)),
                    ) => (error.to_string(), Some(version)),
                    _ => (error.to_string(), None),
                },
            )?;
        }
        let (Some(value), Some((assignment, unknown))) = (value, read) else {
            return Ok(Assigned::Gone(key.to_owned()));
        };
        for place in unknown {
            tracing::warn!(key, place, "ignoring an unknown member of a plan");
        }
        Ok(Assigned::Put { key: key.to_owned(), assignment: Box::new(assignment), value, revision })
    }
}
