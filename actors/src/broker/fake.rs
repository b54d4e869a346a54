//! An in-memory broker, credentials and DNS resolver. Tests use them to run the link without sockets and with paused
//! time.
//!
//! A published message goes to the subscribers of its subject. If there are none, the message is recorded and
//! passed to the test's [`Responder`], which acts as the Choria servers.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use quartermaster_proto::choria::envelope::{self, Proof, Reply};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::servers::{ServerAddress, SrvError, SrvResolver, SrvTarget};
use crate::broker::transport::{
    Attempt, Broker, BrokerCredentials, BrokerCredentialsError, ConnectFault, CredentialsFuture, Headers,
    RawMessage, Session, SessionFuture,
};
use crate::vault::Login;

/// Returns the messages to deliver in response to a published message.
pub type Responder = Arc<dyn Fn(&str, &[u8]) -> Vec<RawMessage> + Send + Sync>;

/// A reply that the code under test has sent with `Session::answer`, such as to an operator's command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answered {
    pub to: String,
    pub headers: Headers,
    pub payload: Bytes,
}

#[derive(Default)]
struct FakeState {
    /// The errors with which the next connection attempts fail.
    next_connect_faults: VecDeque<ConnectFault>,
    attempts: Vec<ServerAddress>,
    published: Vec<RawMessage>,
    subscribers: Vec<(String, mpsc::UnboundedSender<RawMessage>)>,
    answers: Vec<Answered>,
    responder: Option<Responder>,
    max_payload: usize,
    connections: usize,
    silent: bool,
    /// The notices of the next connection: errors and warnings from the broker, such as a denied subscription.
    notices: Vec<String>,
    dropped_messages: u64,
}

/// An in-memory broker. Clones share the same state.
#[derive(Clone)]
pub struct FakeBroker(Arc<Mutex<FakeState>>);

impl Default for FakeBroker {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeBroker {
    /// Accepts all credentials and messages of up to 1 MiB, and never responds.
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(FakeState { max_payload: 1024 * 1024, ..FakeState::default() })))
    }

    fn state(&self) -> MutexGuard<'_, FakeState> {
        self.0.lock()
    }

    /// Makes the next connection attempts fail with these errors, in order.
    #[cfg(test)]
    pub(crate) fn fail_next(&self, faults: impl IntoIterator<Item = ConnectFault>) {
        self.state().next_connect_faults.extend(faults);
    }

    /// Sets the function that produces the responses to published messages.
    pub fn respond(&self, responder: impl Fn(&str, &[u8]) -> Vec<RawMessage> + Send + Sync + 'static) {
        self.state().responder = Some(Arc::new(responder));
    }

    /// Gives the next connection a notice.
    #[cfg(test)]
    pub(crate) fn add_notice(&self, notice: &str) {
        self.state().notices.push(notice.to_owned());
    }

    /// Sets the maximum message size, in bytes.
    #[cfg(test)]
    pub(crate) fn set_max_payload(&self, bytes: usize) {
        self.state().max_payload = bytes;
    }

    /// Keeps the connections open but delivers nothing more, like a suspended broker.
    #[cfg(test)]
    pub(crate) fn fall_silent(&self) {
        self.state().silent = true;
    }

    /// Reports a message as dropped, as if its subscription were full.
    #[cfg(test)]
    pub(crate) fn overflow(&self) {
        self.state().dropped_messages += 1;
    }

    /// Delivers a message to the subscribers of its subject. Returns true if there are any.
    pub fn deliver(&self, message: &RawMessage) -> bool {
        let state = self.state();

        let mut has_subscriber = false;
        for (pattern, subscriber) in &state.subscribers {
            if !matches(pattern, &message.subject) {
                continue;
            }

            if state.silent {
                has_subscriber = true;
            } else {
                let sent = subscriber.send(message.clone());
                has_subscriber |= sent.is_ok();
            }
        }
        has_subscriber
    }

    pub fn answers(&self) -> Vec<Answered> {
        self.state().answers.clone()
    }

    /// Ends all subscriptions, as a lost connection does.
    #[cfg(test)]
    pub(crate) fn drop_connections(&self) {
        self.state().subscribers.clear();
    }

    /// The addresses of all connection attempts so far.
    pub fn attempts(&self) -> Vec<ServerAddress> {
        self.state().attempts.clone()
    }

    /// Number of successful connections so far.
    pub fn connections(&self) -> usize {
        self.state().connections
    }

    /// All messages published so far to subjects without a subscriber.
    pub fn published(&self) -> Vec<RawMessage> {
        self.state().published.clone()
    }

    pub fn subscriptions(&self) -> Vec<String> {
        self.state()
            .subscribers
            .iter()
            .filter(|(_, subscriber)| !subscriber.is_closed())
            .map(|(subject, _)| subject.clone())
            .collect()
    }
}

/// Of the wildcards of NATS, only a final `>` is supported.
fn matches(pattern: &str, subject: &str) -> bool {
    pattern == subject || pattern.strip_suffix('>').is_some_and(|start| subject.starts_with(start))
}

impl Broker for FakeBroker {
    fn connect(&self, attempt: Attempt) -> BoxFuture<'static, Result<Arc<dyn Session>, ConnectFault>> {
        let broker = self.clone();
        async move {
            // The credentials are not checked, but are requested so that a failure to read them fails the connection.
            let login = attempt.credentials.login(None).await;
            login.map_err(|error| ConnectFault::Credentials(error.to_string()))?;

            let mut state = broker.state();
            state.attempts.push(attempt.address);
            if let Some(fault) = state.next_connect_faults.pop_front() {
                return Err(fault);
            }
            state.connections += 1;
            drop(state);

            let session: Arc<dyn Session> = Arc::new(broker);
            Ok(session)
        }
        .boxed()
    }
}

impl Session for FakeBroker {
    fn server_name(&self) -> String {
        "fake".to_owned()
    }

    fn max_payload(&self) -> usize {
        self.state().max_payload
    }

    fn advertised(&self) -> Vec<ServerAddress> {
        Vec::new()
    }

    fn publish(&self, subject: String, payload: Bytes) -> SessionFuture<'_, ()> {
        async move {
            let message = RawMessage { subject: subject.clone(), payload: payload.clone(), reply: None };
            let has_subscriber = self.deliver(&message);
            if has_subscriber {
                return Ok(());
            }

            // The lock is released before the responder runs, so that the responder may use the broker.
            let responder = {
                let mut state = self.state();
                state.published.push(message);
                state.responder.clone()
            };
            if let Some(respond) = responder {
                for answer in respond(&subject, &payload) {
                    self.deliver(&answer);
                }
            }
            Ok(())
        }
        .boxed()
    }

    fn subscribe(&self, subject: String) -> SessionFuture<'_, BoxStream<'static, RawMessage>> {
        let (subscriber, mut messages) = mpsc::unbounded_channel();
        self.state().subscribers.push((subject, subscriber));
        let stream = futures::stream::poll_fn(move |cx| messages.poll_recv(cx));
        async move { Ok(stream.boxed()) }.boxed()
    }

    fn answer(&self, to: String, headers: Headers, payload: Bytes) -> SessionFuture<'_, ()> {
        self.state().answers.push(Answered { to, headers, payload });
        async { Ok(()) }.boxed()
    }

    // The fake reports that unauthenticated clients may publish nowhere.
    fn is_open_to_all(&self, _subject: String) -> BoxFuture<'_, bool> {
        async { false }.boxed()
    }

    fn notices(&self) -> BoxStream<'static, String> {
        let notices = std::mem::take(&mut self.state().notices);
        futures::stream::iter(notices).boxed()
    }

    fn dropped_messages(&self) -> u64 {
        self.state().dropped_messages
    }

    fn flush(&self) -> SessionFuture<'_, ()> {
        async { Ok(()) }.boxed()
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn client(&self) -> Option<async_nats::Client> {
        None
    }
}

type Caller = Arc<dyn Fn() -> Result<String, BrokerCredentialsError> + Send + Sync>;

/// Credentials for protocol 1 without signatures, TLS or authentication.
#[derive(Clone)]
pub struct FakeCredentials(Caller);

impl FakeCredentials {
    pub fn new(caller: impl Into<String>) -> Self {
        let caller = caller.into();
        Self::with(move || Ok(caller.clone()))
    }

    /// Calls this function for the caller id of each connection.
    pub fn with(caller: impl Fn() -> Result<String, BrokerCredentialsError> + Send + Sync + 'static) -> Self {
        Self(Arc::new(caller))
    }
}

impl BrokerCredentials for FakeCredentials {
    fn caller(&self) -> CredentialsFuture<String> {
        std::future::ready((self.0)()).boxed()
    }

    fn tls_config(&self) -> CredentialsFuture<Option<Arc<rustls::ClientConfig>>> {
        async { Ok(None) }.boxed()
    }

    fn login(&self, _: Option<Vec<u8>>) -> CredentialsFuture<Login> {
        async { Ok(Login::default()) }.boxed()
    }

    fn sign_request(&self, _: Zeroizing<Vec<u8>>) -> CredentialsFuture<Proof> {
        async { Ok(Proof::Insecure) }.boxed()
    }
}

/// An attempt to connect to a real broker that needs neither TLS nor credentials.
#[cfg(test)]
pub(crate) fn plain_attempt(address: ServerAddress) -> Attempt {
    let timeout = std::time::Duration::from_mins(1);
    Attempt {
        address,
        tls: None,
        require_tls: false,
        name: "test".to_owned(),
        inbox_prefix: "_INBOX".to_owned(),
        timeout,
        ping_interval: timeout,
        credentials: Arc::new(FakeCredentials::new("choria=test")),
    }
}

/// Answers SRV queries from a list that tests can change. Without a list, queries fail as if no name server
/// responds.
#[derive(Debug, Clone, Default)]
pub struct FakeResolver(Arc<Mutex<Option<Vec<SrvTarget>>>>);

impl FakeResolver {
    /// Sets the answer to all queries; `None` makes them fail.
    pub fn set(&self, targets: Option<Vec<SrvTarget>>) {
        *self.0.lock() = targets;
    }
}

impl SrvResolver for FakeResolver {
    fn srv(&self, name: String) -> BoxFuture<'static, Result<Vec<SrvTarget>, SrvError>> {
        let answer = self.0.lock().clone();
        async move { answer.ok_or(SrvError { name, reason: "no name server responds".to_owned() }) }.boxed()
    }
}

/// Builds the reply of the Choria server `identity` to an encoded request, for a `Responder` to return. `None` if
/// `request` can't be decoded.
pub fn reply_to(request: &[u8], identity: &str, payload: &[u8]) -> Option<RawMessage> {
    let open = envelope::open_request(request).ok()?;

    let reply = Reply {
        request: open.request.id,
        sender: identity.to_owned(),
        agent: open.request.agent,
        time: open.request.time,
        payload: payload.to_vec(),
    };
    let bytes = envelope::seal_reply(open.generation, &reply, None).ok()?;
    Some(RawMessage { subject: open.reply_to, payload: bytes.into(), reply: None })
}
