//! Follows a machine's part of all buckets with a single consumer.
//!
//! The broker copies the buckets into one stream that is sorted by machine. Watchers get the same events as from the buckets, with
//! the original subjects and revisions, so signatures stay valid.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::sync::{broadcast, mpsc};

use super::consumer::{SendResult, watch_stream};
use super::{Bus, StreamEntry, StreamEvent, StreamFilter};
use crate::lock;
use crate::wire::accounts::matches;
use crate::wire::{esc, key};

/// Number of events that a watcher may lag behind. After that, it gets a new snapshot.
const QUEUE: usize = 64;

#[derive(Debug)]
pub(crate) struct MachineFeed {
    /// The escaped name of the machine.
    node: String,
    /// The last entry of each subject; `None` until the first snapshot is complete.
    entries: Mutex<Option<BTreeMap<String, StreamEvent>>>,
    /// Changes with their subjects; `None` after a new snapshot. Sent while `entries` is locked.
    changes: broadcast::Sender<Option<(String, StreamEvent)>>,
}

impl MachineFeed {
    pub(crate) fn new(node: &str) -> Self {
        Self { node: esc(node), entries: Mutex::default(), changes: broadcast::Sender::new(QUEUE) }
    }

    pub(super) fn contains(&self, target: &StreamFilter) -> bool {
        target.stream == key::CHANGED_STREAM || matches(&format!("$KV.*.{}.>", self.node), &target.filter)
    }

    /// Receives the entries. Never ends.
    pub(crate) async fn run(&self, bus: &Bus) {
        let filter = bus.account().machine_filter().unwrap_or_default();
        let target = StreamFilter { stream: key::MACHINES.to_owned(), filter, is_bucket: true };
        let (sender, mut events) = mpsc::channel(QUEUE);
        let receive = async {
            // The number of entries that are still to come, and those received.
            let mut snapshot = None;
            while let Some(mut event) = events.recv().await {
                match &mut event {
                    StreamEvent::Begun(left) => snapshot = Some((*left, BTreeMap::new())),
                    StreamEvent::Lost | StreamEvent::NoBucket => snapshot = None,
                    StreamEvent::Entry(entry) | StreamEvent::Misdirected(entry) => {
                        let change = restore(entry).map(|subject| (subject, event));
                        if let Some((left, received)) = &mut snapshot {
                            *left -= 1;
                            received.extend(change);
                        } else if let (Some(entries), true) = (&mut *lock(&self.entries), change.is_some()) {
                            entries.extend(change.clone());
                            let _ = self.changes.send(change);
                        }
                    }
                }
                if let Some((_, received)) = snapshot.take_if(|(left, _)| *left == 0) {
                    let mut entries = lock(&self.entries);
                    *entries = Some(received);
                    let _ = self.changes.send(None);
                }
            }
        };
        tokio::join!(watch_stream(bus.clone(), target, sender), receive);
    }

    /// Sends the events of one bucket until the receiver is dropped.
    pub(super) async fn forward(&self, target: &StreamFilter, out: &mpsc::Sender<StreamEvent>) -> SendResult {
        loop {
            let (snapshot, mut changes) = {
                let entries = lock(&self.entries);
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
            while let Ok(Some((subject, event))) = changes.recv().await {
                if matches(&target.filter, &subject) {
                    out.send(event).await?;
                }
            }
        }
    }
}

/// Gives an entry the subject and the revision that it has in its bucket. Returns the subject.
fn restore(entry: &mut StreamEntry) -> Option<String> {
    entry.revision =
        entry.headers.get_last("Nats-Stream-Source")?.as_str().split(' ').nth(1)?.parse().ok()?;
    let mut tokens = entry.subject.splitn(4, '.').skip(1);
    let (node, bucket, rest) = (tokens.next()?, tokens.next()?, tokens.next()?);
    entry.subject = match bucket {
        key::CHANGED_STREAM => format!("{}.provisioner.{node}.{rest}", key::SECRET_CHANGED),
        _ => key::kv_subject(bucket, &format!("{node}.{rest}")),
    };
    Some(entry.subject.clone())
}
