//! [`LinkIncarnation`] is the state of the link from one restart to the next. This file sends the calls and messages that
//! arrive through `LinkHandle`, and handles the replies. `connecting.rs`, `discovery.rs` and `scan.rs` have further
//! methods.
//!
//! A call is signed, entered into the table of `pending.rs`, and published. The caller then gets exactly one
//! result: from `handle_reply`, from `expire_requests` at the deadline, or from `end` if the actor stops.
//!
//! Requests run as futures on the link's own thread. A panic in one of them fails only that request.
//!
//! If two different replies arrive, the link sets the call's `conflict` flag, which it shares with the provisioning
//! attempt.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::filter::Filter;
use quartermaster_proto::choria::ksuid::Ksuid;
use quartermaster_proto::choria::{Generation, discovery, envelope, rpc, subject};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::connecting::RepeatedMessages;
use super::discovery::DiscoveryRun;
use super::messages::{AgentCall, AgentReply, LinkError, LinkSnapshot, LinkState};
use super::pending::{ExpectedReply, PendingRequests, ReplyOutcome};
use super::reply_digest::ReplyDigests;
use super::scan::Scans;
use super::settings::LinkSettings;
use super::signed::{EncodedRequest, SharedRequests};
use super::{LinkHandle, LinkParts, LinkShared};
use crate::broker::transport::{RawMessage, Session, printable};
use crate::model::LinkEvent;
use crate::vault::PresentedCertificate;

/// Last subject token of the messages that the link sends to itself, to check that the broker still delivers.
pub(super) const ECHO: &str = "echo";
/// How long an [`ECHO`] message may take to come back.
const ECHO_WITHIN: Duration = Duration::from_secs(1);

/// Timeout for signing a request.
const SIGN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a call continues after its first invalid reply.
const INVALID_GRACE: Duration = Duration::from_secs(2);

/// How long an answered request is remembered, to detect a second, different reply.
const CONFLICT_MEMORY: Duration = Duration::from_mins(1);

/// How often an idle link wakes up to forget answered requests.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The channel to the caller that waits for a reply.
pub(super) type Waiter = oneshot::Sender<Result<AgentReply, LinkError>>;

/// A session with its addresses.
#[derive(Clone)]
pub(super) struct Connected {
    pub(super) session: Arc<dyn Session>,
    /// The address of the broker.
    pub(super) server: String,
    /// The caller id that this connection's replies are addressed to.
    pub(super) caller: String,
    /// The prefix of the reply subjects of all clients with this caller id. Brokers grant permissions for this
    /// prefix.
    pub(super) caller_prefix: String,
    /// The prefix of the reply subjects of this link. It may be one token longer than `caller_prefix`.
    pub(super) reply_prefix: String,
    /// The certificate that the broker has presented in the TLS handshake.
    pub(super) certificate: Option<PresentedCertificate>,
}

impl Connected {
    /// The subscription that the broker has to allow.
    pub(super) fn permitted_replies(&self) -> String {
        format!("{}.>", self.caller_prefix)
    }
}

/// One incarnation of the link; each restart creates a new one.
pub(super) struct LinkIncarnation {
    pub(super) settings: Arc<LinkSettings>,
    /// The link's dependencies, such as credentials and clock, which tests replace.
    pub(super) parts: LinkParts,
    /// The state that outlives this incarnation, and that handles read.
    pub(super) shared: Arc<LinkShared>,
    /// Number of this incarnation. A different number in `shared` means that this incarnation has been replaced.
    pub(super) number: u64,
    /// Random name that separates this incarnation's inboxes from those of other clients with the same credentials.
    pub(super) inbox_name: String,
    pub(super) connected: RefCell<Option<Connected>>,
    /// Which digest of our caller ID, MD5 or SHA-256, the reply subjects use on each broker.
    pub(super) reply_digests: RefCell<ReplyDigests>,
    pub(super) connection_changed: Notify,
    /// Wakes `expire_requests`, because the earliest deadline may have changed.
    pub(super) deadlines_changed: Notify,
    /// Limits the rate of repeated log messages.
    pub(super) repeated_messages: RefCell<RepeatedMessages>,
    pending: RefCell<PendingRequests<Waiter>>,
    /// Lets equal requests share one signature.
    shared_requests: RefCell<SharedRequests>,
    /// The running broadcasts for servers in provisioning mode, by the last token of their reply subjects.
    pub(super) discoveries: RefCell<HashMap<String, DiscoveryRun>>,
    /// The running fleet scans.
    pub(super) scans: RefCell<Scans>,
    /// When the last message of any kind arrived.
    last_arrival_at: Cell<Instant>,
    /// True once a message to ourselves has come back. Some clients have no permission to send one.
    can_echo: Cell<bool>,
    echoed: Notify,
    /// Number of requests that wait in `wait_for_connection`. At most `max_pending`.
    waiting_for_connection: Cell<usize>,
}

impl LinkIncarnation {
    pub(super) fn new(LinkHandle { settings, parts, shared, .. }: LinkHandle) -> Self {
        let pending =
            PendingRequests::new(settings.generation, settings.max_pending, INVALID_GRACE, CONFLICT_MEMORY);
        let number = *shared.incarnation.borrow();
        Self {
            settings,
            parts,
            shared,
            number,
            inbox_name: hex::encode(rand::random::<[u8; 16]>()),
            connected: RefCell::new(None),
            reply_digests: RefCell::default(),
            connection_changed: Notify::new(),
            deadlines_changed: Notify::new(),
            repeated_messages: RefCell::default(),
            pending: RefCell::new(pending),
            shared_requests: RefCell::default(),
            discoveries: RefCell::new(HashMap::new()),
            scans: RefCell::default(),
            last_arrival_at: Cell::new(Instant::now()),
            can_echo: Cell::new(false),
            echoed: Notify::new(),
            waiting_for_connection: Cell::new(0),
        }
    }

    /// Changes the counters, without waking those who wait for the state.
    pub(super) fn update_counters(&self, change: impl FnOnce(&mut LinkSnapshot)) {
        self.shared.status.send_if_modified(|status| {
            change(&mut status.snapshot);
            false
        });
    }

    fn last_error(&self) -> String {
        match &self.shared.status.borrow().snapshot.state {
            LinkState::Connecting { last_error, .. } if !last_error.is_empty() => last_error.clone(),
            _ => "still connecting".to_owned(),
        }
    }

    fn update_pending_count(&self) {
        let waiting = self.pending.borrow().waiting() as u64;
        self.update_counters(|counters| counters.pending = waiting);
    }

    /// Returns the connection, waiting up to `timeout` for one.
    pub(super) async fn wait_for_connection(&self, timeout: Duration) -> Result<Connected, LinkError> {
        let until = Instant::now() + timeout;
        loop {
            let changed = self.connection_changed.notified();
            if let Some(connected) = self.connected.borrow().clone() {
                return Ok(connected);
            }
            if self.waiting_for_connection.get() >= self.settings.max_pending {
                return Err(LinkError::QueueFull);
            }

            self.waiting_for_connection.set(self.waiting_for_connection.get() + 1);
            let waited = tokio::time::timeout_at(until, changed).await;
            self.waiting_for_connection.set(self.waiting_for_connection.get().saturating_sub(1));
            waited.map_err(|_| LinkError::NotConnected { detail: self.last_error() })?;
        }
    }

    /// Sends a request to one host and waits for the reply.
    ///
    /// The host's clock is `clock_offset` seconds ahead of ours. The request is dated by that clock, because a host
    /// ignores requests whose time to live has passed. With `through`, that session publishes the request instead of
    /// ours.
    pub(super) async fn call(
        self: Rc<Self>,
        call: AgentCall,
        clock_offset: i64,
        through: Option<Arc<dyn Session>>,
    ) -> Result<AgentReply, LinkError> {
        // Thousands of pings may wait for their deadline. The box frees what only sending needs.
        let answer = Box::pin(self.send(call, clock_offset, through)).await?;
        answer.await.unwrap_or(Err(LinkError::Down))
    }

    /// Publishes the request of a call, and returns the channel on which its result will arrive.
    async fn send(
        &self,
        call: AgentCall,
        clock_offset: i64,
        through: Option<Arc<dyn Session>>,
    ) -> Result<oneshot::Receiver<Result<AgentReply, LinkError>>, LinkError> {
        let deadline = self.settings.deadline(call.agent);
        let connected = self.wait_for_connection(self.settings.reconnect_grace.min(deadline)).await?;

        let payload = if call.agent == discovery::AGENT {
            discovery::PING.to_vec().into()
        } else {
            rpc::encode_request(call.agent, call.action, &call.data)
                .map_err(|error| LinkError::Sign { reason: error.to_string() })?
        };
        let mut filter = Filter::for_agent(call.agent);
        // If several machines have this name, the filter makes the others ignore the request.
        if let Some(mark) = &call.conflict.addressee().mark {
            filter.fact.push(mark.filter());
        }
        let (id, bytes) = self.signed_request(&connected, Some(&call), filter, payload, clock_offset).await?;

        let (waiter, answer) = oneshot::channel();
        let target = subject::node(&self.settings.collective, &call.identity);
        let AgentCall { identity, agent, action, conflict, .. } = call;
        self.add_pending(&id, ExpectedReply { identity, agent, action, conflict, waiter }, deadline)?;

        let session = through.unwrap_or(connected.session);
        let sent = tokio::time::timeout(deadline, session.publish(target, bytes.into())).await;
        let error = match sent {
            Ok(Ok(())) => return Ok(answer),
            Ok(Err(fault)) => fault.into(),
            Err(_) => LinkError::TimedOut { after: deadline },
        };

        self.pending.borrow_mut().withdraw(&id);
        self.update_pending_count();
        Err(error)
    }

    /// Enters a request into the table of open requests.
    fn add_pending(
        &self,
        id: &str,
        expected: ExpectedReply<Waiter>,
        timeout: Duration,
    ) -> Result<(), LinkError> {
        let now = Instant::now();
        let is_earliest = {
            let mut pending = self.pending.borrow_mut();
            let due = pending.next_due();
            let registered = pending.register(id, expected, now.into_std(), timeout);
            registered.map_err(|_| LinkError::QueueFull)?;
            pending.next_due() != due
        };

        // Most calls finish long before their deadline, so the task in `expire_requests` is woken only if this
        // deadline is now the earliest.
        if is_earliest {
            self.deadlines_changed.notify_one();
        }

        self.update_pending_count();
        self.update_counters(|counters| counters.requests += 1);
        Ok(())
    }

    /// Publishes the message unchanged.
    pub(super) async fn publish(self: Rc<Self>, subject: String, payload: Bytes) -> Result<(), LinkError> {
        let connected = self.wait_for_connection(self.settings.reconnect_grace).await?;
        check_size(&payload, connected.session.as_ref())?;
        Ok(connected.session.publish(subject, payload).await?)
    }

    /// Encodes and signs the request of a call, or else of a discovery, for the servers that match `filter`.
    /// Returns the last token of its reply subject, and the bytes to publish.
    pub(super) async fn signed_request(
        &self,
        connected: &Connected,
        call: Option<&AgentCall>,
        filter: Filter,
        payload: Zeroizing<Vec<u8>>,
        clock_offset: i64,
    ) -> Result<(String, Vec<u8>), LinkError> {
        let failed = |error: &dyn std::fmt::Display| LinkError::Sign { reason: error.to_string() };
        let LinkSettings { generation, identity, collective, ttl, action_ttl, .. } = self.settings.as_ref();

        let agent = call.map_or(discovery::AGENT, |call| call.agent);
        let is_ping = agent == discovery::AGENT;
        let time = (self.parts.clock)().plus_seconds(clock_offset);
        let request = envelope::Request {
            id: match generation {
                Generation::V1 => envelope::v1_id(rand::random()),
                Generation::V2 => Ksuid::new(time.seconds(), rand::random()).to_string(),
            },
            sender: identity.clone(),
            caller: connected.caller.clone(),
            collective: collective.clone(),
            agent: agent.to_owned(),
            // Servers accept a replayed request until it expires, so actions may have a shorter time to live.
            ttl: if is_ping { *ttl } else { action_ttl.unwrap_or(*ttl) },
            time,
            filter,
            payload,
        };

        let encoded = self.shared_requests.borrow_mut().encode(*generation, request, call);
        let EncodedRequest { body, reply_token, proof } = encoded.map_err(|error| failed(&error))?;

        // Equal requests may share a signature. Then only the first of them is signed.
        let signing = proof.get_or_try_init(|| self.parts.credentials.sign_request(body.clone()));
        let proof = match tokio::time::timeout(SIGN_TIMEOUT, signing).await {
            Ok(signed) => signed.map_err(|error| failed(&error))?,
            Err(_) => {
                return Err(failed(&format_args!("signing did not finish within {}", rounded(SIGN_TIMEOUT))));
            }
        };

        let reply_to = format!("{}.{reply_token}", connected.reply_prefix);
        // Choria's trace of a message has three names for each hop: broker, own identity, broker.
        let hop = [connected.server.as_str(), identity, &connected.server];
        let bytes = envelope::seal_request(*generation, &body, proof, &reply_to, identity, Some(hop))
            .map_err(|error| failed(&error))?;
        envelope::wipe(body);
        check_size(&bytes, connected.session.as_ref())?;
        Ok((reply_token, bytes))
    }

    /// Handles a message on the reply subscription, whose subjects start with `prefix`.
    pub(super) fn handle_reply(&self, message: &RawMessage, prefix: &str) {
        let id =
            message.subject.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.')).unwrap_or_default();
        // The NATS library's own inboxes may be one level deeper under the same prefix. It handles those messages
        // itself.
        if id.contains('.') {
            return;
        }
        if id == ECHO {
            self.can_echo.set(true);
            self.echoed.notify_waiters();
            return;
        }
        if self.discoveries.borrow().contains_key(id) {
            self.handle_discovery_reply(id, &message.payload);
            return;
        }
        if self.handle_scan_reply(id, &message.payload) {
            return;
        }

        let outcome = self.pending.borrow_mut().handle(id, &message.payload, Instant::now().into_std());
        match outcome {
            ReplyOutcome::Answered { waiter, answer } => {
                self.update_counters(|counters| counters.replies += 1);
                // The caller may have stopped waiting.
                let _ = waiter.send(Ok(answer));
                self.update_pending_count();
            }
            ReplyOutcome::Rejected { identity, reason } => {
                self.in_attempt_span(id, || self.report_rejected(identity.as_str(), reason));
                // An invalid reply may have shortened the deadline.
                self.deadlines_changed.notify_one();
            }
            ReplyOutcome::Conflict { identity, agent, action } => {
                self.update_counters(|counters| counters.conflicts += 1);
                let host = identity.as_str().to_owned();
                self.in_attempt_span(id, || {
                    self.parts.report(LinkEvent::ReplyConflict { host, agent, action });
                });
            }
            // Too many replies to this request have arrived, so further ones are only counted.
            ReplyOutcome::Excess => self.update_counters(|counters| counters.rejected += 1),
            ReplyOutcome::Repeated | ReplyOutcome::Late => {
                self.update_counters(|counters| counters.late += 1);
            }
        }
    }

    /// Runs `log` inside the tracing span of the provisioning attempt that sent this request.
    fn in_attempt_span(&self, id: &str, log: impl FnOnce()) {
        let flag = self.pending.borrow().conflict_flag_of(id);
        let span = flag.and_then(|flag| flag.span()).unwrap_or_else(tracing::Span::none);
        span.in_scope(log);
    }

    pub(super) fn report_rejected(&self, host: &str, reason: String) {
        self.update_counters(|counters| counters.rejected += 1);
        self.parts.report(LinkEvent::ReplyRejected { host: printable(host), reason });
    }

    /// Fails requests when their deadline expires. Runs as long as this incarnation.
    pub(super) async fn expire_requests(self: Rc<Self>) {
        loop {
            let now = Instant::now();
            let ended = self.pending.borrow_mut().expire(now.into_std());
            self.fail_expired(ended).await;
            self.update_pending_count();

            let next_sweep = now + SWEEP_INTERVAL;
            let next_deadline = self.pending.borrow().next_due().map(Instant::from_std);
            let due = next_deadline.map_or(next_sweep, |deadline| deadline.min(next_sweep));
            tokio::select! {
                () = tokio::time::sleep_until(due) => {}
                () = self.deadlines_changed.notified() => {}
            }
        }
    }

    /// Sends the errors to the callers. A timeout counts as a lost connection if the broker doesn't deliver
    /// messages either.
    async fn fail_expired(&self, calls: Vec<(Waiter, LinkError)>) {
        let has_timeout = calls.iter().any(|(_, error)| matches!(error, LinkError::TimedOut { .. }));
        let is_connection_lost = if has_timeout { !self.test_broker_delivery().await } else { false };

        for (waiter, error) in calls {
            let error = match error {
                LinkError::TimedOut { .. } if is_connection_lost => LinkError::ConnectionLost,
                error => error,
            };
            let _ = waiter.send(Err(error));
        }
    }

    /// Records that a message arrived, which proves that the connection works.
    pub(super) fn note_arrival(&self) {
        self.last_arrival_at.set(Instant::now());
    }

    /// Sends a message to ourselves.
    pub(super) async fn send_echo(&self, connected: &Connected) {
        let prefix = &connected.reply_prefix;
        // If this fails, the message does not come back, and `test_broker_delivery` times out.
        let _ = connected.session.publish(format!("{prefix}.{ECHO}"), Bytes::new()).await;
    }

    /// Checks that the broker still delivers messages. A dead connection can go unnoticed for three ping intervals;
    /// requests that time out meanwhile must not count as failures of the servers.
    async fn test_broker_delivery(&self) -> bool {
        // Without permission to send an echo, nothing can be tested, and the broker is assumed to work.
        let has_just_delivered = self.last_arrival_at.get().elapsed() < ECHO_WITHIN;
        if has_just_delivered || !self.can_echo.get() {
            return true;
        }

        let Some(connected) = self.connected.borrow().clone() else { return false };
        let echoed = self.echoed.notified();
        let asked = async {
            self.send_echo(&connected).await;
            echoed.await;
        };
        tokio::time::timeout(ECHO_WITHIN, asked).await.is_ok()
    }

    /// Ends this incarnation: fails all open requests and closes the connection.
    pub(super) fn end(&self) {
        for waiter in self.pending.borrow_mut().clear() {
            let _ = waiter.send(Err(LinkError::Down));
        }
        self.discoveries.borrow_mut().clear();
        self.scans.borrow_mut().abandon();

        // Once a newer incarnation has started, the shared state belongs to that one.
        if self.shared.is_current(self.number) {
            self.shared.session.send_replace(None);
            self.shared.set_state(LinkState::disconnected("the broker connection is being restarted"));
        }

        let connected = self.connected.borrow_mut().take();
        if let Some(connected) = connected
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(connected.session.close());
        }
    }

    /// Handles the loss of the connection. Replies may still arrive over the next one, so open requests don't fail at
    /// once, but expire after `lost_grace` at the latest.
    pub(super) fn connection_lost(&self) {
        self.connected.borrow_mut().take();
        self.interrupt_scans();
        self.pending.borrow_mut().shorten_deadlines(self.settings.lost_grace, Instant::now().into_std());
        self.deadlines_changed.notify_one();
    }
}

fn check_size(bytes: &[u8], session: &dyn Session) -> Result<(), LinkError> {
    let limit = session.max_payload();
    if bytes.len() > limit {
        return Err(LinkError::TooLarge { size: bytes.len(), limit });
    }
    Ok(())
}
