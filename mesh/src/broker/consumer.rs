//! Reads and watches streams with consumers of our own. They are named after the account, so that an account has at
//! most one on a stream, and recreated whenever an entry may have been missed.
//!
//! A watcher first gets a snapshot, and then the changes. The broker numbers its deliveries and sends
//! heartbeats while it is idle, so a gap or a silence shows that something was missed. But replacing the
//! consumers of a late broker would add to its load, so a silent one gets more time unless JetStream promptly
//! answers another request.
//!
//! A machine that has joined reads through `serve` instead (`relay`), and only falls back to a consumer.

use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, push};
use async_nats::jetstream::stream::ConsumerCreateStrictErrorKind;
use async_nats::{HeaderMap, Message, Subscriber, jetstream};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::misdirected::{BROKER_HEADERS, is_broker_answer};
use quartermaster_mesh_proto::{accounts, key};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::BrokerConnection;
use super::relay::{self, RelayError};
use crate::broker::backoff::RetryDelays;
use crate::logged::OrLog as _;

/// How often an idle consumer sends a heartbeat.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// Time after which the broker deletes a consumer without subscribers.
const INACTIVE_THRESHOLD: Duration = Duration::from_secs(30);
/// The status of heartbeats and of requests for flow control.
const CONTROL_STATUS: u16 = 100;
/// A consumer is considered lost after two missed heartbeats and this, unless the broker is late with
/// everything.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(1);
/// How often in a row a late broker is given more time.
const MAX_SILENCE_EXTENSIONS: u32 = 3;
/// Timeout for the next entry of [`read_all`].
const NEXT_ENTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How many consumers [`open_consumer`] asks a cluster for at most, and how long it waits before it asks for the
/// next one.
const CLUSTER_ATTEMPTS: u32 = 10;
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_secs(1);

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

/// Watches until the receiver is dropped. The channel is bounded: a slow receiver blocks the watcher, and if
/// the broker then drops entries, the gap is detected.
pub async fn watch(connection: BrokerConnection, target: StreamFilter, out: mpsc::Sender<StreamEvent>) {
    // A joined machine receives its part of all buckets in one stream, the feed, which its watchers share.
    match connection.feed.as_ref().filter(|feed| feed.contains(&target)) {
        Some(feed) => drop(feed.forward(&target, &out).await),
        None => watch_stream(connection, target, out).await,
    }
}

pub(super) async fn watch_stream(
    connection: BrokerConnection,
    target: StreamFilter,
    out: mpsc::Sender<StreamEvent>,
) {
    match relay::request_for(&connection, &target, false) {
        Some(request) => Box::pin(relay::follow(&connection, &target, request, &out)).await,
        None => Box::pin(watch_with_consumer(connection, target, out)).await,
    }
}

pub(super) async fn watch_with_consumer(
    connection: BrokerConnection,
    target: StreamFilter,
    out: mpsc::Sender<StreamEvent>,
) {
    let mut failures: u32 = 0;
    loop {
        connection.log_old_broker_once();
        let ended = match open_consumer(
            &connection,
            &target,
            Account::follower,
            DeliverPolicy::LastPerSubject,
        )
        .await
        {
            Ok(OpenConsumer { inbox, pending, .. }) => {
                failures = 0;
                forward_deliveries(&connection, &target, inbox, pending, &out).await
            }
            Err(ConsumerError::NoStream) => out.send(StreamEvent::NoBucket).await,
            Err(error) => {
                tracing::debug!(component = "client", stream = target.stream, %error, "could not watch a bucket, will retry");
                Ok(())
            }
        };
        if ended.is_err() || out.is_closed() {
            return;
        }

        let mut connects = connection.connects();
        connects.mark_unchanged();
        tokio::select! {
            () = tokio::time::sleep(RetryDelays::NO_ANSWER.delay(failures)) => {}
            _ = connects.changed() => {}
            () = out.closed() => return,
        }
        failures = failures.saturating_add(1);
    }
}

/// A new consumer.
struct OpenConsumer {
    name: String,
    inbox: Subscriber,
    /// The number of entries in its snapshot.
    pending: u64,
}

/// Creates a consumer. The accounts of operators and of `serve` are used by several processes at once, and
/// need a new name for each. The others are only allowed their `fixed_name`.
///
/// Before nats-server 2.15, a cluster keeps placing consumers on a crashed broker for minutes, and such a
/// request gets no reply. Accounts that may choose names therefore send further requests, and use the first
/// consumer that is created.
async fn open_consumer(
    connection: &BrokerConnection,
    target: &StreamFilter,
    fixed_name: fn(&Account) -> String,
    policy: DeliverPolicy,
) -> Result<OpenConsumer, ConsumerError> {
    let may_choose_names = connection.account().manages_streams();
    if !may_choose_names {
        return open_named_consumer(connection, target, fixed_name(connection.account()), policy).await;
    }

    let attempts = if connection.is_clustered() { CLUSTER_ATTEMPTS } else { 1 };
    let attempt = |number| async move {
        if number > 0 {
            tokio::time::sleep(NEXT_ATTEMPT_DELAY * number).await;
        }
        open_named_consumer(connection, target, Uuid::new_v4().simple().to_string(), policy).await
    };

    let mut open: FuturesUnordered<_> = (0..attempts).map(attempt).collect();
    while let Some(result) = open.next().await {
        if !matches!(result, Err(ConsumerError::Unreadable)) {
            return result;
        }
    }
    Err(ConsumerError::Unreadable)
}

async fn open_named_consumer(
    connection: &BrokerConnection,
    target: &StreamFilter,
    name: String,
    policy: DeliverPolicy,
) -> Result<OpenConsumer, ConsumerError> {
    let client = connection.client();
    let deliver = client.new_inbox();
    let inbox =
        client.subscribe(deliver.clone()).await.or_log("subscribe").ok_or(ConsumerError::Unreadable)?;

    let StreamFilter { stream, filter, .. } = target;
    let config = push::Config {
        name: Some(name.clone()),
        deliver_subject: deliver,
        deliver_policy: policy,
        ack_policy: AckPolicy::None,
        filter_subject: filter.clone(),
        idle_heartbeat: heartbeat(connection, target),
        inactive_threshold: INACTIVE_THRESHOLD,
        // Only large reads get flow control, and only while the broker lets this account reply to it.
        flow_control: connection.uses_flow_control(target),
        max_deliver: 1,
        memory_storage: true,
        num_replicas: 1,
        ..push::Config::default()
    };

    // No reply comes over a new connection, so a machine stops waiting for it. But a request that is made
    // without a connection is sent over the next one.
    let ends_with_connection = is_machine(connection) && connection.is_connected();
    let reconnected = connection.reconnected();
    let pending = tokio::select! {
        pending = create_or_replace(connection, stream, &name, &config) => pending?,
        () = reconnected, if ends_with_connection => return Err(ConsumerError::Unreadable),
    };
    Ok(OpenConsumer { name, inbox, pending })
}

/// Returns the number of entries in the new consumer's snapshot.
async fn create_or_replace(
    connection: &BrokerConnection,
    stream: &str,
    name: &str,
    config: &push::Config,
) -> Result<u64, ConsumerError> {
    let pending = create(connection, stream, config).await;
    if pending != Err(ConsumerError::Taken) {
        return pending;
    }

    // The consumer is left over from a lost connection or an earlier run. If it stays, the next attempt says
    // so.
    jetstream_with_extended_timeout(connection)
        .delete_consumer_from_stream(name, stream)
        .await
        .or_log("delete a consumer");
    create(connection, stream, config).await
}

async fn create(
    connection: &BrokerConnection,
    stream: &str,
    config: &push::Config,
) -> Result<u64, ConsumerError> {
    let began = Instant::now();
    let created = jetstream_with_extended_timeout(connection)
        .create_consumer_strict_on_stream(config.clone(), stream)
        .await;
    if is_machine(connection) && connection.is_connected() {
        // A slow reply extends this machine's timeouts, so that its retries don't swamp a busy broker.
        connection.timeout_extension.note(began.elapsed());
    }

    let consumer = created.map_err(|error| ConsumerError::from(error.kind()))?;
    Ok(consumer.cached_info().num_pending)
}

/// The timeout is longer while the brokers are slow.
fn jetstream_with_extended_timeout(connection: &BrokerConnection) -> jetstream::Context {
    let mut context = connection.jetstream().clone();
    context.set_timeout(super::JETSTREAM_TIMEOUT + connection.timeout_extension.extra());
    context
}

/// Whether this is one of the two programs that run on every machine: the client or the engine.
const fn is_machine(connection: &BrokerConnection) -> bool {
    matches!(connection.account(), Account::Client { .. } | Account::Engine { .. })
}

/// The interval of an idle consumer's heartbeats. It is longer for the registry: every joined machine follows
/// it, and it rarely changes.
fn heartbeat(connection: &BrokerConnection, target: &StreamFilter) -> Duration {
    if connection.feed.is_some() && target.stream == accounts::kv_stream(key::REGISTRY) {
        6 * HEARTBEAT
    } else {
        HEARTBEAT
    }
}

pub(super) type SendResult = Result<(), mpsc::error::SendError<StreamEvent>>;

/// Passes on what a consumer delivers, until an entry may have been missed or the receiver is dropped.
#[expect(clippy::result_large_err, reason = "the channel returns the event, and only once")]
async fn forward_deliveries(
    connection: &BrokerConnection,
    target: &StreamFilter,
    mut inbox: Subscriber,
    pending: u64,
    out: &mpsc::Sender<StreamEvent>,
) -> SendResult {
    let mut reconnected = std::pin::pin!(connection.reconnected());
    out.send(StreamEvent::Begun(pending)).await?;

    let mut last = 0;
    loop {
        let next = tokio::select! {
            biased;
            () = &mut reconnected => return out.send(StreamEvent::Lost).await,
            () = out.closed() => return Ok(()),
            next = inbox.next() => next,
            () = wait_for_silence_timeout(connection, heartbeat(connection, target)) => None,
        };
        let Some(message) = next else { return out.send(StreamEvent::Lost).await };

        match handle_delivery(connection, message).await {
            Delivered::Entry { sequence, entry } if sequence == last + 1 => {
                last = sequence;
                let event = if target.is_bucket { bucket_event(entry) } else { StreamEvent::Entry(entry) };
                out.send(event).await?;
            }
            // If the broker is idle before the end of the snapshot, the rest was purged or has expired.
            Delivered::Heartbeat(delivered) if delivered == last && last >= pending => {}
            Delivered::Other => {}
            Delivered::Entry { .. } | Delivered::Heartbeat(_) | Delivered::FlowControlDenied => {
                return out.send(StreamEvent::Lost).await;
            }
        }
    }
}

/// Ends when a consumer that sends nothing must be replaced. Replacing those of a late broker would add to
/// its load.
async fn wait_for_silence_timeout(connection: &BrokerConnection, heartbeat: Duration) {
    tokio::time::sleep(2 * heartbeat + connection.timeout_extension.extra()).await;
    for _ in 0..MAX_SILENCE_EXTENSIONS {
        // Any request shows whether the broker is late, but it must be one that the account may send. Every
        // account that reads may delete its own consumer, which has no effect on a stream that doesn't exist.
        let probe = accounts::delete("mesh-probe", &connection.account().follower());
        if !connection.is_connected() || connection.probe_responsiveness(probe).await {
            break;
        }
        tokio::time::sleep(HEARTBEAT).await;
    }

    // The broker may have continued only just now.
    tokio::time::sleep(HEARTBEAT_GRACE).await;
}

/// Returns up to `max_entries` entries of a target, in order. An account can read only one thing from a
/// stream at a time, because the next read takes over its consumer.
///
/// # Errors
/// The stream doesn't exist, the broker doesn't respond, an entry was lost, or the bodies are longer than
/// `max_bytes` in total.
pub(crate) async fn read_all(
    connection: &BrokerConnection,
    target: &StreamFilter,
    policy: DeliverPolicy,
    max_entries: u64,
    max_bytes: usize,
) -> Result<Vec<StreamEntry>, ConsumerError> {
    let request = match policy {
        DeliverPolicy::LastPerSubject => relay::request_for(connection, target, false),
        DeliverPolicy::All => relay::request_for(connection, target, true),
        _ => None,
    };
    if let Some(request) = request {
        match relay::read(connection, &request).await {
            Ok(answer) => return first_entries(answer.entries, max_entries, max_bytes),
            Err(RelayError::Interrupted) => return Err(ConsumerError::Unreadable),
            // A consumer needs no `serve` and has no limit for one answer, so it may still succeed.
            Err(
                RelayError::NoService | RelayError::Unsupported | RelayError::TooLarge | RelayError::Failed,
            ) => {}
        }
    }

    Box::pin(read_with_consumer(connection, target, policy, max_entries, max_bytes)).await
}

fn first_entries(
    mut entries: Vec<StreamEntry>,
    max_entries: u64,
    max_bytes: usize,
) -> Result<Vec<StreamEntry>, ConsumerError> {
    entries.truncate(max_entries.try_into().unwrap_or(usize::MAX));
    let length: usize = entries.iter().filter_map(|entry| entry.body.as_ref()).map(Bytes::len).sum();
    if length > max_bytes { Err(ConsumerError::Unreadable) } else { Ok(entries) }
}

async fn read_with_consumer(
    connection: &BrokerConnection,
    target: &StreamFilter,
    policy: DeliverPolicy,
    max_entries: u64,
    max_bytes: usize,
) -> Result<Vec<StreamEntry>, ConsumerError> {
    let OpenConsumer { name, mut inbox, pending } =
        open_consumer(connection, target, Account::reader, policy).await?;

    let mut found = Vec::new();
    let mut length = 0;
    for number in 1..=pending.min(max_entries) {
        let entry = loop {
            let Ok(Some(next)) =
                timeout(NEXT_ENTRY_TIMEOUT + connection.timeout_extension.extra(), inbox.next()).await
            else {
                return Err(ConsumerError::Unreadable);
            };
            match handle_delivery(connection, next).await {
                Delivered::Entry { sequence, entry } if sequence == number => break entry,
                Delivered::FlowControlDenied => {
                    // Flow control is now off, so the second read can't get stuck in the same way.
                    return Box::pin(read_with_consumer(connection, target, policy, max_entries, max_bytes))
                        .await;
                }
                // An entry was lost, or the rest of the snapshot was deleted before it was sent.
                Delivered::Entry { .. } | Delivered::Heartbeat(_) => return Err(ConsumerError::Unreadable),
                Delivered::Other => {}
            }
        };

        length += entry.body.as_ref().map_or(0, Bytes::len);
        if length > max_bytes {
            return Err(ConsumerError::Unreadable);
        }
        found.push(entry);
    }

    // Otherwise, the broker would keep it for half a minute, which adds up when thousands of machines start.
    connection
        .jetstream()
        .delete_consumer_from_stream(&name, &target.stream)
        .await
        .or_log("delete a consumer");
    Ok(found)
}

/// An entry of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamEntry {
    pub subject: String,
    /// Sequence number in the stream.
    pub revision: u64,
    /// When the broker stored the entry, in nanoseconds since 1970.
    pub time: u64,
    pub headers: HeaderMap,
    /// `None` for the marker of a deleted key.
    pub body: Option<Bytes>,
}

impl StreamEntry {
    pub(super) fn new(subject: String, revision: u64, time: u64, headers: HeaderMap, payload: Bytes) -> Self {
        let operation = headers.get("KV-Operation").map(async_nats::HeaderValue::as_str);
        let is_deleted =
            matches!(operation, Some("DEL" | "PURGE")) || headers.get("Nats-Marker-Reason").is_some();
        Self { subject, revision, time, headers, body: (!is_deleted).then_some(payload) }
    }
}

/// A message that the broker delivered to a consumer's inbox.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Delivered {
    Entry {
        /// Sequence number of the delivery to this consumer, starting at 1.
        sequence: u64,
        entry: StreamEntry,
    },
    /// With the sequence number of the last delivery.
    Heartbeat(u64),
    /// The broker waits for a reply that this account may not send. The next consumer has no flow control.
    FlowControlDenied,
    Other,
}

/// Why a consumer could not be created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConsumerError {
    #[error("the bucket does not exist")]
    NoStream,
    #[error("the consumer already exists")]
    Taken,
    #[error("the broker refused to create the consumer (error code {code})")]
    Refused {
        /// JetStream error code.
        code: u64,
    },
    /// Also stands for no response, a lost entry, and a read that exceeds its limit.
    #[error("the broker's response is invalid")]
    Unreadable,
}

impl From<ConsumerCreateStrictErrorKind> for ConsumerError {
    fn from(kind: ConsumerCreateStrictErrorKind) -> Self {
        match kind {
            ConsumerCreateStrictErrorKind::AlreadyExists => Self::Taken,
            ConsumerCreateStrictErrorKind::JetStream(error) => match error.error_code() {
                ErrorCode::STREAM_NOT_FOUND => Self::NoStream,
                ErrorCode(code) => Self::Refused { code },
            },
            _ => Self::Unreadable,
        }
    }
}

/// Tells what a message in a consumer's inbox is, and answers it if it is a request for flow control.
async fn handle_delivery(connection: &BrokerConnection, message: Message) -> Delivered {
    let message = jetstream::Message { message, context: connection.jetstream().clone() };
    let numbers = message.info().ok().and_then(|info| {
        let time = u64::try_from(info.published.unix_timestamp_nanos()).ok()?;
        Some((info.stream_sequence, info.consumer_sequence, time))
    });
    let message = message.message;
    let headers = message.headers.unwrap_or_default();

    if message.status.is_some_and(|status| status.as_u16() == CONTROL_STATUS) {
        let stalled = headers.get("Nats-Consumer-Stalled").map(|subject| subject.as_str().into());
        if stalled.is_some() && connection.disable_flow_control_if_refused() {
            return Delivered::FlowControlDenied;
        }

        if let Some(subject) = message.reply.or(stalled) {
            // Flow control. If the reply is lost, the next heartbeat asks again.
            connection.client().publish(subject, Bytes::new()).await.or_log("reply to flow control");
            return Delivered::Other;
        }

        let sequence = headers.get("Nats-Last-Consumer").and_then(|value| value.as_str().parse().ok());
        return sequence.map_or(Delivered::Other, Delivered::Heartbeat);
    }

    let Some((revision, sequence, time)) = numbers else {
        return Delivered::Other;
    };
    let entry = StreamEntry::new(message.subject.to_string(), revision, time, headers, message.payload);
    Delivered::Entry { sequence, entry }
}

pub(super) fn bucket_event(entry: StreamEntry) -> StreamEvent {
    if is_misdirected(&entry) { StreamEvent::Misdirected(entry) } else { StreamEvent::Entry(entry) }
}

/// Returns true for an entry that a broker wrote to a bucket itself, because a client named the bucket's
/// subject as the reply subject of a request.
fn is_misdirected(entry: &StreamEntry) -> bool {
    BROKER_HEADERS.iter().any(|name| entry.headers.get(*name).is_some())
        || entry.body.as_ref().is_some_and(|body| is_broker_answer(body))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn refusals_are_told_apart() {
        let kind = |code: u64| {
            let error: jetstream::Error =
                serde_json::from_value(serde_json::json!({"code": 400, "err_code": code})).unwrap();
            ConsumerError::from(jetstream::stream::ConsumerCreateStrictError::from(error).kind())
        };
        assert_eq!(kind(10_059), ConsumerError::NoStream);
        assert_eq!(kind(10_148), ConsumerError::Taken);
        assert_eq!(kind(10_131), ConsumerError::Refused { code: 10_131 });
        assert_eq!(ConsumerError::from(ConsumerCreateStrictErrorKind::TimedOut), ConsumerError::Unreadable);
    }

    #[test]
    fn an_answer_that_was_sent_into_a_bucket_is_recognised() {
        let entry = |headers: HeaderMap, body: &'static str| StreamEntry {
            subject: "$KV.a.b".to_owned(),
            revision: 1,
            time: 1,
            headers,
            body: Some(Bytes::from_static(body.as_bytes())),
        };
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Stream", "KV_a");
        assert!(is_misdirected(&entry(headers, "3000")));
        assert!(is_misdirected(&entry(HeaderMap::new(), r#"{"stream":"KV_a","seq":3}"#)));
        assert!(!is_misdirected(&entry(HeaderMap::new(), "3000")));
    }
}
