//! A watch on a small JetStream bucket that needs only one permission: to create a consumer. `cluster/claim/keeper.rs` uses
//! it to follow the claims of all instances. The watch never skips an update silently: a gap is reported as an
//! error, and the latest values then arrive again.
//!
//! The client library's watch also publishes replies for flow control and deletes consumers, and stalls without an
//! error if the broker denies that. Large buckets need flow control, so they use [`super::watch_rebuilding`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, push};
use async_nats::jetstream::stream::ConsumerErrorKind;
use async_nats::{Client, jetstream};
use bytes::Bytes;
use futures::StreamExt as _;

use super::subscriptions::{ClientWatch, Items, SubscriptionError, on_every_connection};

/// Interval of the broker's heartbeats. The watch starts again if two of them are missing.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// The broker removes a consumer that has had no subscriber for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

pub struct BucketValue {
    pub key: String,
    /// Empty if the key was deleted.
    pub value: Bytes,
    pub revision: u64,
}

/// The latest value of each key, and then every change. After an error, the latest values arrive again.
pub(crate) fn watch_values(clients: ClientWatch, bucket: &str) -> Items<BucketValue> {
    let watch = ValueWatch::new(bucket);

    on_every_connection(clients, move |client| {
        let watch = Arc::clone(&watch);
        async move { client.watch_values(watch).await }
    })
}

pub struct ValueWatch {
    pub bucket: String,
    /// A consumer with a name is requested on `CONSUMER.CREATE.<stream>.>`, and one without on
    /// `CONSUMER.CREATE.<stream>`. Our credentials may allow only one of these subjects.
    names_consumer: AtomicBool,
}

impl ValueWatch {
    pub fn new(bucket: &str) -> Arc<Self> {
        Arc::new(Self { bucket: bucket.to_owned(), names_consumer: AtomicBool::new(true) })
    }

    /// Creates a consumer and returns its values. If that times out, the next call tries the other subject.
    pub(super) async fn subscribe(
        self: Arc<Self>,
        client: Client,
    ) -> Result<Items<BucketValue>, async_nats::Error> {
        let prefix = format!("$KV.{}.", self.bucket);
        let is_named = self.names_consumer.load(Ordering::Relaxed);
        let config = push::Config {
            name: is_named.then(|| uuid::Uuid::new_v4().simple().to_string()),
            deliver_subject: client.new_inbox(),
            filter_subject: format!("{prefix}>"),
            deliver_policy: DeliverPolicy::LastPerSubject,
            ack_policy: AckPolicy::None,
            idle_heartbeat: HEARTBEAT,
            inactive_threshold: ABANDONED_AFTER,
            num_replicas: 1,
            memory_storage: true,
            ..push::Config::default()
        };

        // A broker doesn't answer a request that it refuses. Fetching the stream first distinguishes a refusal from
        // an outage.
        let stream = jetstream::new(client).get_stream(format!("KV_{}", self.bucket)).await?;
        let created = stream.create_consumer(config).await;
        let may_be_refused = created.as_ref().is_err_and(|error| error.kind() == ConsumerErrorKind::TimedOut);
        if may_be_refused {
            self.names_consumer.store(!is_named, Ordering::Relaxed);
        }

        let messages = created?.messages().await?;
        let numbered = messages.zip(futures::stream::iter(1..));
        let values = numbered.map(move |(message, number)| {
            let message = message.map_err(|error| SubscriptionError::Client(error.into()))?;
            read_value(&message, number, &prefix)
        });
        Ok(values.boxed())
    }
}

/// Converts a message of the consumer. `number` counts those that have arrived, from 1, and so reveals a gap.
fn read_value(
    message: &jetstream::Message,
    number: u64,
    prefix: &str,
) -> Result<BucketValue, SubscriptionError> {
    let info = message.info().map_err(SubscriptionError::Revision)?;
    if info.consumer_sequence != number {
        return Err(SubscriptionError::MissedUpdates);
    }

    let key = message.subject.strip_prefix(prefix).ok_or(SubscriptionError::OtherBucket)?;
    Ok(BucketValue { key: key.to_owned(), value: message.payload.clone(), revision: info.stream_sequence })
}
