//! A connection to the model, in place of async-nats.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::jetstream::kv;
use async_nats::{HeaderMap, Message, Request, RequestError, RequestErrorKind};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use quartermaster_actors::broker::{
    BrokerClient, BucketFault, BucketProperties, BucketSpec, BucketValue, ClientFuture, CreateFailure,
    Headers, Items, PublishFault, RawMessage, ServerAddress, Session, SessionFuture, SubscriptionError,
    ValueWatch,
};
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;

use super::streams::StreamConfig;
use super::{Brokers, Client, Watch, message};
use crate::stage::BrokerNetwork;

/// The defaults of nats-server and async-nats.
const MAX_PAYLOAD: usize = 1 << 20;
const JETSTREAM_TIMEOUT: Duration = Duration::from_secs(5);

pub struct ModelSession {
    pub(super) brokers: Brokers,
    pub(super) client: Client,
    pub(super) inbox_prefix: String,
}

pub struct Subscriber {
    brokers: Brokers,
    id: u64,
    messages: UnboundedReceiver<Message>,
}

impl Stream for Subscriber {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Message>> {
        self.messages.poll_recv(context)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.brokers.lock().subscriptions.remove(self.id);
    }
}

fn closed() -> PublishFault {
    PublishFault("the connection is closed".to_owned())
}

impl ModelSession {
    fn ensure_open(&self) -> Result<(), PublishFault> {
        self.brokers.lock().connections.get(&self.client.id).map(drop).ok_or_else(closed)
    }

    fn hang_up(&self) {
        self.brokers.lock().close(|client| client.id == self.client.id);
    }

    fn send(&self, message: Message) -> Result<(), PublishFault> {
        if message.payload.len() > MAX_PAYLOAD {
            return Err(PublishFault("max payload size exceeded".to_owned()));
        }
        self.brokers.lock().send(&self.client, message).then_some(()).ok_or_else(closed)
    }

    pub fn listen(&self, subject: String) -> Result<Subscriber, PublishFault> {
        self.ensure_open()?;
        let (sender, messages) = unbounded_channel();
        let mut network = self.brokers.lock();
        let id = network.new_id();
        network.subscriptions.add(id, self.client.clone(), subject, sender);
        Ok(Subscriber { brokers: self.brokers.clone(), id, messages })
    }

    async fn ask_about_bucket(&self, verb: &str, bucket: &str, body: Value) -> Result<Value, RequestError> {
        let request = Request::new().payload(body.to_string().into()).timeout(Some(JETSTREAM_TIMEOUT));
        let reply = self.request(format!("$JS.API.STREAM.{verb}.KV_{bucket}"), request).await?;
        Ok(serde_json::from_slice(&reply.payload).unwrap())
    }
}

impl Drop for ModelSession {
    fn drop(&mut self) {
        self.hang_up();
    }
}

impl Session for ModelSession {
    fn server_name(&self) -> String {
        format!("broker{}", self.client.broker)
    }

    fn max_payload(&self) -> usize {
        MAX_PAYLOAD
    }

    fn advertised(&self) -> Vec<ServerAddress> {
        Vec::new()
    }

    fn publish(&self, subject: String, payload: Bytes) -> SessionFuture<'_, ()> {
        ready(self.send(message(subject, None, None, payload))).boxed()
    }

    fn subscribe(&self, subject: String) -> SessionFuture<'_, BoxStream<'static, RawMessage>> {
        let convert = |message: Message| RawMessage {
            subject: message.subject.into_string(),
            payload: message.payload,
            reply: message.reply.map(async_nats::Subject::into_string),
        };
        ready(self.listen(subject).map(|messages| messages.map(convert).boxed())).boxed()
    }

    fn answer(&self, to: String, headers: Headers, payload: Bytes) -> SessionFuture<'_, ()> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(name, value.as_str());
        }
        ready(self.send(message(to, None, Some(map), payload))).boxed()
    }

    fn is_open_to_all(&self, _: String) -> BoxFuture<'_, bool> {
        ready(false).boxed()
    }

    fn notices(&self) -> BoxStream<'static, String> {
        futures::stream::empty().boxed()
    }

    fn flush(&self) -> SessionFuture<'_, ()> {
        ready(self.ensure_open()).boxed()
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        self.hang_up();
        ready(()).boxed()
    }

    fn client(&self) -> Option<async_nats::Client> {
        None
    }

    fn broker_client(self: Arc<Self>) -> Option<Arc<dyn BrokerClient>> {
        Some(self)
    }
}

impl BrokerClient for ModelSession {
    fn reports_cluster(&self) -> bool {
        self.client.network() == BrokerNetwork::Main && self.brokers.lock().count > 1
    }

    fn new_inbox(&self) -> String {
        format!("{}.inbox.{}", self.inbox_prefix, self.brokers.lock().new_id())
    }

    fn subscribe(&self, subject: String) -> ClientFuture<'_, BoxStream<'static, Message>> {
        Box::pin(async { Ok(self.listen(subject)?.boxed()) })
    }

    fn publish_with_reply(&self, subject: String, inbox: String, payload: Bytes) -> ClientFuture<'_, ()> {
        ready(self.send(message(subject, Some(inbox), None, payload))).err_into().boxed()
    }

    fn flush(&self) -> ClientFuture<'_, ()> {
        ready(self.ensure_open()).err_into().boxed()
    }

    fn request(&self, subject: String, request: Request) -> BoxFuture<'_, Result<Message, RequestError>> {
        Box::pin(async move {
            let failed = |fault| RequestError::with_source(RequestErrorKind::Other, fault);
            let inbox = request.inbox.unwrap_or_else(|| self.new_inbox());
            let mut replies = self.listen(inbox.clone()).map_err(failed)?;
            self.send(message(subject, Some(inbox), request.headers, request.payload.unwrap_or_default()))
                .map_err(failed)?;

            let limit = request.timeout.flatten().unwrap_or(Duration::from_hours(24));
            match timeout(limit, replies.next()).await {
                Ok(Some(reply)) if reply.status.is_some() => Err(RequestErrorKind::NoResponders.into()),
                Ok(reply) => reply.ok_or_else(|| failed(closed())),
                Err(_) => Err(RequestErrorKind::TimedOut.into()),
            }
        })
    }

    fn open_bucket<'a>(
        &'a self,
        spec: &'a BucketSpec,
        replicas: usize,
    ) -> BoxFuture<'a, Result<BucketProperties, CreateFailure<BucketFault>>> {
        Box::pin(async move {
            let failed =
                |why, refuses_replicas| CreateFailure { error: BucketFault::Asking(why), refuses_replicas };
            let unanswered = |error: RequestError| failed(error.to_string(), false);

            let mut info = self.ask_about_bucket("INFO", &spec.name, json!({})).await.map_err(unanswered)?;
            let made = info["error"]["code"] == 404;
            if made {
                let config = json!(StreamConfig::of_bucket(&spec.name, spec.ttl, replicas));
                info = self.ask_about_bucket("CREATE", &spec.name, config).await.map_err(unanswered)?;
            }
            if let Some(error) = info.get("error") {
                return Err(failed(error.to_string(), error["err_code"] == 10_074));
            }

            let config: StreamConfig = serde_json::from_value(info["config"].take()).unwrap();
            Ok(BucketProperties {
                ttl: Duration::from_nanos(config.max_age),
                replicas: config.num_replicas,
                made,
            })
        })
    }

    fn watch(&self, bucket: String, keys: String) -> ClientFuture<'_, Items<kv::Entry>> {
        Box::pin(async move {
            if let Some(error) = self.ask_about_bucket("INFO", &bucket, json!({})).await?.get("error") {
                return Err(error.to_string().into());
            }
            self.ensure_open()?;

            let subjects = format!("$KV.{bucket}.{keys}");
            let (entries, mut received) = unbounded_channel();
            let mut network = self.brokers.lock();
            for entry in network.streams.entries(&bucket, &subjects).ok_or("stream not found")? {
                entries.send(Ok(entry)).unwrap();
            }
            network.watches.push(Watch { client: self.client.clone(), subjects, entries });
            let entries = futures::stream::poll_fn(move |context| received.poll_recv(context));
            Ok(entries.map_err(|why| SubscriptionError::Client(why.into())).boxed())
        })
    }

    fn watch_values(&self, watch: Arc<ValueWatch>) -> ClientFuture<'_, Items<BucketValue>> {
        let convert = |kv::Entry { key, value, revision, .. }| BucketValue { key, value, revision };
        let entries = self.watch(watch.bucket.clone(), ">".to_owned());
        entries.map_ok(move |entries| entries.map_ok(convert).boxed()).boxed()
    }
}
