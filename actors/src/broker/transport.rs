//! The traits through which the link reaches a broker and loads its credentials. `nats.rs` implements the broker, the
//! vault provides the credentials, and `fake.rs` replaces both in tests.
//!
//! A [`Session`] is one connection. A session never reconnects by itself, because each connect must resolve the
//! addresses and load the credentials again. As a result, a renewed certificate, token or password takes effect
//! without a restart.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quartermaster_common::text::chain;
use quartermaster_kit::text::escape_bounded;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::envelope::Proof;
use zeroize::Zeroizing;

use super::client::{BrokerClient, NatsClient};
use super::condition::Refusal;
use super::servers::ServerAddress;
use crate::vault::{Login, VaultError, VaultHandle};

/// Escapes unprintable characters of text from the network and truncates it, so that it can be logged.
pub(super) fn printable(text: &str) -> String {
    escape_bounded(text, 400)
}

/// Parameters of one connection attempt.
#[derive(Clone)]
pub struct Attempt {
    pub address: ServerAddress,
    /// Freshly loaded TLS configuration; `None` for a connection without TLS.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// Fail if the broker does not support TLS.
    pub require_tls: bool,
    /// Connection name shown by the broker.
    pub name: String,
    /// Prefix of the client library's own inboxes.
    pub inbox_prefix: String,
    /// Timeout for each address of the broker. The DNS lookup uses the system's timeouts instead.
    pub timeout: Duration,
    pub ping_interval: Duration,
    /// Provides the credentials once the broker has sent its nonce.
    pub credentials: Arc<dyn BrokerCredentials>,
}

/// Why an attempt to connect to one broker has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectFault {
    #[error("the broker refused the credentials: {0}")]
    Refused(String),
    #[error("could not {0}")]
    Credentials(String),
    /// For example because a certificate could not be verified.
    #[error("TLS failed: {0}")]
    Tls(String),
    /// A TLS error whose text says how to fix it.
    #[error("TLS failed: {0}")]
    TlsDefect(String),
    #[error("the broker does not offer TLS")]
    NoTls,
    /// DNS, TCP or any other network error.
    #[error("{0}")]
    Network(String),
    #[error("no answer within {}", rounded(*.0))]
    TimedOut(Duration),
}

impl ConnectFault {
    pub(super) const fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused(_))
    }

    /// Of the errors of several brokers, the most relevant is reported: an error from a broker that answers ranks
    /// above a network error.
    pub(super) const fn relevance(&self) -> u8 {
        match self {
            Self::Network(_) | Self::TimedOut(_) => 0,
            Self::Credentials(_) | Self::Tls(_) | Self::TlsDefect(_) | Self::NoTls => 1,
            Self::Refused(_) => 2,
        }
    }

    /// Stable name of the error kind, used to rate-limit log messages.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Refused(_) => "refused",
            Self::Credentials(_) => "credentials",
            Self::Tls(_) | Self::TlsDefect(_) => "tls",
            Self::NoTls => "no tls",
            Self::Network(_) => "network",
            Self::TimedOut(_) => "timed out",
        }
    }
}

#[derive(Debug, Clone)]
pub struct RawMessage {
    pub subject: String,
    pub payload: Bytes,
    /// Reply subject; `None` if the sender does not expect a reply.
    pub reply: Option<String>,
}

/// Why a publish or subscribe failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("publish: {0}")]
pub struct PublishFault(pub String);

pub type SessionFuture<'a, T> = BoxFuture<'a, Result<T, PublishFault>>;

pub type Headers = Vec<(&'static str, String)>;

pub trait Broker: Send + Sync + 'static {
    /// Makes one attempt to connect to one broker.
    fn connect(&self, attempt: Attempt) -> BoxFuture<'static, Result<Arc<dyn Session>, ConnectFault>>;
}

/// One connection. Its subscriptions end with it.
pub trait Session: Send + Sync + 'static {
    /// The name the broker reports for itself.
    fn server_name(&self) -> String;

    /// Maximum message size that the broker accepts, in bytes.
    fn max_payload(&self) -> usize;

    /// Addresses of other brokers in the same cluster, as advertised by the broker.
    fn advertised(&self) -> Vec<ServerAddress>;

    /// Queues a message for sending, without a reply subject.
    fn publish(&self, subject: String, payload: Bytes) -> SessionFuture<'_, ()>;

    /// The stream ends when the connection does. Dropping it unsubscribes.
    fn subscribe(&self, subject: String) -> SessionFuture<'_, BoxStream<'static, RawMessage>>;

    /// Queues a reply for sending.
    fn answer(&self, to: String, headers: Headers, payload: Bytes) -> SessionFuture<'_, ()>;

    /// Checks whether unauthenticated clients may publish below this subject.
    ///
    /// The control service relies on the broker's permissions, and warns if anybody could send it commands. Opens a
    /// second connection for the test and publishes to a random subject.
    fn is_open_to_all(&self, subject: String) -> BoxFuture<'_, bool>;

    /// Errors and warnings from the broker or the client library, for example a denied subscription. Only the
    /// first call returns them; later calls return an empty stream.
    fn notices(&self) -> BoxStream<'static, String>;

    /// The subjects that the broker refuses. Only the first call returns them.
    fn refusals(&self) -> BoxStream<'static, Refusal> {
        Box::pin(futures::stream::empty())
    }

    /// A number that grows whenever a message is dropped because its subscription's queue is full.
    fn dropped_messages(&self) -> u64 {
        0
    }

    /// Waits until all queued messages have been written to the connection.
    fn flush(&self) -> SessionFuture<'_, ()>;

    /// Closes the connection, even if others still hold this session.
    fn close(&self) -> BoxFuture<'static, ()>;

    /// The client library's handle, for JetStream, key-value and micro services.
    ///
    /// `None` for a fake broker. The handle ends with this session; get the next one from
    /// [`LinkHandle::client`](super::LinkHandle::client).
    fn client(&self) -> Option<async_nats::Client>;

    /// The client that our own code uses instead of [`Self::client`], so that the simulation can replace it.
    fn broker_client(self: Arc<Self>) -> Option<Arc<dyn BrokerClient>> {
        Some(Arc::new(NatsClient(self.client()?)))
    }
}

/// Why credentials could not be loaded or used: for example an unreadable file, a key that does not match, or
/// a vault that is down.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{doing}: {reason}")]
pub struct BrokerCredentialsError {
    /// The action that failed, for example `read the client token`.
    pub doing: &'static str,
    /// Must not contain secrets.
    pub reason: String,
}

pub(super) type CredentialsFuture<T> = BoxFuture<'static, Result<T, BrokerCredentialsError>>;

pub trait BrokerCredentials: Send + Sync + 'static {
    /// The caller id that replies are addressed to: `choria=<certname>` in protocol 1, the token's `callerid`
    /// in protocol 2.
    fn caller(&self) -> CredentialsFuture<String>;

    /// The TLS configuration for the next connect, read again from its files; `None` for a connection without
    /// TLS.
    fn tls_config(&self) -> CredentialsFuture<Option<Arc<rustls::ClientConfig>>>;

    /// The user, password or token for the next connect. `nonce` is the value to sign, if the broker sent one.
    fn login(&self, nonce: Option<Vec<u8>>) -> CredentialsFuture<Login>;

    /// Signs a request. `body` must be its exact bytes.
    fn sign_request(&self, body: Zeroizing<Vec<u8>>) -> CredentialsFuture<Proof>;
}

impl BrokerCredentials for VaultHandle {
    fn caller(&self) -> CredentialsFuture<String> {
        let vault = self.clone();
        async move { VaultHandle::caller(&vault).await.map_err(failed("determine the caller ID")) }.boxed()
    }

    fn tls_config(&self) -> CredentialsFuture<Option<Arc<rustls::ClientConfig>>> {
        let vault = self.clone();
        async move { VaultHandle::tls_config(&vault).await.map_err(failed("prepare TLS")) }.boxed()
    }

    fn login(&self, nonce: Option<Vec<u8>>) -> CredentialsFuture<Login> {
        let vault = self.clone();
        async move { VaultHandle::login(&vault, nonce).await.map_err(failed("prepare the credentials")) }
            .boxed()
    }

    fn sign_request(&self, body: Zeroizing<Vec<u8>>) -> CredentialsFuture<Proof> {
        let vault = self.clone();
        async move { VaultHandle::sign_request(&vault, body).await.map_err(failed("sign the request")) }
            .boxed()
    }
}

fn failed(doing: &'static str) -> impl FnOnce(VaultError) -> BrokerCredentialsError {
    move |error| BrokerCredentialsError { doing, reason: chain(&error) }
}
