//! Follows the assignments bucket. If keys of the controller are pinned, only entries signed with one of them
//! are accepted.
//!
//! The last serial number of each key is saved in a file before a change takes effect, so that nobody can
//! replay an older assignment, even after a crash. Changes are returned in batches, because each batch writes
//! that file.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::{Assignment, read_assignment};
use quartermaster_mesh_proto::signature::{HEADER, SignatureError, claimed_serial};
use quartermaster_mesh_proto::transition::{self, Arrival, Transition};
use quartermaster_mesh_proto::{FieldError, esc, key};
use tokio::time::{Instant, timeout, timeout_at};

use crate::broker::bucket::{BucketEvent, BucketWatcher};
use crate::broker::seen::{EntryError, SeenVersions};
use crate::broker::{BrokerConnection, StreamEntry};

/// Each batch of changes rewrites the file of serial numbers. To avoid quadratic time, a batch grows until it
/// has one change for this many known serial numbers.
const SERIALS_PER_CHANGE: usize = 16;
/// A batch ends early if no change arrives for this long.
const BATCH_IDLE_TIMEOUT: Duration = Duration::from_millis(20);
/// The least time between two batches, for each known serial number. It limits the cost of changes that
/// trickle in.
const BATCH_INTERVAL_PER_SERIAL: Duration = Duration::from_micros(10);
const MAX_BATCH_INTERVAL: Duration = Duration::from_secs(1);

/// A change in the assignments bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Assigned {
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
        /// Set if the signature has the version of another release. Assigning the module again is then not
        /// the fix.
        version: Option<SignatureError>,
    },
    /// An assignment was removed. If keys are pinned, only a signed removal counts.
    Gone(String),
    /// All existing assignments have been sent.
    Loaded,
    /// The bucket was lost or restored from a backup; only sent if keys are pinned. Its valid entries have
    /// been sent, but others may be missing.
    Restored {
        /// Last revision of the bucket after the restore.
        revision: u64,
    },
}

/// Why an entry of the bucket is ignored.
#[derive(Debug, thiserror::Error)]
enum AssignmentRefusal {
    #[error(transparent)]
    Content(FieldError),
    #[error(transparent)]
    Transition(SignatureError),
    #[error(transparent)]
    Entry(EntryError),
    /// The watcher of the bucket has already found it invalid.
    #[error("{0}")]
    Unreadable(&'static str),
}

impl AssignmentRefusal {
    /// The `version` for [`Assigned::Refused`].
    const fn version(&self) -> Option<SignatureError> {
        match self {
            Self::Entry(EntryError::Signature(
                version @ (SignatureError::Outdated | SignatureError::Newer(_)),
            )) => Some(*version),
            _ => None,
        }
    }
}

/// Watches the assignments bucket.
pub(crate) struct AssignmentWatcher {
    bucket: BucketWatcher,
    connection: BrokerConnection,
    pins: Vec<PublicNkey>,
    seen_versions: SeenVersions,
    /// The events of the next batch.
    received: Vec<BucketEvent>,
    earliest_batch_end: Instant,
    /// By module: the serial number of its last accepted entry, why it changed, and which files move. `None`
    /// if the assignments of all machines are watched.
    arrivals: Option<BTreeMap<String, Arrival>>,
}

impl AssignmentWatcher {
    /// Watches the assignments of a node, or of all nodes.
    ///
    /// If there are `pins`, entries must be signed with one of them.
    pub(crate) fn new(
        connection: BrokerConnection,
        node: Option<&str>,
        pins: Vec<PublicNkey>,
        seen_versions: SeenVersions,
    ) -> Self {
        if pins.is_empty() {
            tracing::warn!(
                "no controller key is pinned, so assignments on the broker are trusted without a signature; \
                 set `--pin` to the controller's public key"
            );
        }

        let keys = node.map_or_else(|| ">".to_owned(), |node| format!("{}.>", esc(node)));
        Self {
            bucket: BucketWatcher::new(connection.clone(), key::ASSIGNMENTS, &keys, seen_versions.clone()),
            connection,
            pins,
            seen_versions,
            received: Vec::new(),
            earliest_batch_end: Instant::now(),
            arrivals: node.is_some().then(BTreeMap::new),
        }
    }

    /// Waits for changes and returns them in order. It is cancel safe.
    pub(crate) async fn next(&mut self) -> Vec<Assigned> {
        if self.received.is_empty() {
            self.received = self.bucket.next().await;
        }

        while Instant::now() < self.earliest_batch_end
            && let Ok(more) = timeout_at(self.earliest_batch_end, self.bucket.next()).await
        {
            self.received.extend(more);
        }
        while self.received.len() < self.seen_versions.serial_count() / SERIALS_PER_CHANGE
            && let Ok(more) = timeout(BATCH_IDLE_TIMEOUT, self.bucket.next()).await
        {
            self.received.extend(more);
        }

        let events = std::mem::take(&mut self.received).into_iter();
        let changes = events.filter_map(|event| self.read(event)).collect();
        // Save before the changes take effect, so that no older assignment is accepted after a crash.
        self.seen_versions.save();

        let interval = BATCH_INTERVAL_PER_SERIAL
            .saturating_mul(self.seen_versions.serial_count().try_into().unwrap_or(u32::MAX));
        self.earliest_batch_end = Instant::now() + interval.min(MAX_BATCH_INTERVAL);
        changes
    }

    /// What came with the entries that were accepted since the last call, by module.
    pub(crate) fn take_arrivals(&mut self) -> BTreeMap<String, Arrival> {
        self.arrivals.as_mut().map_or_default(std::mem::take)
    }

    /// Reads the serial number of an entry, and its header that says why it changes and which files move.
    fn read_arrival(&self, entry: &StreamEntry) -> Result<Arrival, SignatureError> {
        let serial = entry.headers.get(HEADER).and_then(|header| claimed_serial(header.as_str()));
        let mut arrival = Arrival { serial: serial.unwrap_or_default(), ..Arrival::default() };
        let Some(header) = entry.headers.get(transition::HEADER) else { return Ok(arrival) };

        if !self.pins.is_empty() {
            Transition::verify(
                header.as_str(),
                &self.connection.trusted(&self.pins),
                arrival.serial,
                &entry.subject,
            )?;
        }
        arrival.transition = Transition::read(header.as_str()).ok_or(SignatureError::Malformed)?;
        Ok(arrival)
    }

    fn read(&mut self, event: BucketEvent) -> Option<Assigned> {
        let is_pinned = !self.pins.is_empty();
        match event {
            // An unsigned removal is normally refused, but here there is no assignment to protect or to warn
            // about.
            BucketEvent::Put { key, entry: Ok(entry), .. }
                if is_pinned && self.removes_nothing(&key, &entry) =>
            {
                None
            }
            BucketEvent::Put { key, revision, entry } => {
                let entry = entry.map_err(AssignmentRefusal::Unreadable);
                match entry.and_then(|entry| self.read_entry(&key, revision, &entry)) {
                    Ok(change) => Some(change),
                    Err(refusal) => {
                        let why = refusal.to_string();
                        tracing::warn!(
                            key,
                            why,
                            "ignoring an invalid module assignment; the previous assignment stays in use"
                        );
                        Some(Assigned::Refused { key, version: refusal.version() })
                    }
                }
            }
            // Deleting an entry takes no signing key, so it must not remove a machine's files.
            BucketEvent::Deleted(key) if is_pinned => {
                tracing::warn!(
                    key,
                    "a module assignment disappeared from the broker without a signed removal; the previous \
                     assignment stays in use"
                );
                None
            }
            BucketEvent::Deleted(key) => Some(Assigned::Gone(key)),
            BucketEvent::Loaded => Some(Assigned::Loaded),
            BucketEvent::Held { keys, wait, revision } => {
                tracing::warn!(
                    keys,
                    seconds = wait.as_secs(),
                    "the broker's bucket of assignments was lost or restored from a backup, so module \
                     removals are paused for a while. Repeat the assignments made since the backup"
                );

                // With pins, the delayed removals will be ignored anyway, so callers needn't wait for them.
                is_pinned.then_some(Assigned::Restored { revision })
            }
            // After `Outdated`, the last entry that was seen stays valid.
            BucketEvent::NoBucket | BucketEvent::Outdated(_) => None,
        }
    }

    /// True for an unsigned removal of an assignment that was never accepted here.
    fn removes_nothing(&self, key: &str, entry: &StreamEntry) -> bool {
        entry.body.is_none() && entry.headers.get(HEADER).is_none() && !self.seen_versions.has_serial(key)
    }

    /// Parses and verifies an assignment, or its removal if the entry is empty.
    fn read_entry(
        &mut self,
        key: &str,
        revision: u64,
        entry: &StreamEntry,
    ) -> Result<Assigned, AssignmentRefusal> {
        let value = entry.body.clone().filter(|body| !body.is_empty());
        let read = value.as_deref().map(|value| read_assignment(key, value)).transpose();
        let read = read.map_err(AssignmentRefusal::Content)?;
        let arrival = self.read_arrival(entry).map_err(AssignmentRefusal::Transition)?;

        // This check comes last, because it also records the serial number.
        if !self.pins.is_empty() {
            let trusted = self.connection.trusted(&self.pins);
            self.seen_versions
                .verify_and_record_entry(&trusted, key, entry)
                .map_err(AssignmentRefusal::Entry)?;
        }

        if let Some(arrivals) = &mut self.arrivals
            && let Some([_, module]) = key::parts(key)
        {
            arrivals.insert(module, arrival);
        }

        let (Some(value), Some((assignment, unknown))) = (value, read) else {
            return Ok(Assigned::Gone(key.to_owned()));
        };
        for place in unknown {
            tracing::warn!(key, place, "ignoring an unknown field in a module's plan");
        }
        Ok(Assigned::Put { key: key.to_owned(), assignment: Box::new(assignment), value, revision })
    }
}
