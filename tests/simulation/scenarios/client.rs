//! A scenario's own connection to the broker, with which it watches messages and uses JetStream.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::{Message, Request};
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _};
use quartermaster_actors::broker::BrokerClient as _;
use serde_json::{Value, json};
use tokio::task::unconstrained;
use tokio::time::{sleep, timeout};

use super::wait::{LATER, SOON};
use crate::model::broker::ModelSession;

pub const COUNT_SLOTS: &str = "$JS.API.STREAM.INFO.GOVERNOR_quartermaster";
pub const TAKE_SLOT: &str = "mcollective.governor.quartermaster";
pub const CREDENTIALS: &str = "$KV.QUARTERMASTER_FLEET.credential.>";

pub struct Client(pub ModelSession);

impl Client {
    pub fn tap(&self, subject: &str) -> Tap {
        Tap(self.0.listen(subject.to_owned()).unwrap().boxed())
    }

    pub async fn request(&self, subject: &str, body: Value) -> Value {
        let request = Request::new().payload(body.to_string().into()).timeout(Some(SOON));
        let reply = self.0.request(subject.to_owned(), request).await.unwrap();
        serde_json::from_slice(&reply.payload).unwrap()
    }

    pub async fn request_all(&self, subject: &str, body: Value) -> Vec<Value> {
        let inbox = self.0.new_inbox();
        let mut replies = self.tap(&inbox);
        self.0.publish_with_reply(subject.to_owned(), inbox, body.to_string().into()).await.unwrap();

        sleep(Duration::from_secs(20)).await;
        replies.arrived().iter().map(|reply| serde_json::from_slice(&reply.payload).unwrap()).collect()
    }

    /// `None` while there is no governor.
    pub async fn slots_in_use(&self) -> Option<u64> {
        self.request(COUNT_SLOTS, json!({})).await["state"]["messages"].as_u64()
    }

    /// The shared records whose keys match this pattern. The marker of a deleted one is null.
    pub async fn records(&self, keys: &str) -> BTreeMap<String, Value> {
        let mut watch = self.0.watch("QUARTERMASTER_FLEET".to_owned(), keys.to_owned()).await.unwrap();
        let entries = take_ready(&mut watch).into_iter().map(Result::unwrap);
        entries.map(|entry| (entry.key, serde_json::from_slice(&entry.value).unwrap_or_default())).collect()
    }
}

/// Receives a copy of the messages on a subject, while its client is connected.
pub struct Tap(BoxStream<'static, Message>);

impl Tap {
    pub async fn receive(&mut self) -> Message {
        timeout(LATER, self.0.next()).await.expect("no message has arrived").unwrap()
    }

    /// The messages since the last call.
    pub fn arrived(&mut self) -> Vec<Message> {
        take_ready(&mut self.0)
    }
}

fn take_ready<T>(stream: &mut (impl Stream<Item = T> + Unpin)) -> Vec<T> {
    let items = std::iter::from_fn(|| unconstrained(stream.next()).now_or_never());
    items.map(|item| item.expect("the connection is closed")).collect()
}
