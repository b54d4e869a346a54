//! The production implementation of the [`Broker`] and [`Session`] traits, based on async-nats. The link calls
//! [`NatsBroker`] for each connection attempt.
//!
//! A client must end with its first connection, because async-nats would reconnect with the TLS configuration and
//! the server pool of the first connect. async-nats has no option for that, so the reconnect callback does it: the
//! pool contains a second address on which nothing can listen, and the callback selects that address for every
//! connect except the first. Together with `max_reconnects(1)`, this ends the client without sending a packet.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_nats::{
    Auth, AuthError, ConnectErrorKind, ConnectOptions, Event, HeaderMap, ReconnectToServer, ServerAddr,
    ServerError,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt};
use parking_lot::Mutex;
use quartermaster_common::text::chain;
use rustls::{CertificateError, OtherError};
use secrecy::ExposeSecret;
use tokio::sync::mpsc;

use super::condition::Refusal;
use super::incarnation::ECHO;
use super::servers::ServerAddress;
use crate::broker::transport::{
    Attempt, Broker, BrokerCredentials, ConnectFault, Headers, PublishFault, RawMessage, Session,
    SessionFuture, printable,
};
use crate::vault::{BrokerRefusal, Login};

/// Nothing can listen on port 0, so connecting to it fails at once.
const NOWHERE: &str = "nats://127.0.0.1:0";

/// Maximum number of messages queued per subscription. That is room for a reply from each of the 50,000 clients
/// of a Choria broker, even if all arrive at once. If the link read more slowly instead, the broker would
/// disconnect it as a slow consumer.
const SUBSCRIPTION_CAPACITY: usize = 65_536;

/// Maximum number of commands queued for the connection's writer. Further publishes wait.
const WRITER_CAPACITY: usize = 4_096;

const MAX_UNREAD_NOTICES: usize = 64;

/// Timeout of [`Session::is_open_to_all`].
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default)]
pub struct NatsBroker;

/// One connection to a broker.
struct NatsSession {
    client: async_nats::Client,
    address: ServerAddress,
    tls: Option<Arc<rustls::ClientConfig>>,
    /// Errors and warnings of the broker or the library, as lines for the log. `None` once they were taken.
    notices: Mutex<Option<mpsc::Receiver<String>>>,
    /// The subjects on which the broker has denied us a publish or a subscription. `None` once they were taken.
    refusals: Mutex<Option<mpsc::Receiver<Refusal>>>,
    /// Grows whenever a message is dropped because its subscription's queue is full.
    dropped: Arc<AtomicU64>,
}

impl Broker for NatsBroker {
    fn connect(&self, attempt: Attempt) -> BoxFuture<'static, Result<Arc<dyn Session>, ConnectFault>> {
        Box::pin(connect(attempt))
    }
}

/// Connects to one broker.
async fn connect(attempt: Attempt) -> Result<Arc<dyn Session>, ConnectFault> {
    let parse =
        |text: &str| text.parse::<ServerAddr>().map_err(|error| ConnectFault::Network(error.to_string()));
    // Choria uses TLS with `ws://` too, which the library refuses.
    let uses_tls = attempt.require_tls || attempt.tls.is_some();
    let address = if uses_tls { attempt.address.with_websocket_tls() } else { attempt.address };

    let target = parse(&address.to_string())?;
    let nowhere = parse(NOWHERE)?;
    let pool = vec![target.clone(), nowhere.clone()];

    let (notice_sender, notices) = mpsc::channel(MAX_UNREAD_NOTICES);
    let (refusal_sender, refusals) = mpsc::channel(MAX_UNREAD_NOTICES);
    let dropped = Arc::new(AtomicU64::new(0));
    let drop_counter = Arc::clone(&dropped);

    let options = auth_options(Arc::clone(&attempt.credentials));
    let mut options = connect_only_once(options, target, nowhere)
        .connection_timeout(attempt.timeout)
        .name(attempt.name)
        .custom_inbox_prefix(attempt.inbox_prefix)
        .ping_interval(attempt.ping_interval)
        .subscription_capacity(SUBSCRIPTION_CAPACITY)
        .client_capacity(WRITER_CAPACITY)
        .require_tls(attempt.require_tls)
        .event_callback(move |event| {
            if matches!(event, Event::SlowConsumer(_)) {
                drop_counter.fetch_add(1, Ordering::Relaxed);
            }
            forward_event(&event, &notice_sender, &refusal_sender);
            async {}
        });
    if let Some(tls) = &attempt.tls {
        options = options.tls_client_config(tls.as_ref().clone());
        if !attempt.require_tls {
            options = options.tls_optional();
        }
    }

    let client = options.connect(pool).await.map_err(|error| connect_fault(&error, attempt.timeout))?;
    Ok(Arc::new(NatsSession {
        client,
        address,
        tls: attempt.tls,
        notices: Mutex::new(Some(notices)),
        refusals: Mutex::new(Some(refusals)),
        dropped,
    }))
}

/// Options that get the password, token or signature from `credentials` once the broker has sent its nonce.
fn auth_options(credentials: Arc<dyn BrokerCredentials>) -> ConnectOptions {
    ConnectOptions::with_auth_callback(move |nonce| {
        let credentials = Arc::clone(&credentials);
        async move {
            let nonce = if nonce.is_empty() { None } else { Some(nonce) };

            // The library requires a `Sync` future; a task's `JoinHandle` is one.
            match tokio::spawn(credentials.login(nonce)).await {
                Ok(login) => login.map(auth).map_err(|error| AuthError::new(error.to_string())),
                Err(_) => Err(AuthError::new("could not get the credentials")),
            }
        }
    })
}

/// Makes the client end with its first connection, as the top of this file explains.
fn connect_only_once(options: ConnectOptions, target: ServerAddr, nowhere: ServerAddr) -> ConnectOptions {
    let has_tried = AtomicBool::new(false);

    options
        .reconnect_to_server_callback(move |_, _| {
            let is_reconnect = has_tried.swap(true, Ordering::SeqCst);
            let addr = if is_reconnect { nowhere.clone() } else { target.clone() };
            async move { Some(ReconnectToServer { addr, delay: Some(Duration::ZERO) }) }
        })
        .max_reconnects(1)
        .ignore_discovered_servers()
        .retain_servers_order()
}

/// Passes an event of the client library to [`Session::notices`] and [`Session::refusals`].
fn forward_event(event: &Event, notices: &mpsc::Sender<String>, refusals: &mpsc::Sender<Refusal>) {
    let refusal = match event {
        Event::ServerError(ServerError::Other(error)) => Refusal::parse(error),
        _ => None,
    };
    // The link sends messages to itself, on a subject that ends in `ECHO`, to check that the broker still delivers.
    // Many clients lack the permission for that, and the link works without it, so such a refusal is not logged.
    let is_echo = |subject: &str| subject.rsplit('.').next() == Some(ECHO);
    let is_expected = matches!(&refusal, Some(Refusal::Publication(subject)) if is_echo(subject));

    if let Some(refusal) = refusal {
        // A full channel already holds enough refusals to report.
        let _ = refusals.try_send(refusal);
    }

    if let Some(notice) = notice(event).filter(|_| !is_expected) {
        // If the channel is full, the notice is most likely a repeat and can be dropped.
        let _ = notices.try_send(notice);
    }
}

/// The line for the log, if the event is worth one.
fn notice(event: &Event) -> Option<String> {
    match event {
        Event::ServerError(error) => {
            Some(format!("message from the broker: {}", printable(&error.to_string())))
        }
        Event::SlowConsumer(_) => {
            Some("messages arrive faster than they can be processed; some were dropped".to_owned())
        }
        Event::LameDuckMode => Some("the broker is shutting down".to_owned()),
        _ => None,
    }
}

fn auth(login: Login) -> Auth {
    let expose = |secret: Option<secrecy::SecretString>| secret.map(|text| text.expose_secret().to_owned());

    let mut auth = Auth::new();
    auth.username = login.user;
    auth.password = expose(login.password);
    auth.token = expose(login.token);
    auth.jwt = expose(login.jwt);
    auth.signature = login.signature;
    auth
}

/// The error of rustls behind a failed connect.
fn tls_error(error: &async_nats::ConnectError) -> Option<&rustls::Error> {
    let mut causes = std::iter::successors(Some(error as &dyn Error), |error| (*error).source());
    causes.find_map(|cause| {
        // The `source` of an I/O error skips the error that it wraps.
        let wrapped = cause.downcast_ref::<io::Error>()?.get_ref()?;
        wrapped.downcast_ref()
    })
}

/// Explains the TLS errors that have a known cause. The text of a `TlsDefect` contains the fix, while `Tls` later
/// gets a hint at our TLS settings.
///
/// A `BrokerRefusal` says why we have rejected the broker's certificate. An alert is the broker's rejection of us.
fn tls_fault(error: &rustls::Error) -> Option<ConnectFault> {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(other))) => {
            let refusal: &BrokerRefusal = other.downcast_ref()?;
            if matches!(refusal, BrokerRefusal::UnknownIssuer { .. }) {
                Some(ConnectFault::Tls(refusal.to_string()))
            } else {
                Some(ConnectFault::TlsDefect(refusal.to_string()))
            }
        }
        rustls::Error::AlertReceived(alert) => explain_alert(*alert).map(ConnectFault::TlsDefect),
        _ => None,
    }
}

/// Says what to do about a TLS alert from the broker.
fn explain_alert(alert: rustls::AlertDescription) -> Option<String> {
    use rustls::AlertDescription as Alert;

    match alert {
        Alert::BadCertificate
        | Alert::CertificateExpired
        | Alert::CertificateRequired
        | Alert::UnknownCA
        | Alert::UnsupportedCertificate => Some(format!(
            "the broker requires a different client certificate ({alert:?}): it must be signed by the \
             broker's CA, be valid now, and allow clientAuth"
        )),
        Alert::HandshakeFailure | Alert::InsufficientSecurity | Alert::ProtocolVersion => Some(
            "the broker aborted the TLS handshake: the broker must accept the client certificate, and offer TLS 1.2 \
             or 1.3 with AES-GCM or ChaCha20, and X25519, P-256 or P-384"
                .to_owned(),
        ),
        _ => None,
    }
}

/// Classifies a failed connect, which decides the hint that the operator gets.
fn connect_fault(error: &async_nats::ConnectError, timeout: Duration) -> ConnectFault {
    if let Some(fault) = tls_error(error).and_then(tls_fault) {
        return fault;
    }

    let detail = chain(error);
    // `Refused`: the broker has rejected our credentials. `Credentials`: we could not produce any in `auth_options`.
    match error.kind() {
        ConnectErrorKind::AuthorizationViolation => ConnectFault::Refused(detail),
        ConnectErrorKind::Authentication => ConnectFault::Credentials(detail),
        ConnectErrorKind::TimedOut => ConnectFault::TimedOut(timeout),
        _ if lacks_tls(error) => ConnectFault::NoTls,
        ConnectErrorKind::Tls => ConnectFault::Tls(detail),
        _ if is_caused_by_tls(error) => ConnectFault::Tls(detail),
        _ => ConnectFault::Network(detail),
    }
}

/// Whether the broker has announced no TLS, or has answered the handshake in plain text.
fn lacks_tls(error: &async_nats::ConnectError) -> bool {
    // Every failure of a handshake or of our settings has an I/O error among its causes.
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let is_before_handshake = !causes.any(<dyn Error>::is::<io::Error>);

    (error.kind() == ConnectErrorKind::Tls && is_before_handshake)
        || matches!(
            tls_error(error),
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType))
        )
}

/// Recognizes the failures of TLS to which async-nats gives the kind `Io`.
fn is_caused_by_tls(error: &async_nats::ConnectError) -> bool {
    let Some(source) = error.source() else { return false };
    if let Some(ServerError::Other(text)) = source.downcast_ref::<ServerError>() {
        return broker_error_names_tls(text);
    }

    // Only the TLS layer reports a closed connection with this kind.
    let is_closed_during_tls =
        source.downcast_ref::<io::Error>().is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof);
    is_closed_during_tls || tls_error(error).is_some()
}

/// Reads an `-ERR` of the NATS protocol, which has no code but only a text, such as "Secure Connection - TLS
/// Required".
fn broker_error_names_tls(text: &str) -> bool {
    let text = text.to_lowercase();
    text.contains("tls") || text.contains("certificate")
}

/// The items of a channel for the first caller, and an empty stream for later ones.
fn take_stream<T: Send + 'static>(receiver: &Mutex<Option<mpsc::Receiver<T>>>) -> BoxStream<'static, T> {
    match receiver.lock().take() {
        Some(mut receiver) => futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed(),
        None => futures::stream::empty().boxed(),
    }
}

fn publish_fault(error: impl Error) -> PublishFault {
    PublishFault(chain(&error))
}

impl NatsSession {
    /// Publishes below `subject` from a second, unauthenticated connection, and returns the message if it arrives
    /// on this connection. Waits forever if the broker drops it.
    async fn receive_from_anonymous(&self, subject: String) -> Option<async_nats::Message> {
        // A broker that requires authentication announces that on connect.
        if self.client.server_info().auth_required {
            return None;
        }

        let subject = format!("{subject}.{}", uuid::Uuid::new_v4().simple());
        let mut messages = self.client.subscribe(subject.clone()).await.ok()?;
        self.client.flush().await.ok()?;

        let mut options = ConnectOptions::new().name("quartermaster: test without a login");
        if let Some(tls) = &self.tls {
            options = options.tls_client_config(tls.as_ref().clone()).tls_optional();
        }
        let anonymous = options.connect(self.address.to_string()).await.ok()?;
        anonymous.publish(subject, Bytes::new()).await.ok()?;
        anonymous.flush().await.ok()?;

        messages.next().await
    }
}

impl Session for NatsSession {
    fn server_name(&self) -> String {
        self.client.server_info().server_name
    }

    fn max_payload(&self) -> usize {
        self.client.max_payload()
    }

    fn advertised(&self) -> Vec<ServerAddress> {
        let info = self.client.server_info();
        info.connect_urls.iter().filter_map(|url| self.address.advertised(url)).collect()
    }

    fn publish(&self, subject: String, payload: Bytes) -> SessionFuture<'_, ()> {
        self.client.publish(subject, payload).map_err(publish_fault).boxed()
    }

    fn subscribe(&self, subject: String) -> SessionFuture<'_, BoxStream<'static, RawMessage>> {
        let to_raw_message = |message: async_nats::Message| RawMessage {
            subject: message.subject.into_string(),
            payload: message.payload,
            reply: message.reply.map(async_nats::Subject::into_string),
        };

        let subscribed = self.client.subscribe(subject).map_err(publish_fault);
        subscribed.map_ok(move |messages| messages.map(to_raw_message).boxed()).boxed()
    }

    fn answer(&self, to: String, headers: Headers, payload: Bytes) -> SessionFuture<'_, ()> {
        if headers.is_empty() {
            return self.publish(to, payload);
        }

        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(name, value.as_str());
        }
        self.client.publish_with_headers(to, map, payload).map_err(publish_fault).boxed()
    }

    /// Tests whether anybody could send us commands without credentials, so that operators can be warned.
    fn is_open_to_all(&self, subject: String) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let received =
                tokio::time::timeout(ANONYMOUS_TIMEOUT, self.receive_from_anonymous(subject)).await;
            matches!(received, Ok(Some(_)))
        })
    }

    fn notices(&self) -> BoxStream<'static, String> {
        take_stream(&self.notices)
    }

    fn refusals(&self) -> BoxStream<'static, Refusal> {
        take_stream(&self.refusals)
    }

    fn dropped_messages(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    fn flush(&self) -> SessionFuture<'_, ()> {
        self.client.flush().map_err(publish_fault).boxed()
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        let client = self.client.clone();
        async move {
            // A forced reconnect ends this client, see the top of this file.
            let _ = client.force_reconnect().await;
        }
        .boxed()
    }

    fn client(&self) -> Option<async_nats::Client> {
        Some(self.client.clone())
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_test_support::broker::BrokerOptions;
    use quartermaster_test_support::wait::eventually;

    use super::*;
    use crate::broker::fake::plain_attempt;

    fn fault(source: impl Into<async_nats::Error>) -> ConnectFault {
        connect_fault(&async_nats::ConnectError::with_source(ConnectErrorKind::Io, source), Duration::ZERO)
    }

    #[test]
    fn connect_errors_are_classified_by_type() {
        let plain_text = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
        assert!(matches!(fault(io::Error::other(plain_text)), ConnectFault::NoTls));
        assert!(matches!(fault(io::Error::other(rustls::Error::DecryptError)), ConnectFault::Tls(_)));
        assert!(matches!(fault(io::Error::from(io::ErrorKind::UnexpectedEof)), ConnectFault::Tls(_)));
        assert!(matches!(fault(io::Error::other("no route to tls.example.net")), ConnectFault::Network(_)));
    }

    #[tokio::test]
    async fn broker_without_tls_is_recognized() {
        let broker = BrokerOptions::new().start();
        let attempt = plain_attempt(ServerAddress::new("127.0.0.1", broker.port()));
        let result = connect(Attempt { require_tls: true, ..attempt }).await;
        assert!(matches!(result, Err(ConnectFault::NoTls)));
    }

    #[tokio::test]
    async fn overflow_of_a_subscription_is_counted() {
        let broker = BrokerOptions::new().start();
        let session = connect(plain_attempt(ServerAddress::new("127.0.0.1", broker.port()))).await.unwrap();
        let _unread = session.subscribe("a".to_owned()).await.unwrap();
        assert_eq!(session.dropped_messages(), 0);

        for _ in 0..=SUBSCRIPTION_CAPACITY {
            session.publish("a".to_owned(), Bytes::new()).await.unwrap();
        }
        eventually("the last message is dropped", || session.dropped_messages() == 1).await;
    }

    #[test]
    fn broker_errors_are_classified_by_text() {
        let from_broker = |text: &str| fault(ServerError::Other(text.to_owned()));
        assert!(matches!(from_broker("Secure Connection - TLS Required"), ConnectFault::Tls(_)));
        assert!(matches!(from_broker("maximum connections exceeded"), ConnectFault::Network(_)));
    }
}
