//! The link (the connection to the broker) from one restart to the next: sends calls and messages, and handles the replies.
//!
//! Requests run as futures on the link's own thread. A panic in one of them fails only that request.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::evidence::MachineMark;
use quartermaster_proto::choria::filter::Filter;
use quartermaster_proto::choria::ksuid::Ksuid;
use quartermaster_proto::choria::{Generation, discovery, envelope, rpc, subject};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::broker::{RawMessage, Session, printable};
use super::connecting::RepeatedMessages;
use super::discovery::DiscoveryRun;
use super::messages::{AgentCall, AgentReply, LinkError, LinkSnapshot, LinkState};
use super::pending::{Expected, PendingRequests, ReplyVerdict};
use super::settings::LinkSettings;
use super::{LinkHandle, LinkParts, LinkShared};
use crate::model::LinkEvent;
use crate::vault::PresentedCertificate;

/// Last subject token of the messages that the link sends to itself, to check that the broker still delivers.
const ECHO: &str = "echo";
/// Timeout for such a message.
const ECHO_WITHIN: Duration = Duration::from_secs(1);

/// Timeout for signing a request.
const SIGN_LIMIT: Duration = Duration::from_secs(10);

/// How long a call continues after its first invalid reply.
const INVALID_GRACE: Duration = Duration::from_secs(2);

/// How long an answered request is remembered, to detect a second, different reply.
const CONFLICT_MEMORY: Duration = Duration::from_mins(1);

/// The channel to the caller that waits for a reply.
pub(super) type Waiter = oneshot::Sender<Result<AgentReply, LinkError>>;

/// A session with its addresses.
#[derive(Clone)]
pub(super) struct Connected {
    pub(super) session: Arc<dyn Session>,
    pub(super) server: String,
    /// The caller id that this connection's replies are addressed to.
    pub(super) caller: String,
    pub(super) certificate: Option<PresentedCertificate>,
}

/// One instance of the link; each restart creates a new one.
pub(super) struct LinkInstance {
    pub(super) settings: Arc<LinkSettings>,
    pub(super) parts: LinkParts,
    pub(super) shared: Arc<LinkShared>,
    /// Number of this instance. A different number in `shared` means that it has been replaced.
    pub(super) number: u64,
    /// Random name that separates this instance's inboxes from those of other clients with the same login.
    pub(super) inbox_name: String,
    pub(super) connected: RefCell<Option<Connected>>,
    pub(super) connection_changed: Notify,
    pub(super) deadlines_changed: Notify,
    pub(super) repeated: RefCell<RepeatedMessages>,
    pending: RefCell<PendingRequests<Waiter>>,
    pub(super) discoveries: RefCell<HashMap<String, DiscoveryRun>>,
    /// When the last message of any kind arrived.
    heard_at: Cell<Instant>,
    /// True once a message to ourselves has come back. Some logins have no permission to send one.
    echoes: Cell<bool>,
    echoed: Notify,
    waiting_for_connection: Cell<usize>,
}

impl LinkInstance {
    pub(super) fn new(LinkHandle { settings, parts, shared, .. }: LinkHandle) -> Self {
        let pending =
            PendingRequests::new(settings.generation, settings.max_pending, INVALID_GRACE, CONFLICT_MEMORY);
        let number = *shared.instance.borrow();
        Self {
            settings,
            parts,
            shared,
            number,
            inbox_name: hex::encode(rand::random::<[u8; 16]>()),
            connected: RefCell::new(None),
            connection_changed: Notify::new(),
            deadlines_changed: Notify::new(),
            repeated: RefCell::default(),
            pending: RefCell::new(pending),
            discoveries: RefCell::new(HashMap::new()),
            heard_at: Cell::new(Instant::now()),
            echoes: Cell::new(false),
            echoed: Notify::new(),
            waiting_for_connection: Cell::new(0),
        }
    }

    /// Changes the counters, without waking those who wait for the state.
    pub(super) fn count(&self, change: impl FnOnce(&mut LinkSnapshot)) {
        self.shared.status.send_if_modified(|(snapshot, _)| {
            change(snapshot);
            false
        });
    }

    fn last_error(&self) -> String {
        match &self.shared.status.borrow().0.state {
            LinkState::Connecting { last_error, .. } if !last_error.is_empty() => last_error.clone(),
            _ => "still connecting".to_owned(),
        }
    }

    fn count_pending(&self) {
        let waiting = self.pending.borrow().waiting() as u64;
        self.count(|now| now.pending = waiting);
    }

    /// Returns the connection, waiting up to `patience` for one.
    pub(super) async fn connection(&self, patience: Duration) -> Result<Connected, LinkError> {
        let until = Instant::now() + patience;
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
    pub(super) async fn call(
        self: Rc<Self>,
        call: AgentCall,
        clock_offset: i64,
    ) -> Result<AgentReply, LinkError> {
        let deadline = self.settings.deadline(call.agent);
        let connected = self.connection(self.settings.reconnect_grace.min(deadline)).await?;
        let payload = if call.agent == discovery::AGENT {
            discovery::PING.to_vec().into()
        } else {
            rpc::encode_request(call.agent, call.action, &call.data)
                .map_err(|error| LinkError::Sign { reason: error.to_string() })?
        };
        let mut filter = Filter::for_agent(call.agent);
        filter.fact.extend(call.conflict.addressee().mark.as_ref().map(MachineMark::filter));
        let (id, bytes) = self.request(&connected, call.agent, filter, payload, clock_offset).await?;

        let (waiter, answer) = oneshot::channel();
        let target = subject::node(&self.settings.collective, &call.identity);
        let AgentCall { identity, agent, action, conflict, .. } = call;
        let expected = Expected { identity, agent, action, conflict, waiter };
        let now = Instant::now();
        let sooner = {
            let mut pending = self.pending.borrow_mut();
            let due = pending.next_due();
            let registered = pending.register(&id, expected, now.into_std(), deadline);
            registered.map_err(|_| LinkError::QueueFull)?;
            pending.next_due() != due
        };
        // Most calls finish long before their deadline, so the task in `expire` is woken only if this deadline is now
        // the earliest.
        if sooner {
            self.deadlines_changed.notify_one();
        }
        self.count_pending();
        self.count(|now| now.requests += 1);

        let sent = tokio::time::timeout(deadline, connected.session.publish(target, bytes.into())).await;
        let error = match sent {
            Ok(Ok(())) => return answer.await.unwrap_or(Err(LinkError::Down)),
            Ok(Err(fault)) => fault.into(),
            Err(_) => LinkError::TimedOut { after: deadline },
        };
        self.pending.borrow_mut().withdraw(&id);
        self.count_pending();
        Err(error)
    }

    /// Publishes the message unchanged.
    pub(super) async fn publish(self: Rc<Self>, subject: String, payload: Bytes) -> Result<(), LinkError> {
        let connected = self.connection(self.settings.reconnect_grace).await?;
        check_size(&payload, connected.session.as_ref())?;
        Ok(connected.session.publish(subject, payload).await?)
    }

    /// Encodes and signs a request to `agent`, for the servers that match `filter`. Returns its id and the bytes to publish.
    pub(super) async fn request(
        &self,
        connected: &Connected,
        agent: &str,
        filter: Filter,
        payload: Zeroizing<Vec<u8>>,
        clock_offset: i64,
    ) -> Result<(String, Vec<u8>), LinkError> {
        let failed = |error: &dyn std::fmt::Display| LinkError::Sign { reason: error.to_string() };
        let LinkSettings { generation, identity, collective, ttl, action_ttl, .. } = self.settings.as_ref();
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
            ttl: action_ttl.filter(|_| agent != discovery::AGENT).unwrap_or(*ttl),
            time,
            filter,
            payload,
        };
        let body = envelope::request_body(*generation, &request).map_err(|error| failed(&error))?;
        let signing = self.parts.credentials.sign_request(body.clone());
        let proof = match tokio::time::timeout(SIGN_LIMIT, signing).await {
            Ok(signed) => signed.map_err(|error| failed(&error))?,
            Err(_) => return Err(failed(&format_args!("no signature within {}", rounded(SIGN_LIMIT)))),
        };
        let reply_to = subject::reply(collective, &connected.caller, &request.id);
        let hop = [connected.server.as_str(), identity, &connected.server];
        let bytes = envelope::seal_request(*generation, &body, &proof, &reply_to, identity, Some(hop))
            .map_err(|error| failed(&error))?;
        envelope::wipe(body);
        check_size(&bytes, connected.session.as_ref())?;
        Ok((request.id, bytes))
    }

    /// Handles a message on the reply subscription, whose subjects start with `prefix`.
    pub(super) fn handle_reply(&self, message: &RawMessage, prefix: &str) {
        let id =
            message.subject.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.')).unwrap_or_default();
        // The client library's own inboxes are one level deeper under the same prefix.
        if id.contains('.') {
            return;
        }
        if id == ECHO {
            self.echoes.set(true);
            return self.echoed.notify_waiters();
        }
        if self.discoveries.borrow().contains_key(id) {
            self.handle_discovery_reply(id, &message.payload);
            return;
        }
        let verdict = self.pending.borrow_mut().handle(id, &message.payload, Instant::now().into_std());
        match verdict {
            ReplyVerdict::Answered { waiter, answer } => {
                self.count(|now| now.replies += 1);
                // The caller may have stopped waiting.
                let _ = waiter.send(Ok(answer));
                self.count_pending();
            }
            ReplyVerdict::Rejected { identity, reason } => {
                self.in_cycle_span(id, || self.report_rejected(identity.as_str(), reason));
                self.deadlines_changed.notify_one();
            }
            ReplyVerdict::Conflict { identity, agent, action } => {
                self.count(|now| now.conflicts += 1);
                let host = identity.as_str().to_owned();
                self.in_cycle_span(id, || {
                    self.parts.report(LinkEvent::ReplyConflict { host, agent, action });
                });
            }
            ReplyVerdict::Excess => self.count(|now| now.rejected += 1),
            ReplyVerdict::Repeated | ReplyVerdict::Late => self.count(|now| now.late += 1),
        }
    }

    /// Runs `log` inside the tracing span of the cycle that sent this request.
    fn in_cycle_span(&self, id: &str, log: impl FnOnce()) {
        let flag = self.pending.borrow().cycle_of(id);
        flag.and_then(|flag| flag.span()).unwrap_or_else(tracing::Span::none).in_scope(log);
    }

    pub(super) fn report_rejected(&self, host: &str, reason: String) {
        self.count(|now| now.rejected += 1);
        self.parts.report(LinkEvent::ReplyRejected { host: printable(host), reason });
    }

    /// Fails requests when their deadline expires. Runs as long as this instance.
    pub(super) async fn expire(self: Rc<Self>) {
        loop {
            let now = Instant::now();
            let ended = self.pending.borrow_mut().expire(now.into_std());
            let is_silent = |(_, error): &(Waiter, LinkError)| matches!(error, LinkError::TimedOut { .. });
            let is_cut_off = ended.iter().any(is_silent) && !self.broker_delivers().await;
            for (waiter, error) in ended {
                let error = match error {
                    LinkError::TimedOut { .. } if is_cut_off => LinkError::ConnectionLost,
                    error => error,
                };
                let _ = waiter.send(Err(error));
            }
            self.count_pending();
            // Old entries of answered requests are removed here too, so an idle link wakes up every 5 s.
            let idle = now + Duration::from_secs(5);
            let due = self.pending.borrow().next_due().map_or(idle, Instant::from_std).min(idle);
            tokio::select! {
                () = tokio::time::sleep_until(due) => {}
                () = self.deadlines_changed.notified() => {}
            }
        }
    }

    /// Records that a message arrived, which proves that the connection works.
    pub(super) fn note_arrival(&self) {
        self.heard_at.set(Instant::now());
    }

    /// Sends a message to ourselves.
    pub(super) async fn send_echo(&self, connected: &Connected) {
        let prefix = subject::reply_prefix(&self.settings.collective, &connected.caller);
        // If this fails, the message does not come back, and `broker_delivers` times out.
        let _ = connected.session.publish(format!("{prefix}.{ECHO}"), Bytes::new()).await;
    }

    /// Checks that the broker still delivers messages. A dead connection can go unnoticed for ten seconds; requests
    /// that time out meanwhile must not count as failures of the servers.
    async fn broker_delivers(&self) -> bool {
        if !self.echoes.get() || self.heard_at.get().elapsed() < ECHO_WITHIN {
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

    /// Ends this instance: fails all open requests and closes the connection.
    pub(super) fn end(&self) {
        for waiter in self.pending.borrow_mut().clear() {
            let _ = waiter.send(Err(LinkError::Down));
        }
        self.discoveries.borrow_mut().clear();
        if self.shared.is_current(self.number) {
            self.shared.session.send_replace(None);
            self.shared.set_state(LinkState::disconnected("the broker connection is being restarted"));
        }
        let connected = self.connected.borrow_mut().take();
        if let (Some(connected), Ok(runtime)) = (connected, tokio::runtime::Handle::try_current()) {
            runtime.spawn(connected.session.close());
        }
    }

    /// Handles the loss of the connection: open requests now expire after `lost_grace`.
    pub(super) fn lost(&self) {
        self.connected.borrow_mut().take();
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
