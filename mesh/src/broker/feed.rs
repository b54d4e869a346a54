//! Follows a machine's part of all buckets at once.
//!
//! The broker copies the buckets into one stream that is sorted by machine. Watchers get the same events as
//! from the buckets, with the original subjects and revisions, so signatures stay valid.
//!
//! Each watcher gets a snapshot first, and then the changes. Changes are sent while `entries` is locked, so
//! the two neither overlap nor leave a gap.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quartermaster_mesh_proto::accounts::matches;
use quartermaster_mesh_proto::{esc, key};
use tokio::sync::{broadcast, mpsc};

use super::consumer::{SendResult, watch_stream};
use super::{BrokerConnection, StreamEntry, StreamEvent, StreamFilter};

/// Number of events that a watcher may lag behind. After that, it gets a new snapshot.
const QUEUE: usize = 64;

/// What the watchers of a feed are told.
#[derive(Debug, Clone)]
enum FeedUpdate {
    Change {
        subject: String,
        event: StreamEvent,
    },
    /// All entries were replaced, so each watcher needs a new snapshot.
    Reloaded,
}

/// All existing entries of the machine, while they are being received.
struct FeedSnapshot {
    /// Number of entries that are still to come.
    left: u64,
    received: BTreeMap<String, StreamEvent>,
}

#[derive(Debug)]
pub(crate) struct MachineFeed {
    /// The escaped name of the machine.
    node: String,
    /// The last entry of each subject; `None` until the first snapshot is complete.
    entries: Mutex<Option<BTreeMap<String, StreamEvent>>>,
    /// Sent while `entries` is locked, so that a watcher's snapshot and its changes neither overlap nor leave
    /// a gap.
    changes: broadcast::Sender<FeedUpdate>,
}

impl MachineFeed {
    pub(crate) fn new(node: &str) -> Self {
        Self { node: esc(node), entries: Mutex::default(), changes: broadcast::Sender::new(QUEUE) }
    }

    /// Whether the feed has the entries of this target: the vault's announcements of changed secrets, or keys
    /// that begin with this machine's name.
    pub(super) fn contains(&self, target: &StreamFilter) -> bool {
        target.stream == key::CHANGED_STREAM || matches(&format!("$KV.*.{}.>", self.node), &target.filter)
    }

    /// Receives the entries. Never ends.
    pub(crate) async fn run(&self, connection: &BrokerConnection) {
        let filter = connection.account().machine_filter().unwrap_or_default();
        let target = StreamFilter { stream: key::MACHINES.to_owned(), filter, is_bucket: true };
        let (sender, events) = mpsc::channel(QUEUE);
        tokio::join!(watch_stream(connection.clone(), target, sender), self.receive(events));
    }

    /// Keeps `entries` up to date. A misdirected entry means nothing, but counts towards the snapshot.
    async fn receive(&self, mut events: mpsc::Receiver<StreamEvent>) {
        let mut snapshot: Option<FeedSnapshot> = None;
        let mut position = 0;

        while let Some(mut event) = events.recv().await {
            match &mut event {
                StreamEvent::Begun(left) => {
                    snapshot = Some(FeedSnapshot { left: *left, received: BTreeMap::new() });
                    position = 0;
                }
                // Watchers keep the old entries until the next snapshot is complete.
                StreamEvent::Lost | StreamEvent::NoBucket => snapshot = None,
                StreamEvent::Entry(entry) | StreamEvent::Misdirected(entry) => {
                    // After its snapshot, a consumer repeats what was written while it was created. The
                    // stream keeps two entries of a subject, so that can be one which the snapshot has
                    // replaced.
                    let is_repeated = entry.revision <= position;
                    position = position.max(entry.revision);

                    let subject = if is_repeated { None } else { restore_origin(entry) };
                    if let Some(snapshot) = &mut snapshot {
                        snapshot.left -= 1;
                        if let Some(subject) = subject {
                            snapshot.received.insert(subject, event);
                        }
                    } else if let Some(subject) = subject {
                        self.publish_change(subject, event);
                    }
                }
            }

            if let Some(complete) = snapshot.take_if(|snapshot| snapshot.left == 0) {
                let mut entries = self.entries.lock();
                *entries = Some(complete.received);
                let _ = self.changes.send(FeedUpdate::Reloaded);
            }
        }
    }

    fn publish_change(&self, subject: String, event: StreamEvent) {
        if let Some(entries) = &mut *self.entries.lock() {
            entries.insert(subject.clone(), event.clone());
            // This only fails if nobody watches.
            let _ = self.changes.send(FeedUpdate::Change { subject, event });
        }
    }

    /// Sends the events of one bucket until the receiver is dropped.
    #[expect(clippy::result_large_err, reason = "the channel returns the event, and only once")]
    pub(super) async fn forward(&self, target: &StreamFilter, out: &mpsc::Sender<StreamEvent>) -> SendResult {
        loop {
            let (snapshot, mut changes) = {
                let entries = self.entries.lock();
                let selected = entries.as_ref().map(|entries| {
                    let selected = entries.iter().filter(|(subject, _)| matches(&target.filter, subject));
                    selected.map(|(_, event)| event.clone()).collect::<Vec<_>>()
                });
                (selected, self.changes.subscribe())
            };
            if let Some(snapshot) = snapshot {
                out.send(StreamEvent::Begun(snapshot.len() as u64)).await?;
                for event in snapshot {
                    out.send(event).await?;
                }
            }

            // After a reload, or if this watcher has lagged too far, it begins again with a snapshot.
            while let Ok(FeedUpdate::Change { subject, event }) = changes.recv().await {
                if matches(&target.filter, &subject) {
                    out.send(event).await?;
                }
            }
        }
    }
}

/// The revision that a copied entry has in its bucket.
pub(super) fn source_revision(entry: &StreamEntry) -> Option<u64> {
    // The header begins with the name of the source stream and the sequence number there.
    let source = entry.headers.get_last("Nats-Stream-Source")?;
    source.as_str().split(' ').nth(1)?.parse().ok()
}

/// Gives an entry the subject and the revision that it has in its bucket. Returns the subject.
fn restore_origin(entry: &mut StreamEntry) -> Option<String> {
    entry.revision = source_revision(entry)?;

    // The subject is `mesh-machines.NODE.BUCKET.REST`.
    let mut tokens = entry.subject.splitn(4, '.').skip(1);
    let node = tokens.next()?;
    let bucket = tokens.next()?;
    let rest = tokens.next()?;

    entry.subject = match bucket {
        // The vault addresses its announcements to the account of the machine's client.
        key::CHANGED_STREAM => format!("{}.provisioner.{node}.{rest}", key::SECRET_CHANGED),
        _ => key::kv_subject(bucket, &format!("{node}.{rest}")),
    };
    Some(entry.subject.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replaced_entry_does_not_return() {
        let entry = |sequence: u64, body: Option<&'static str>| {
            let mut headers = async_nats::HeaderMap::new();
            headers.insert("Nats-Stream-Source", format!("KV_b {sequence}"));
            let subject = "mesh-machines.web1.b.title".to_owned();
            StreamEvent::Entry(StreamEntry {
                subject,
                revision: sequence,
                time: 1,
                headers,
                body: body.map(Into::into),
            })
        };
        let (sender, events) = mpsc::channel(QUEUE);
        for event in [StreamEvent::Begun(1), entry(8, None), entry(7, Some("deleted"))] {
            sender.send(event).await.unwrap();
        }
        drop(sender);

        let feed = MachineFeed::new("web1");
        feed.receive(events).await;
        let entries = feed.entries.lock().take().unwrap();
        assert!(matches!(entries["$KV.b.web1.title"], StreamEvent::Entry(StreamEntry { body: None, .. })));
    }
}
