//! The [`BrokerClient`] trait has everything that we need from a connection besides Choria messages: plain NATS
//! requests, subscriptions and JetStream buckets. `bucket.rs`, `subscriptions.rs` and `values.rs` are built on it.
//!
//! The trait exists because async-nats only works with its own sockets, so the simulation has to replace the broker
//! at this level. A client belongs to exactly one connection, and callers fetch a new one with [`client_of`] after
//! a reconnect.
//!
//! The streams of watches (`Items`) yield an error when they are interrupted, with the reason as text.

use std::sync::Arc;

use async_nats::jetstream::{self, kv};
use async_nats::{Client, Error, Message, Request, RequestError};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};

use super::LinkHandle;
use super::bucket::{self, BucketFault, BucketProperties, BucketSpec, CreateFailure};
use super::subscriptions::{Items, SubscriptionError};
use super::values::{BucketValue, ValueWatch};

pub type ClientFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// The client of one connection. The client's streams end with that connection.
pub trait BrokerClient: Send + Sync + 'static {
    /// Whether the broker says that it belongs to a cluster of NATS brokers.
    fn reports_cluster(&self) -> bool;

    fn new_inbox(&self) -> String;

    fn subscribe(&self, subject: String) -> ClientFuture<'_, BoxStream<'static, Message>>;

    /// Sends a request whose replies go to `inbox`. If nobody listens, the broker replies with a status.
    fn publish_with_reply(&self, subject: String, inbox: String, payload: Bytes) -> ClientFuture<'_, ()>;

    /// Waits until all queued messages have been written to the connection.
    fn flush(&self) -> ClientFuture<'_, ()>;

    /// Sends a request, and returns its first reply.
    fn request(&self, subject: String, request: Request) -> BoxFuture<'_, Result<Message, RequestError>>;

    /// Creates the bucket with this many `replicas` if it does not exist, and returns its actual TTL and replicas.
    ///
    /// The error also says whether the broker has refused the replicas because it is not clustered.
    fn open_bucket<'a>(
        &'a self,
        spec: &'a BucketSpec,
        replicas: usize,
    ) -> BoxFuture<'a, Result<BucketProperties, CreateFailure<BucketFault>>>;

    /// The latest entries of the keys that match the subject pattern `keys`, and then every change.
    fn watch(&self, bucket: String, keys: String) -> ClientFuture<'_, Items<kv::Entry>>;

    /// Like [`Self::watch`], for all keys of a small bucket. Needs fewer broker permissions.
    fn watch_values(&self, watch: Arc<ValueWatch>) -> ClientFuture<'_, Items<BucketValue>>;
}

/// The client of a link's current connection; `None` while there is none.
pub fn client_of(link: &LinkHandle) -> Option<Arc<dyn BrokerClient>> {
    link.shared.session.borrow().clone()?.broker_client()
}

/// The implementation for a real broker.
pub(super) struct NatsClient(pub Client);

impl BrokerClient for NatsClient {
    fn reports_cluster(&self) -> bool {
        self.0.server_info().cluster.is_some()
    }

    fn new_inbox(&self) -> String {
        self.0.new_inbox()
    }

    fn subscribe(&self, subject: String) -> ClientFuture<'_, BoxStream<'static, Message>> {
        Box::pin(async { Ok(self.0.subscribe(subject).await?.boxed()) })
    }

    fn publish_with_reply(&self, subject: String, inbox: String, payload: Bytes) -> ClientFuture<'_, ()> {
        self.0.publish_with_reply(subject, inbox, payload).err_into().boxed()
    }

    fn flush(&self) -> ClientFuture<'_, ()> {
        self.0.flush().err_into().boxed()
    }

    fn request(&self, subject: String, request: Request) -> BoxFuture<'_, Result<Message, RequestError>> {
        self.0.send_request(subject, request).boxed()
    }

    fn open_bucket<'a>(
        &'a self,
        spec: &'a BucketSpec,
        replicas: usize,
    ) -> BoxFuture<'a, Result<BucketProperties, CreateFailure<BucketFault>>> {
        bucket::open(&self.0, spec, replicas).boxed()
    }

    fn watch(&self, bucket: String, keys: String) -> ClientFuture<'_, Items<kv::Entry>> {
        Box::pin(async {
            let store = jetstream::new(self.0.clone()).get_key_value(bucket).await?;
            let watch = store.watch_with_history(keys).await?;
            Ok(watch.map(|entry| entry.map_err(|error| SubscriptionError::Client(error.into()))).boxed())
        })
    }

    fn watch_values(&self, watch: Arc<ValueWatch>) -> ClientFuture<'_, Items<BucketValue>> {
        watch.subscribe(self.0.clone()).boxed()
    }
}
