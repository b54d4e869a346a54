//! Subscriptions and bucket watches that survive reconnects. Leader election, claims and the replication of server
//! records (`cluster/mirror.rs`) are built on them.
//!
//! The link creates a new client for each connection, and subscriptions end with their client. The streams here
//! subscribe again and so never end: [`listen`] for plain subjects, and [`watch_rebuilding`] for the keys of a bucket.
//! Plain messages that are sent during a disconnect are lost, whereas a new watch delivers the latest values again.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::kv;
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll, unfold};
use tokio::sync::watch;

use super::Session;
use super::bucket::EXPECTED_SEQUENCE;
use super::client::BrokerClient;

/// Wait before subscribing again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Follows the link across reconnects. There is no session while the link is disconnected.
pub struct ClientWatch {
    pub(super) sessions: watch::Receiver<Option<Arc<dyn Session>>>,
}

impl ClientWatch {
    /// Waits until the link is connected and returns its client. `None` only if the link has shut down, or
    /// with a fake broker.
    pub async fn connected(&mut self) -> Option<async_nats::Client> {
        self.session().await?.client()
    }

    /// Waits until the link is connected and returns the session. `None` only if the link has shut down.
    pub async fn session(&mut self) -> Option<Arc<dyn Session>> {
        self.sessions.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Waits until the connection that [`ClientWatch::connected`] returned last is lost or replaced.
    pub async fn changed(&mut self) {
        if self.sessions.changed().await.is_err() {
            pending::<()>().await;
        }
    }
}

/// A message with the header of a compare-and-set write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReceivedMessage {
    pub subject: String,
    pub payload: Vec<u8>,
    /// The expected last sequence number in a compare-and-set write; `None` if the message has no such header.
    ///
    /// The election listens to the writes of its key, and tells by this number whether a candidate tries to create
    /// the key (0) or a leader renews it.
    pub after: Option<u64>,
}

impl ReceivedMessage {
    fn from_nats(message: async_nats::Message) -> Self {
        let expected = message.headers.as_ref().and_then(|headers| headers.get(EXPECTED_SEQUENCE));
        let after = expected.and_then(|expected| expected.as_str().parse().ok());

        Self { subject: message.subject.into_string(), payload: message.payload.into(), after }
    }
}

/// An item of a [`watch_rebuilding`].
#[derive(Debug)]
pub enum KvWatchEvent {
    /// A key's latest value or deletion. A new watch sends the latest values again.
    Entry(Box<kv::Entry>),
    /// The watch ended or failed and is created again.
    Rebuilt {
        /// Why the previous watch ended.
        why: String,
    },
}

/// Subscribes to these subjects for as long as the stream lives. Messages sent while the link is disconnected
/// are lost.
pub(crate) fn listen(clients: ClientWatch, subjects: Vec<String>) -> BoxStream<'static, ReceivedMessage> {
    let messages = on_every_connection(clients, move |client| {
        let subjects = subjects.clone();
        async move {
            let mut subscriptions = SelectAll::new();
            for subject in subjects {
                subscriptions.push(client.subscribe(subject).await?);
            }

            let messages = subscriptions.map(|message| Ok(ReceivedMessage::from_nats(message)));
            Ok(messages.boxed())
        }
    });

    messages.filter_map(|message| ready(message.ok())).boxed()
}

/// Watches the latest values of `keys` (wildcards allowed) in `bucket` for as long as the stream lives. The
/// client library's own watch can end, or report a missed heartbeat and then send nothing more. This function
/// therefore creates a new watch after any error and on every new connection.
pub fn watch_rebuilding(
    clients: ClientWatch,
    bucket: impl Into<String>,
    keys: impl Into<String>,
) -> BoxStream<'static, KvWatchEvent> {
    watch_with_starts(clients, bucket.into(), keys.into()).filter_map(ready).boxed()
}

/// Like [`watch_rebuilding`], with the item `None` whenever the broker has created a watch.
pub(crate) fn watch_with_starts(
    clients: ClientWatch,
    bucket: String,
    keys: String,
) -> BoxStream<'static, Option<KvWatchEvent>> {
    let entries = on_every_connection(clients, move |client| {
        let bucket = bucket.clone();
        let keys = keys.clone();
        async move {
            let entries = client.watch(bucket, keys).await?.map(|entry| entry.map(Some));
            let start = futures::stream::iter([Ok(None)]);
            Ok(start.chain(entries).boxed())
        }
    });

    let to_kv_seen = |entry: Result<Option<kv::Entry>, SubscriptionError>| match entry {
        Ok(entry) => entry.map(Box::new).map(KvWatchEvent::Entry),
        Err(error) => Some(KvWatchEvent::Rebuilt { why: error.to_string() }),
    };
    entries.map(to_kv_seen).boxed()
}

/// Why a subscription or a watch was interrupted.
#[derive(Debug, thiserror::Error)]
pub enum SubscriptionError {
    #[error(transparent)]
    Client(async_nats::Error),
    #[error("the subscription ended")]
    Ended,
    #[error("the connection changed")]
    ConnectionChanged,
    #[error("cannot read the revision of a value: {0}")]
    Revision(#[source] async_nats::Error),
    #[error("some updates to the bucket were not delivered by the broker")]
    MissedUpdates,
    #[error("the broker sent a value from another bucket")]
    OtherBucket,
}

pub type Items<T> = BoxStream<'static, Result<T, SubscriptionError>>;

/// Calls `subscribe` on every new connection, and again whenever its stream has ended or failed. The stream
/// contains those errors and never ends.
pub(super) fn on_every_connection<T, S, F>(clients: ClientWatch, subscribe: S) -> Items<T>
where
    T: Send + 'static,
    S: Fn(Arc<dyn BrokerClient>) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Items<T>, async_nats::Error>> + Send,
{
    let state: Resubscriber<T, S> = Resubscriber { clients, subscribe, current: None };

    unfold(state, |mut state| async move {
        let subscribed = match state.current.take() {
            Some(items) => Ok(items),
            None => match state.clients.session().await.and_then(Session::broker_client) {
                Some(client) => (state.subscribe)(client).await.map_err(SubscriptionError::Client),
                // The link has shut down.
                None => pending().await,
            },
        };
        let mut items: Items<T> = match subscribed {
            Ok(items) => items,
            Err(why) => {
                tokio::time::sleep(RETRY_DELAY).await;
                return Some((Err(why), state));
            }
        };

        let item = tokio::select! {
            item = items.next() => item.unwrap_or(Err(SubscriptionError::Ended)),
            () = state.clients.changed() => Err(SubscriptionError::ConnectionChanged),
        };

        // After an error the stream is dropped, so that the next step subscribes again.
        if item.is_ok() {
            state.current = Some(items);
        }
        Some((item, state))
    })
    .boxed()
}

/// What [`on_every_connection`] keeps from one item to the next.
struct Resubscriber<T, S> {
    clients: ClientWatch,
    subscribe: S,
    /// The subscription, for as long as it works.
    current: Option<Items<T>>,
}
