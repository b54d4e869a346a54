//! The cloneable handle through which all other code uses the link.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::ResponseFuture;
use bytes::Bytes;
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;

use super::actor::{BrokerLink, LinkRequest};
use super::broker::{Broker, Session};
use super::credentials::BrokerCredentials;
use super::instance::LinkInstance;
use super::messages::{AgentCall, AgentReply, Discovered, LinkError, LinkEvent, LinkObserver};
use super::servers::{ReservedNames, SrvResolver};
use super::settings::{Clock, LinkSettings};
use super::snapshot::{LinkSnapshot, LinkStatus};
use crate::supervise::{AskError, ChildSpec, ExitNotice, RestartPolicy, Slot};

/// Added to the operation's own deadline when waiting for the actor.
const MARGIN: Duration = Duration::from_secs(15);

/// The link's dependencies. Tests replace them with fakes.
#[derive(Clone)]
pub struct LinkParts {
    pub credentials: Arc<dyn BrokerCredentials>,
    pub broker: Arc<dyn Broker>,
    pub resolver: Arc<dyn SrvResolver>,
    pub clock: Clock,
    /// Random bytes for request ids.
    pub random: Arc<dyn Fn() -> [u8; 16] + Send + Sync>,
    /// Random numbers for the order of brokers and for jitter.
    pub random_u32: Arc<dyn Fn() -> u32 + Send + Sync>,
    pub observer: LinkObserver,
}

impl LinkParts {
    /// Uses the real broker client, DNS resolver and random number generator.
    pub fn real(credentials: Arc<dyn BrokerCredentials>, clock: Clock, observer: LinkObserver) -> Self {
        Self {
            credentials,
            broker: Arc::new(super::NatsBroker),
            resolver: Arc::new(super::SystemResolver::new()),
            clock,
            random: Arc::new(rand::random),
            random_u32: Arc::new(rand::random),
            observer,
        }
    }

    pub(super) fn report(&self, event: LinkEvent) {
        (self.observer)(event);
    }
}

/// State that survives restarts of the link actor.
pub(super) struct LinkShared {
    pub(super) status: LinkStatus,
    pub(super) session: watch::Sender<Option<Arc<dyn Session>>>,
    /// Number of the current instance of the actor.
    instance: watch::Sender<u64>,
}

impl LinkShared {
    fn new() -> Self {
        Self { status: LinkStatus::new(), session: watch::Sender::new(None), instance: watch::Sender::new(0) }
    }

    /// Registers a new actor instance and returns its number. The previous instance notices and stops.
    pub(super) fn begin_instance(&self) -> u64 {
        self.instance.send_modify(|number| *number += 1);
        *self.instance.borrow()
    }

    pub(super) fn is_current(&self, number: u64) -> bool {
        *self.instance.borrow() == number
    }

    /// Waits until a newer instance has started.
    pub(super) async fn replaced(&self, number: u64) {
        let mut instance = self.instance.subscribe();
        // The sender lives as long as `self`, so waiting cannot fail.
        let _ = instance.wait_for(|now| *now != number).await;
    }
}

/// Handle of the link. Cheap to clone; stays valid when the actor restarts.
#[derive(Clone)]
pub struct LinkHandle {
    slot: Slot<BrokerLink>,
    settings: Arc<LinkSettings>,
    parts: LinkParts,
    shared: Arc<LinkShared>,
}

impl fmt::Debug for LinkHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LinkHandle").field("slot", &self.slot).finish_non_exhaustive()
    }
}

impl LinkHandle {
    /// Creates the handle of a link that isn't running yet. Its owner has to supervise [`LinkHandle::child`].
    pub fn new(settings: LinkSettings, parts: LinkParts) -> Self {
        let slot = Slot::new(settings.position, settings.max_pending.saturating_add(1024));
        Self { slot, settings: Arc::new(settings), parts, shared: Arc::new(LinkShared::new()) }
    }

    /// The supervisor's slot for the actor.
    pub const fn slot(&self) -> &Slot<BrokerLink> {
        &self.slot
    }

    /// Host names of this provisioner and its brokers.
    pub fn reserved_names(&self) -> ReservedNames {
        self.settings.reserved_names.clone()
    }

    /// The actor that owns the connection.
    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<BrokerLink> {
        let me = self.clone();
        ChildSpec::new(self.slot.clone(), policy, move |notice| me.actor(notice))
    }

    pub(super) fn actor(&self, notice: ExitNotice) -> BrokerLink {
        let shared = Arc::clone(&self.shared);
        BrokerLink::new(Arc::clone(&self.settings), self.parts.clone(), shared, notice)
    }

    /// Runs `request` on the link's thread. It may take this long, plus a grace period if the link is reconnecting.
    async fn ask<T: Send + 'static>(
        &self,
        limit: Duration,
        request: impl FnOnce(Rc<LinkInstance>) -> ResponseFuture<Result<T, LinkError>> + Send + 'static,
    ) -> Result<T, LinkError> {
        let limit = limit + self.settings.reconnect_grace + MARGIN;
        let answer = self.slot.ask(LinkRequest(Box::new(request)), limit).await;
        answer.unwrap_or_else(|error| {
            Err(match error {
                AskError::Full { .. } => LinkError::QueueFull,
                AskError::Down { .. } | AskError::Dropped { .. } => LinkError::Down,
                AskError::TimedOut { after, .. } => LinkError::TimedOut { after },
            })
        })
    }

    /// Calls one action on one host and waits for the reply, at most until the agent's deadline.
    pub async fn call(&self, call: AgentCall) -> Result<AgentReply, LinkError> {
        let limit = self.settings.deadline(call.agent);
        self.ask(limit, move |link| Box::pin(link.call(call))).await
    }

    /// Broadcasts a discovery request. Each host that replies is passed to the sink once, as soon as its reply arrives.
    pub async fn discover(
        &self,
        sink: impl Fn(Identity) -> Result<(), super::SinkFull> + Send + Sync + 'static,
    ) -> Result<Discovered, LinkError> {
        self.discover_tokens(move |host, _| sink(host)).await
    }

    /// Like [`Self::discover`], and also passes the token whose key has signed each reply.
    pub async fn discover_tokens(
        &self,
        sink: impl Fn(Identity, Option<String>) -> Result<(), super::SinkFull> + Send + Sync + 'static,
    ) -> Result<Discovered, LinkError> {
        let limit = self.settings.discovery_timeout;
        self.ask(limit, move |link| Box::pin(link.discover(Arc::new(sink)))).await
    }

    /// Publishes a message without a reply subject.
    pub async fn publish(
        &self,
        subject: impl Into<String>,
        payload: impl Into<Bytes>,
    ) -> Result<(), LinkError> {
        let (subject, payload) = (subject.into(), payload.into());
        self.ask(Duration::ZERO, move |link| Box::pin(link.publish(subject, payload))).await
    }

    /// Current state and counters. Does not wait for the actor.
    pub fn snapshot(&self) -> LinkSnapshot {
        self.shared.status.snapshot()
    }

    /// True if the link is connected and its subscriptions are active.
    pub fn is_connected(&self) -> bool {
        self.shared.status.is_connected()
    }

    /// Waits until the link is connected. Returns false on a timeout.
    pub async fn ready(&self, limit: Duration) -> bool {
        tokio::time::timeout(limit, self.shared.status.connected()).await.is_ok()
    }

    /// Returns a watcher that follows the link's connections.
    pub fn watch_client(&self) -> ClientWatch {
        ClientWatch { sessions: self.shared.session.subscribe() }
    }

    /// Checks whether clients without a login may publish below this subject; false while there is no connection.
    pub async fn is_open_to_all(&self, subject: String) -> bool {
        let session = self.shared.session.borrow().clone();
        match session {
            Some(session) => session.is_open_to_all(subject).await,
            None => false,
        }
    }

    /// The client library's handle for the current connection, for JetStream, key-value and micro services.
    pub fn client(&self) -> Option<async_nats::Client> {
        self.shared.session.borrow().as_ref().and_then(|session| session.client())
    }
}

/// Follows the link across reconnects.
pub struct ClientWatch {
    sessions: watch::Receiver<Option<Arc<dyn Session>>>,
}

impl ClientWatch {
    /// Waits until the link is connected and returns its client. `None` only if the link has shut down, or with a fake
    /// broker.
    pub async fn connected(&mut self) -> Option<async_nats::Client> {
        let session = self.sessions.wait_for(Option::is_some).await.ok()?;
        session.as_ref().and_then(|session| session.client())
    }

    /// Waits until the link is connected and returns the session. `None` only if the link has shut down.
    pub async fn session(&mut self) -> Option<Arc<dyn Session>> {
        self.sessions.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Waits until the connection that [`ClientWatch::connected`] returned last is lost or replaced.
    pub async fn changed(&mut self) {
        if self.sessions.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
