//! Reads and watches streams with consumers of our own. They are named after the account, so that a login has at most one on a
//! stream, and recreated whenever an entry may have been missed.

use std::time::Duration;

use async_nats::Subscriber;
use bytes::Bytes;
use futures::StreamExt as _;
use quartermaster_proto::mesh::{
    accounts::{self, Account},
    key,
};
use tokio::{sync::mpsc, time::timeout};
use uuid::Uuid;

use super::{
    connect::Bus,
    frames::{self, ConsumerError, DeliverPolicy, Delivered, StreamEntry},
};
use crate::backoff::Backoff;

/// Timeout for the broker's response.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// The consumer is considered lost after two missed heartbeats.
const SILENCE_LIMIT: Duration = Duration::from_secs(11);
/// Timeout for the next entry of [`read_all`].
const NEXT_LIMIT: Duration = Duration::from_secs(10);

/// The part of a stream to watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamFilter {
    pub stream: String,
    /// Subject filter. The account has the permission for exactly this filter.
    pub filter: String,
    /// True for a bucket, where responses of the broker itself must be told apart from entries.
    pub is_bucket: bool,
}

impl StreamFilter {
    /// Selects the keys of a bucket that match a NATS subject filter.
    pub fn bucket(bucket: &str, keys: &str) -> Self {
        Self { stream: accounts::kv_stream(bucket), filter: key::kv_subject(bucket, keys), is_bucket: true }
    }
}

/// An event of a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamEvent {
    /// A snapshot with this many entries begins.
    Begun(u64),
    /// An entry of the snapshot, or a change.
    Entry(StreamEntry),
    /// A response of the broker in a bucket. It counts as an entry of the snapshot but has no other meaning.
    Misdirected(StreamEntry),
    /// Entries may have been missed. A new snapshot follows.
    Lost,
    /// The bucket doesn't exist. The watcher retries.
    NoBucket,
}

/// Watches until the receiver is dropped. The channel is bounded: a slow receiver blocks the watcher, and if the broker then
/// drops entries, the gap is detected.
pub async fn watch(bus: Bus, target: StreamFilter, out: mpsc::Sender<StreamEvent>) {
    match bus.feed.as_ref().filter(|feed| feed.contains(&target)) {
        Some(feed) => drop(feed.forward(&target, &out).await),
        None => watch_stream(bus, target, out).await,
    }
}

/// Accounts that several processes use at once need a new name for each consumer. The others are only allowed their `own`.
fn consumer_name(bus: &Bus, own: fn(&Account) -> String) -> String {
    match bus.account() {
        Account::Controller | Account::Service | Account::State => Uuid::new_v4().simple().to_string(),
        account => own(account),
    }
}

pub(super) async fn watch_stream(bus: Bus, target: StreamFilter, out: mpsc::Sender<StreamEvent>) {
    let name = consumer_name(&bus, Account::follower);
    let mut failed: u32 = 0;
    loop {
        let ended = match begin(&bus, &target, &name, DeliverPolicy::LastPerSubject).await {
            Ok((inbox, pending)) => {
                failed = 0;
                listen(&bus, &target, inbox, pending, &out).await
            }
            Err(ConsumerError::NoStream) => out.send(StreamEvent::NoBucket).await,
            Err(error) => {
                tracing::debug!(stream = target.stream, %error, "could not watch a bucket, will retry");
                Ok(())
            }
        };
        if ended.is_err() || out.is_closed() {
            return;
        }
        let mut connects = bus.connects();
        connects.mark_unchanged();
        tokio::select! {
            () = tokio::time::sleep(Backoff::NO_ANSWER.delay(failed)) => {}
            _ = connects.changed() => {}
            () = out.closed() => return,
        }
        failed = failed.saturating_add(1);
    }
}

/// Creates the consumer with this name. Returns its subscription and the number of entries in its snapshot.
async fn begin(
    bus: &Bus,
    target: &StreamFilter,
    name: &str,
    policy: DeliverPolicy,
) -> Result<(Subscriber, u64), ConsumerError> {
    let client = bus.client();
    let deliver = client.new_inbox();
    let inbox = client.subscribe(deliver.clone()).await.map_err(|_| ConsumerError::Unreadable)?;
    let StreamFilter { stream, filter, .. } = target;
    let request = frames::create(stream, name, filter, &deliver, policy);
    let ask = async |subject: String, body: Bytes| {
        let answer = timeout(ANSWER_LIMIT, client.request(subject, body)).await;
        answer.ok().and_then(Result::ok).map(|answer| answer.payload).ok_or(ConsumerError::Unreadable)
    };
    let subject = accounts::create(stream, name, filter);
    let mut answer = ask(subject.clone(), request.clone()).await?;
    if frames::created(&answer) == Err(ConsumerError::Taken) {
        // The consumer is left over from a lost connection or an earlier run.
        ask(accounts::delete(stream, name), Bytes::new()).await?;
        answer = ask(subject, request).await?;
    }
    Ok((inbox, frames::created(&answer)?))
}

pub(super) type SendResult = Result<(), mpsc::error::SendError<StreamEvent>>;

async fn listen(
    bus: &Bus,
    target: &StreamFilter,
    mut inbox: Subscriber,
    pending: u64,
    out: &mpsc::Sender<StreamEvent>,
) -> SendResult {
    let mut connects = bus.connects();
    connects.mark_unchanged();
    out.send(StreamEvent::Begun(pending)).await?;
    let mut last = 0;
    loop {
        let next = tokio::select! {
            next = timeout(SILENCE_LIMIT, inbox.next()) => next,
            _ = connects.changed() => return out.send(StreamEvent::Lost).await,
            () = out.closed() => return Ok(()),
        };
        let Ok(Some(message)) = next else { return out.send(StreamEvent::Lost).await };
        match frames::delivered(message) {
            Delivered::Entry { sequence, entry } if sequence == last + 1 => {
                last = sequence;
                let is_misdirected = target.is_bucket && frames::is_misdirected(&entry);
                let event =
                    if is_misdirected { StreamEvent::Misdirected(entry) } else { StreamEvent::Entry(entry) };
                out.send(event).await?;
            }
            Delivered::Alive(delivered) if delivered == last => {}
            Delivered::Other => {}
            Delivered::Entry { .. } | Delivered::Alive(_) => return out.send(StreamEvent::Lost).await,
        }
    }
}

/// Returns at most `most` entries of a target, in order. An account can read only one thing from a stream at a time, because the
/// next read takes over its consumer.
///
/// # Errors
/// The stream doesn't exist, the broker doesn't respond, an entry was lost, or the bodies are longer than `limit` bytes in total.
pub async fn read_all(
    bus: &Bus,
    target: &StreamFilter,
    policy: DeliverPolicy,
    most: u64,
    limit: usize,
) -> Result<Vec<StreamEntry>, ConsumerError> {
    let name = consumer_name(bus, Account::reader);
    let (mut inbox, pending) = begin(bus, target, &name, policy).await?;
    let (mut found, mut length) = (Vec::new(), 0);
    for number in 1..=pending.min(most) {
        let entry = loop {
            let next =
                timeout(NEXT_LIMIT, inbox.next()).await.ok().flatten().ok_or(ConsumerError::Unreadable)?;
            match frames::delivered(next) {
                Delivered::Entry { sequence, entry } if sequence == number => break entry,
                Delivered::Entry { .. } => return Err(ConsumerError::Unreadable),
                Delivered::Alive(_) | Delivered::Other => {}
            }
        };
        length += entry.body.as_ref().map_or(0, Bytes::len);
        if length > limit {
            return Err(ConsumerError::Unreadable);
        }
        found.push(entry);
    }
    // Otherwise, the broker would keep it for half a minute, which adds up when thousands of machines start.
    let deleted = bus.client().request(accounts::delete(&target.stream, &name), Bytes::new());
    let _ = timeout(ANSWER_LIMIT, deleted).await;
    Ok(found)
}
