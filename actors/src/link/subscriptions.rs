//! Streams from the broker that are subscribed again on every new connection.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::{self, kv};
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll, unfold};
use tokio::sync::watch;

use super::Session;
use super::bucket::EXPECTED;

/// Wait before subscribing again after an error.
const AGAIN: Duration = Duration::from_millis(500);

/// Follows the link across reconnects.
pub struct ClientWatch {
    pub(super) sessions: watch::Receiver<Option<Arc<dyn Session>>>,
}

impl ClientWatch {
    /// Waits until the link is connected and returns its client. `None` only if the link has shut down, or with a fake
    /// broker.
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
pub struct ReceivedMessage {
    pub subject: String,
    pub payload: Vec<u8>,
    /// The expected last sequence number in a compare-and-set write; `None` if the message has no such header.
    pub after: Option<u64>,
}

/// An item of a [`watch_rebuilding`].
#[derive(Debug)]
pub enum KvSeen {
    /// A key's latest value or deletion. A new watch sends the latest values again.
    Entry(Box<kv::Entry>),
    /// The watch ended or failed and is created again.
    Rebuilt {
        /// Why the previous watch ended.
        why: String,
    },
}

/// Subscribes to these subjects for as long as the stream lives. Messages sent while the link is disconnected are lost.
pub fn listen(clients: ClientWatch, subjects: Vec<String>) -> BoxStream<'static, ReceivedMessage> {
    let messages = on_every_connection(clients, move |client| {
        let subjects = subjects.clone();
        async move {
            let mut all = SelectAll::new();
            for subject in subjects {
                all.push(client.subscribe(subject).await?);
            }
            let messages = all.map(|message| {
                let expected = message.headers.as_ref().and_then(|headers| headers.get(EXPECTED));
                let after = expected.and_then(|expected| expected.as_str().parse().ok());
                Ok(ReceivedMessage {
                    subject: message.subject.into_string(),
                    payload: message.payload.into(),
                    after,
                })
            });
            Ok(messages.boxed())
        }
    });
    messages.filter_map(|message| ready(message.ok())).boxed()
}

/// Watches the latest values of `keys` (wildcards allowed) in `bucket` for as long as the stream lives. The client
/// library's own watch can end, or report a missed heartbeat and then send nothing more. This function therefore
/// creates a new watch after any error and on every new connection.
pub fn watch_rebuilding(
    clients: ClientWatch,
    bucket: impl Into<String>,
    keys: impl Into<String>,
) -> BoxStream<'static, KvSeen> {
    let (bucket, keys) = (bucket.into(), keys.into());
    let entries = on_every_connection(clients, move |client| {
        let (bucket, keys) = (bucket.clone(), keys.clone());
        async move {
            let store = jetstream::new(client).get_key_value(bucket).await?;
            let watch = store.watch_with_history(keys).await?;
            Ok(watch.map(|entry| entry.map_err(|error| error.to_string())).boxed())
        }
    });
    let seen = |entry| match entry {
        Ok(entry) => KvSeen::Entry(Box::new(entry)),
        Err(why) => KvSeen::Rebuilt { why },
    };
    entries.map(seen).boxed()
}

pub(super) type Items<T> = BoxStream<'static, Result<T, String>>;

/// Calls `subscribe` on every new connection, and again whenever its stream has ended or failed. The stream contains those errors
/// and never ends.
pub(super) fn on_every_connection<T, S, F>(clients: ClientWatch, subscribe: S) -> Items<T>
where
    T: Send + 'static,
    S: Fn(async_nats::Client) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Items<T>, async_nats::Error>> + Send,
{
    unfold((clients, subscribe, None), |(mut clients, subscribe, items)| async move {
        let subscribed = match items {
            Some(items) => Ok(items),
            None => match clients.connected().await {
                Some(client) => subscribe(client).await.map_err(|error| error.to_string()),
                // The link has shut down.
                None => pending().await,
            },
        };
        let mut items: Items<T> = match subscribed {
            Ok(items) => items,
            Err(why) => {
                tokio::time::sleep(AGAIN).await;
                return Some((Err(why), (clients, subscribe, None)));
            }
        };
        let item = tokio::select! {
            item = items.next() => item.unwrap_or_else(|| Err("the subscription ended".to_owned())),
            () = clients.changed() => Err("the connection changed".to_owned()),
        };
        let items = item.is_ok().then_some(items);
        Some((item, (clients, subscribe, items)))
    })
    .boxed()
}
