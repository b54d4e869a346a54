//! The *link* is the actor that owns one connection to a NATS broker. All of this package's broker traffic goes
//! through a link: requests to Choria servers and their replies, discovery, lifecycle events, and JetStream
//! buckets. A process has one link for each connection, such as the provisioning and the fleet connection.
//!
//! Other modules hold a [`LinkHandle`], which forwards their requests to the actor [`BrokerLink`]. A handle stays
//! valid across reconnects and restarts of the actor, because the state that must outlast the actor is in
//! `LinkShared`.
//!
//! `connecting.rs` keeps the connection up, `incarnation.rs` sends requests and handles what arrives, and `pending.rs`
//! matches replies to requests.

mod addressee;
mod broker_probe;
mod bucket;
mod client;
mod condition;
mod connecting;
mod discovery;
mod governor;
mod incarnation;
mod isolation;
mod messages;
mod nats;
mod pending;
mod reply_digest;
mod resolv_conf;
mod resolver;
mod scan;
mod servers;
mod settings;
mod signed;
mod subscriptions;
mod transport;
mod values;
mod websocket;

#[cfg(any(test, feature = "testing"))]
pub mod fake;
#[cfg(test)]
mod tests;

pub use self::transport::{
    Attempt, Broker, BrokerCredentials, BrokerCredentialsError, ConnectFault, Headers, PublishFault,
    RawMessage, Session, SessionFuture,
};
pub(crate) use addressee::Addressee;
pub(crate) use broker_probe::{Destination, ProvisioningConnection, destination};
pub use bucket::{BucketFault, BucketProperties, BucketSpec, CreateFailure};
pub(crate) use bucket::{CasFault, CasKey};
pub use client::{BrokerClient, ClientFuture, client_of};
pub use condition::LinkCondition;
pub(crate) use connecting::retry_wait;
pub(crate) use governor::GovernorUsage;
pub use governor::{GovernorError, GovernorSpec};
pub use messages::{AgentCall, AgentReply, ConflictFlag, LinkError, LinkObserver, LinkSnapshot, LinkState};
pub(crate) use messages::{Discovered, IdentitySink};
pub use nats::NatsBroker;
pub use resolver::SystemResolver;
pub(crate) use scan::ScanLoss;
pub use servers::{
    ReservedNames, ServerAddress, ServerAddressError, Servers, SrvError, SrvResolver, SrvTarget,
};
pub(crate) use settings::ConnectFailure;
pub use settings::{AgentDeadlines, ConnectHints, EventSubscription, Hint, Inbox, LinkSettings, SinkFull};
pub(crate) use subscriptions::{ClientWatch, ReceivedMessage, listen, watch_with_starts};
pub use subscriptions::{Items, KvWatchEvent, SubscriptionError, watch_rebuilding};
pub(crate) use values::watch_values;
pub use values::{BucketValue, ValueWatch};

pub use crate::vault::Login;

use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use actix::{
    Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, Message, ResponseFuture, WrapFuture,
};
use bytes::Bytes;
use parking_lot::Mutex;
use quartermaster_common::clock::Clock;
use quartermaster_common::supervise::{AskError, ChildSpec, ExitNotice, RestartPolicy, Slot};
use quartermaster_proto::choria::Identity;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use self::incarnation::LinkIncarnation;
use self::isolation::JetStreamHealth;
use crate::model::LinkEvent;
use crate::model::skew_table::ClockSkews;

/// Added to the operation's own deadline when waiting for the actor.
const ASK_MARGIN: Duration = Duration::from_secs(15);

/// How many refused subjects a slow receiver may fall behind before it misses one.
const REFUSALS_CAPACITY: usize = 64;

/// The link's dependencies. Tests replace them with fakes.
#[derive(Clone)]
pub struct LinkParts {
    pub credentials: Arc<dyn BrokerCredentials>,
    pub broker: Arc<dyn Broker>,
    pub resolver: Arc<dyn SrvResolver>,
    pub clock: Clock,
    /// Random numbers for the order of brokers and for jitter.
    pub random_u32: Arc<dyn Fn() -> u32 + Send + Sync>,
    pub observer: LinkObserver,
}

impl LinkParts {
    /// Uses the real broker client, DNS resolver and random number generator.
    pub fn real(credentials: Arc<dyn BrokerCredentials>, clock: Clock, observer: LinkObserver) -> Self {
        Self {
            credentials,
            broker: Arc::new(NatsBroker),
            resolver: Arc::new(SystemResolver::default()),
            clock,
            random_u32: Arc::new(rand::random),
            observer,
        }
    }

    fn report(&self, event: LinkEvent) {
        (self.observer)(event);
    }
}

#[derive(Clone)]
struct LinkStatus {
    snapshot: LinkSnapshot,
    /// When the state in the snapshot was last set.
    changed_at: Instant,
}

type NoticeSink = Box<dyn Fn(&str) + Send + Sync>;

/// State that survives restarts of the link actor.
struct LinkShared {
    status: watch::Sender<LinkStatus>,
    /// The current connection, if there is one.
    session: watch::Sender<Option<Arc<dyn Session>>>,
    last_failure: watch::Sender<Option<ConnectFailure>>,
    /// Number of the current incarnation of the actor.
    incarnation: watch::Sender<u64>,
    jetstream: watch::Sender<JetStreamHealth>,
    /// The links that leave a broker together with this one when its JetStream keeps failing.
    companions: OnceLock<Vec<Weak<Self>>>,
    /// The broker that this link is connected or connecting to. Its companions follow it there.
    chosen_broker: watch::Sender<Option<ServerAddress>>,
    condition: watch::Sender<LinkCondition>,
    /// Broadcasts each subject for which the broker reports a permission violation.
    refusals: broadcast::Sender<String>,
    /// See [`LinkHandle::divert_notices`].
    notice_sink: OnceLock<NoticeSink>,
    /// Why the latest fleet scan is incomplete. `None` if it is not known to have lost replies.
    scan_loss: Mutex<Option<ScanLoss>>,
    /// See [`LinkHandle::clear_skews_on_answer`].
    clock_skews: OnceLock<Arc<ClockSkews>>,
}

impl LinkShared {
    fn set_state(&self, state: LinkState) {
        self.status.send_modify(|status| {
            status.snapshot.state = state;
            status.changed_at = Instant::now();
        });
    }

    /// Removes the host from the table of clock skews, if this link reports to one.
    fn note_answer(&self, host: &Identity) {
        if let Some(skews) = self.clock_skews.get() {
            skews.note_answer(host);
        }
    }

    fn is_current(&self, number: u64) -> bool {
        *self.incarnation.borrow() == number
    }

    /// Waits until a newer incarnation of the actor has started.
    async fn wait_until_replaced(&self, number: u64) {
        let mut incarnation = self.incarnation.subscribe();
        // The sender lives as long as `self`, so waiting cannot fail.
        let _ = incarnation.wait_for(|current| *current != number).await;
    }
}

/// Handle of the link. Cheap to clone; stays valid when the actor restarts.
#[derive(Clone)]
pub struct LinkHandle {
    /// The address of the running actor, which is replaced when the actor restarts.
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
        // The number limits the callers that wait for the actor, and further ones get `QueueFull`.
        let slot = Slot::new(settings.position, settings.max_pending.saturating_add(1024));
        let status = LinkStatus { snapshot: LinkSnapshot::default(), changed_at: Instant::now() };
        let shared = LinkShared {
            last_failure: watch::Sender::new(None),
            status: watch::Sender::new(status),
            session: watch::Sender::new(None),
            incarnation: watch::Sender::new(0),
            jetstream: watch::Sender::new(JetStreamHealth::Unused),
            companions: OnceLock::new(),
            chosen_broker: watch::Sender::new(None),
            condition: watch::Sender::default(),
            refusals: broadcast::Sender::new(REFUSALS_CAPACITY),
            notice_sink: OnceLock::new(),
            scan_loss: Mutex::new(None),
            clock_skews: OnceLock::new(),
        };

        Self { slot, settings: Arc::new(settings), parts, shared: Arc::new(shared) }
    }

    /// Passes notices about an open connection, such as a refused subject, to `sink`. Without one, the
    /// observer gets them as [`LinkEvent::ConnectionChanged`], and can't tell them from a new connection.
    /// Only the first call has an effect.
    pub fn divert_notices(&self, sink: impl Fn(&str) + Send + Sync + 'static) {
        self.shared.notice_sink.get_or_init(|| Box::new(sink));
    }

    /// Removes a server from the table of clock skews whenever the server answers a call, a discovery or a fleet
    /// scan. The table lists servers that ignore our requests as expired, and an answer disproves that.
    pub(crate) fn clear_skews_on_answer(&self, skews: &Arc<ClockSkews>) {
        self.shared.clock_skews.get_or_init(|| Arc::clone(skews));
    }

    /// The supervisor's slot for the actor.
    pub const fn slot(&self) -> &Slot<BrokerLink> {
        &self.slot
    }

    /// Host names of this provisioner and its brokers, for which no server may get a certificate.
    pub fn reserved_names(&self) -> ReservedNames {
        self.settings.reserved_names.clone()
    }

    /// The actor that owns the connection.
    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<BrokerLink> {
        let handle = self.clone();
        ChildSpec::new(self.slot.clone(), policy, move |notice| handle.actor(notice))
    }

    fn actor(&self, notice: ExitNotice) -> BrokerLink {
        // The previous incarnation notices the new number and stops.
        self.shared.incarnation.send_modify(|number| *number += 1);
        BrokerLink { incarnation: Rc::new(LinkIncarnation::new(self.clone())), _notice: notice }
    }

    /// Runs `request` on the link's thread. The request may take `timeout`, plus a grace period for a reconnect.
    async fn ask<T: Send + 'static>(
        &self,
        timeout: Duration,
        request: impl FnOnce(Rc<LinkIncarnation>) -> ResponseFuture<Result<T, LinkError>> + Send + 'static,
    ) -> Result<T, LinkError> {
        let timeout = timeout + self.settings.reconnect_grace + ASK_MARGIN;

        match self.slot.ask(LinkRequest(Box::new(request)), timeout).await {
            Ok(result) => result,
            Err(AskError::Full { .. }) => Err(LinkError::QueueFull),
            Err(AskError::Down { .. } | AskError::Dropped { .. }) => Err(LinkError::Down),
            Err(AskError::TimedOut { after, .. }) => Err(LinkError::TimedOut { after }),
        }
    }

    /// Calls one action on one host and waits for the reply, at most until the agent's deadline.
    pub async fn call(&self, call: AgentCall) -> Result<AgentReply, LinkError> {
        self.call_with_offset(call, 0).await
    }

    /// Like [`Self::call`], for a host whose clock is this many seconds ahead. The request is dated by that
    /// clock, so that the host doesn't take it as expired.
    pub(crate) async fn call_with_offset(
        &self,
        call: AgentCall,
        seconds: i64,
    ) -> Result<AgentReply, LinkError> {
        let timeout = self.settings.deadline(call.agent);
        let host = call.identity.clone();

        let reply = self.ask(timeout, move |link| Box::pin(link.call(call, seconds, None))).await?;
        self.shared.note_answer(&host);
        Ok(reply)
    }

    /// Like [`Self::call`], but publishes the request on the connection of `other`. The reply is still expected on this
    /// link, so it only arrives if the brokers of both are connected.
    pub(crate) async fn call_through(&self, call: AgentCall, other: &Self) -> Result<AgentReply, LinkError> {
        let session = other.shared.session.borrow().clone().ok_or(LinkError::Down)?;
        let timeout = self.settings.deadline(call.agent);
        self.ask(timeout, move |link| Box::pin(link.call(call, 0, Some(session)))).await
    }

    /// By how many seconds a host's clock is ahead of ours, judging by a reply that has just arrived.
    pub(crate) fn clock_offset(&self, reply: &AgentReply) -> i64 {
        let now = (self.parts.clock)().seconds();
        let offset = reply.time.seconds().saturating_sub(now);

        // A host whose clock is off by more than the request's TTL would not have replied.
        let max_offset = i64::from(self.settings.ttl);
        offset.clamp(-max_offset, max_offset)
    }

    /// Broadcasts a discovery request. Each host that replies is passed to the sink once, as soon as its
    /// reply arrives.
    pub async fn discover(
        &self,
        sink: impl Fn(Identity) -> Result<(), SinkFull> + Send + Sync + 'static,
    ) -> Result<Discovered, LinkError> {
        let timeout = self.settings.discovery_timeout;
        self.ask(timeout, move |link| Box::pin(link.discover(Arc::new(sink)))).await
    }

    /// Publishes a message without a reply subject.
    pub async fn publish(
        &self,
        subject: impl Into<String>,
        payload: impl Into<Bytes>,
    ) -> Result<(), LinkError> {
        let subject = subject.into();
        let payload = payload.into();
        self.ask(Duration::ZERO, move |link| Box::pin(link.publish(subject, payload))).await
    }

    /// Current state and counters. Does not wait for the actor.
    pub fn snapshot(&self) -> LinkSnapshot {
        let LinkStatus { snapshot, changed_at } = self.shared.status.borrow().clone();
        LinkSnapshot { since: changed_at.elapsed(), ..snapshot }
    }

    /// The latest failure to connect, even if the link has connected since.
    pub fn last_failure(&self) -> Option<ConnectFailure> {
        self.shared.last_failure.borrow().clone()
    }

    /// True if the link is connected and its subscriptions are active.
    pub fn is_connected(&self) -> bool {
        self.shared.status.borrow().snapshot.state.is_connected()
    }

    /// Waits until the link is connected. Returns false on a timeout.
    pub async fn ready(&self, limit: Duration) -> bool {
        let mut status = self.shared.status.subscribe();
        let connected = status.wait_for(|status| status.snapshot.state.is_connected());
        tokio::time::timeout(limit, connected).await.is_ok()
    }

    /// Returns a watcher that follows the link's connections.
    pub fn watch_client(&self) -> ClientWatch {
        ClientWatch { sessions: self.shared.session.subscribe() }
    }

    /// Checks whether unauthenticated clients may publish below this subject; false while there is no connection.
    /// This is how operators are warned that anybody can send commands to an instance.
    pub async fn is_open_to_all(&self, subject: String) -> bool {
        let Some(session) = self.shared.session.borrow().clone() else { return false };
        session.is_open_to_all(subject).await
    }

    /// The client library's handle for the current connection, for JetStream, key-value and micro services.
    pub fn client(&self) -> Option<async_nats::Client> {
        self.shared.session.borrow().as_ref().and_then(|session| session.client())
    }
}

/// Mailbox capacity. The number of open requests is limited separately, by `max_pending`.
const MAILBOX: usize = 1024;

/// The actor that owns the broker connection. `LinkIncarnation` does its work.
pub struct BrokerLink {
    incarnation: Rc<LinkIncarnation>,
    _notice: ExitNotice,
}

impl Actor for BrokerLink {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);
        ctx.spawn(Rc::clone(&self.incarnation).expire_requests().into_actor(self));

        // `stay_connected` only ends when a newer incarnation of the actor has taken over.
        let connecting = Rc::clone(&self.incarnation).stay_connected().into_actor(self);
        ctx.spawn(connecting.map(|(), _, ctx| ctx.stop()));
    }
}

impl Drop for BrokerLink {
    fn drop(&mut self) {
        self.incarnation.end();
    }
}

quartermaster_common::supervised!(BrokerLink);

type LinkWork<T> = Box<dyn FnOnce(Rc<LinkIncarnation>) -> ResponseFuture<Result<T, LinkError>> + Send>;

/// An async function that runs on the link's thread.
struct LinkRequest<T>(LinkWork<T>);

impl<T: Send + 'static> Message for LinkRequest<T> {
    type Result = Result<T, LinkError>;
}

impl<T: Send + 'static> Handler<LinkRequest<T>> for BrokerLink {
    type Result = ResponseFuture<Result<T, LinkError>>;

    fn handle(&mut self, request: LinkRequest<T>, _: &mut Self::Context) -> Self::Result {
        request.0(Rc::clone(&self.incarnation))
    }
}
