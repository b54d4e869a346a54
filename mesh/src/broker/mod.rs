//! The NATS connection that all parts of the mesh use: the client, the engine, the vault and the commands.
//!
//! A [`BrokerConnection`] reconnects automatically, reads its credentials again for every attempt, and remembers
//! what the broker has refused. The submodules read, watch and write key-value buckets. Watchers create their own
//! consumers, because those of the NATS library can't be restricted with permissions.
//!
//! Only a mesh with its own broker uses JWTs as credentials and lets machines join. In the other kind, the broker's
//! configuration has a fixed list of users.

pub(crate) mod assigned;
pub(crate) mod auth;
pub(crate) mod backoff;
pub(crate) mod bucket;
mod consumer;
mod credentials;
mod current;
pub mod entries;
mod error;
mod feed;
pub mod fetch;
pub(crate) mod membership;
mod probe;
mod reconnect;
mod refusal;
mod relay;
pub(crate) mod request;
pub mod seen;
mod timeout_extension;
mod tls;
mod transport;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::connection::State;
pub(crate) use async_nats::jetstream::consumer::DeliverPolicy;
use async_nats::jetstream::context::{Context, ContextBuilder};
use async_nats::{AuthError, Client, ConnectError, ConnectErrorKind, ConnectOptions, Event};
pub(crate) use consumer::{ConsumerError, read_all};
pub use consumer::{StreamEntry, StreamEvent, StreamFilter, watch};
pub use credentials::Credentials;
pub(crate) use credentials::CredentialsError;
pub(crate) use current::read_current;
pub(crate) use error::BrokerError;
pub(crate) use feed::MachineFeed;
use parking_lot::Mutex;
pub(crate) use probe::offers_tls;
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::nkey::PublicNkey;
pub use tls::BrokerCa;
use tokio::sync::watch;

use self::probe::CertificateProbe;
use self::refusal::{Refusal, RefusalKind};
use crate::local::tasks::TaskError;

/// Timeout of a request to JetStream.
const JETSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A broker that needs longer for a request is busy, or was frozen.
const SLOW_REPLY: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval of pings. A connection is closed if it doesn't respond for twice this long.
const PING_EVERY: Duration = Duration::from_secs(5);
/// A machine that has joined a single broker has no other to turn to, and thousands of reconnects would only
/// make a slow broker slower.
const SINGLE_BROKER_PING_EVERY: Duration = Duration::from_secs(20);
const SINGLE_BROKER_CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Messages that may wait in a subscription. Flow control lets the broker send 32 MB at a time.
const MAX_WAITING: usize = 256 * 1024;
/// Maximum number of different refusals logged per connection. Further ones appear only in the status.
const MAX_LOGGED: usize = 16;

#[derive(Debug, Clone)]
pub struct ConnectionSettings {
    /// Comma-separated addresses of the brokers.
    pub servers: String,
    /// The account. Its inbox subjects start with its name.
    pub account: Account,
    /// The credentials file, which is read for every connection attempt; `None` for a broker without
    /// authentication.
    pub credentials: Option<PathBuf>,
}

/// The settings are invalid. An unavailable broker is not an error.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    #[error("invalid broker address")]
    Connect(#[source] ConnectError),
}

/// A connection to the broker that reconnects automatically. Clones share it.
#[derive(Debug, Clone)]
pub struct BrokerConnection {
    client: Client,
    jetstream: Context,
    account: Account,
    connects: watch::Receiver<u64>,
    refused: watch::Receiver<Option<Refusal>>,
    /// Set on a machine that has joined: its part of all buckets, which it receives as one stream.
    pub(crate) feed: Option<Arc<MachineFeed>>,
    /// On such a machine: the controller's keys that it trusts, if they are no longer those that it has
    /// joined with.
    pub(crate) pins: Arc<Mutex<Option<Vec<PublicNkey>>>>,
    /// Set if the brokers' certificates come from the mesh's own CA.
    pub(crate) certificates: Option<Arc<CertificateProbe>>,
    /// The credentials are a JWT, so the mesh has its own broker.
    has_jwt: bool,
    /// The JWT was made by an earlier release, and may not reply to flow control.
    is_flow_control_off: Arc<AtomicBool>,
    /// So that each version that is too old is logged once.
    logged_version_error: Arc<Mutex<String>>,
    /// Extends timeouts while the brokers are slow.
    timeout_extension: Arc<timeout_extension::TimeoutExtension>,
    /// Whether streams can be read through `serve`, which saves the broker a consumer.
    relay: Arc<relay::RelayState>,
}

/// Publishes the state of the connection.
struct ConnectionState {
    connects: watch::Sender<u64>,
    refused: watch::Sender<Option<Refusal>>,
    /// Refusals that were logged since the connection was established.
    logged: Mutex<BTreeSet<String>>,
    relay: Arc<relay::RelayState>,
}

impl ConnectionState {
    fn update(&self, account: &str, event: &Event) {
        let mut logged = self.logged.lock();
        if matches!(event, Event::Connected) {
            self.relay.is_refused.send_replace(false);
            self.connects.send_modify(|count| *count += 1);
            self.refused.send_replace(None);
            logged.clear();
            return;
        }

        let Some(refused) = Refusal::of(event) else {
            return tracing::debug!(component = "client", %event, "broker");
        };

        // Without the permissions to read through `serve`, the machine uses consumers, so its status shows no
        // fault.
        if refused.kind == RefusalKind::Relay {
            let was_refused = self.relay.is_refused.send_replace(true);
            if !was_refused {
                tracing::info!(
                    component = "client",
                    "this account lacks the permissions to read through `serve`, so it uses JetStream \
                     consumers, which put more load on the broker: run `quartermaster-mesh init` to add the \
                     permissions"
                );
            }
            return;
        }

        let refusal = refused.text.clone();
        self.refused.send_replace(Some(refused));

        // Log each refusal once, however often the operation is retried and whatever else is refused in
        // between.
        if logged.len() >= MAX_LOGGED {
            return;
        }
        let is_new = logged.insert(refusal.clone());
        if is_new {
            if matches!(event, Event::ClientError(_)) {
                tracing::warn!(
                    component = "client",
                    account,
                    error = refusal,
                    "could not connect to the broker"
                );
            } else {
                tracing::warn!(component = "client", account, refusal, "the broker refused an operation");
            }
        }
    }
}

impl BrokerConnection {
    /// Starts to connect and retries until it succeeds, so the broker may be unavailable. Fails only if an
    /// address is invalid.
    pub async fn connect(settings: ConnectionSettings) -> Result<Self, ConnectionError> {
        Self::start(settings, None, true).await.map_err(ConnectionError::Connect)
    }

    /// Connects without retries, for one-time requests.
    pub async fn connect_once(settings: ConnectionSettings) -> Result<Self, ConnectError> {
        Self::start(settings, None, false).await
    }

    /// Connects with credentials that are not in a file.
    pub async fn connect_as(
        servers: &str,
        account: Account,
        credentials: Credentials,
        retries_in_background: bool,
    ) -> Result<Self, ConnectError> {
        let settings = ConnectionSettings { servers: servers.to_owned(), account, credentials: None };
        let (_, renewed) = watch::channel(credentials);
        Self::start(settings, Some(renewed), retries_in_background).await
    }

    /// If `renewed` is given, its current value is used for each connection instead of the file in
    /// `settings`.
    pub(crate) async fn start(
        settings: ConnectionSettings,
        renewed: Option<watch::Receiver<Credentials>>,
        retries_in_background: bool,
    ) -> Result<Self, ConnectError> {
        let servers = &settings.servers;
        transport::refuse_websockets(&addresses(servers))?;

        let stored = settings.credentials.as_deref().and_then(|path| Credentials::read(path).ok());
        let first = renewed.as_ref().map(|renewed| renewed.borrow().clone()).or(stored);
        let tls = first.as_ref().and_then(|first| first.broker_ca.as_ref()).map(BrokerCa::client_config);
        let tls = tls.transpose().map_err(|error| ConnectError::with_source(ConnectErrorKind::Tls, error))?;

        let has_credentials = settings.credentials.is_some() || renewed.is_some();
        if retries_in_background
            && has_credentials
            && tls.is_none()
            && !wants_tls(servers)
            && !is_local(servers)
        {
            tracing::warn!(
                component = "client",
                servers,
                "the connection to the broker does not use TLS, so the credentials could be intercepted: use \
                 --server tls://HOST:PORT"
            );
        }

        let servers = settings.servers.clone();
        let account = settings.account.clone();
        let has_jwt = renewed.is_some() || first.is_some_and(|credentials| credentials.jwt.is_some());
        let certificates = tls.clone().map(|config| Arc::new(CertificateProbe::new(&servers, config)));

        let (connects_sender, connects) = watch::channel(0);
        let (refused_sender, refused) = watch::channel(None);
        let relay = Arc::<relay::RelayState>::default();
        let state = ConnectionState {
            connects: connects_sender,
            refused: refused_sender,
            logged: Mutex::default(),
            relay: Arc::clone(&relay),
        };

        let timeout_extension = Arc::<timeout_extension::TimeoutExtension>::default();
        let mut options = options(settings, renewed, tls, state, Arc::clone(&timeout_extension));
        if retries_in_background {
            options = options.retry_on_initial_connect();
        }

        let client = options.connect(addresses(&servers).as_slice()).await?;
        let jetstream = ContextBuilder::new().timeout(JETSTREAM_TIMEOUT).build(client.clone());
        Ok(Self {
            client,
            jetstream,
            account,
            connects,
            refused,
            feed: None,
            pins: Arc::default(),
            certificates,
            has_jwt,
            is_flow_control_off: Arc::default(),
            logged_version_error: Arc::default(),
            timeout_extension,
            relay,
        })
    }

    /// The keys whose signatures count: those in the settings, unless the controller's key was replaced.
    pub(crate) fn trusted(&self, configured: &[PublicNkey]) -> Vec<PublicNkey> {
        self.pins.lock().clone().unwrap_or_else(|| configured.to_vec())
    }

    /// Says why the connected broker is too old. Below 2.11, it can't put a name inside of a subject token, so
    /// machines that have joined can't read their entries. Below 2.10, it can't tell a consumer that exists from
    /// a new one.
    pub(crate) fn version_error(&self) -> Option<String> {
        let (minor, mesh) = if self.has_jwt { (11, "a mesh with its own broker") } else { (10, "a mesh") };
        if !self.is_connected() || self.client.is_server_compatible(2, minor, 0) {
            return None;
        }

        let version = escape_bounded(&self.client.server_info().version, 40);
        Some(format!("the broker is nats-server {version}, but {mesh} needs 2.{minor} or later"))
    }

    fn log_old_broker_once(&self) {
        let Some(error) = self.version_error() else { return };

        let last_logged = std::mem::replace(&mut *self.logged_version_error.lock(), error.clone());
        if last_logged != error {
            tracing::error!(
                component = "client",
                error,
                "the broker's version of nats-server is too old: \
                upgrade the broker"
            );
        }
    }

    /// Whether a consumer gets flow control. A single machine's part of a bucket is too small to need it.
    fn uses_flow_control(&self, target: &StreamFilter) -> bool {
        let is_large = match self.account {
            // Operators' commands and `serve` read the entries of all machines.
            Account::Controller | Account::Service | Account::State => true,
            _ => target.filter == key::kv_subject(key::ASSIGNMENTS, ">"),
        };
        is_large && !self.is_flow_control_off.load(Ordering::Relaxed)
    }

    /// Turns flow control off if the broker has refused a reply to it, and returns true then.
    fn disable_flow_control_if_refused(&self) -> bool {
        if !self.has_refused(RefusalKind::FlowControl) {
            return false;
        }

        let was_flow_control_off = self.is_flow_control_off.swap(true, Ordering::Relaxed);
        if !was_flow_control_off {
            tracing::warn!(
                component = "client",
                "reading from the broker without flow control, because this account lacks the permission: run \
                 `quartermaster-mesh init` to add it"
            );
        }
        true
    }

    /// Returns true if the broker answers an empty request at once. If not, silence doesn't mean that something
    /// was lost.
    async fn probe_responsiveness(&self, subject: String) -> bool {
        let began = tokio::time::Instant::now();
        // Any reply will do, also that nobody listens.
        let _ =
            self.client.send_request(subject, async_nats::Request::new().timeout(Some(PROBE_TIMEOUT))).await;
        if self.feed.is_some() {
            self.timeout_extension.note(began.elapsed());
        }
        began.elapsed() < SLOW_REPLY
    }

    /// The async-nats client, for publishing and requests.
    pub const fn client(&self) -> &Client {
        &self.client
    }

    pub const fn jetstream(&self) -> &Context {
        &self.jetstream
    }

    pub fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    /// Whether the broker of the latest connection is part of a cluster.
    fn is_clustered(&self) -> bool {
        self.client().server_info().cluster.is_some()
    }

    /// Keeps a gauge at 1 while there is a connection. Never ends.
    pub(crate) async fn export_connection(self, gauge: prometheus::IntGauge) -> Result<(), TaskError> {
        loop {
            gauge.set(self.is_connected().into());
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    pub const fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the broker's last refusal since the connection was established, or the reason why there is no
    /// connection. The text comes from the broker and names the subject if a permission is missing.
    pub fn refused(&self) -> Option<String> {
        self.version_error().or_else(|| self.refused.borrow().as_ref().map(|refusal| refusal.text.clone()))
    }

    fn has_refused(&self, kind: RefusalKind) -> bool {
        self.refused.borrow().as_ref().is_some_and(|refusal| refusal.kind == kind)
    }

    /// Changes a moment after each new connection has become usable. Messages may have been missed before
    /// that.
    pub fn connects(&self) -> watch::Receiver<u64> {
        self.connects.clone()
    }

    /// The number of the latest connection. Unlike [`Self::connects`], it changes before the connection can
    /// be used.
    pub(crate) fn connection_number(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }

    /// Ends when a later connection than the one at the time of this call is established.
    pub(crate) fn reconnected(&self) -> impl Future<Output = ()> {
        let mut events = self.connects();
        let current = self.connection_number();

        async move {
            let _ = events.wait_for(|_| self.connection_number() != current).await;
        }
    }
}

/// Splits the comma-separated addresses. The library would treat them as a single one.
fn addresses(servers: &str) -> Vec<&str> {
    servers.split(',').map(str::trim).collect()
}

/// Returns true if any of these addresses requires TLS.
pub(crate) fn wants_tls(servers: &str) -> bool {
    addresses(servers).iter().any(|server| server.starts_with("tls://"))
}

/// Returns true if all of these addresses are on this machine.
pub(crate) fn is_local(servers: &str) -> bool {
    let is_loopback = |address: async_nats::ServerAddr| {
        let host = address.host().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    addresses(servers).iter().all(|server| server.parse().is_ok_and(is_loopback))
}

fn options(
    settings: ConnectionSettings,
    renewed: Option<watch::Receiver<Credentials>>,
    tls: Option<rustls::ClientConfig>,
    state: ConnectionState,
    timeout_extension: Arc<timeout_extension::TimeoutExtension>,
) -> ConnectOptions {
    let ConnectionSettings { servers, account, credentials } = settings;
    let has_joined = renewed.is_some() && account.node().is_some();
    let has_single_broker = has_joined && addresses(&servers).len() == 1;

    let has_ca = tls.is_some();
    let mut options = match (renewed, credentials) {
        (None, None) => ConnectOptions::new(),
        (Some(renewed), _) => ConnectOptions::with_auth_callback(move |nonce| {
            std::future::ready(renewed.borrow().authenticate(&nonce))
        }),
        (None, Some(path)) => ConnectOptions::with_auth_callback(move |nonce| {
            std::future::ready(match Credentials::read(&path) {
                // This connection has not verified the broker with that CA.
                Ok(credentials) if credentials.broker_ca.is_some() && !has_ca => Err(AuthError::new(
                    "the credentials file now names the brokers' CA: restart this service",
                )),
                Ok(credentials) => credentials.authenticate(&nonce),
                Err(error) => Err(AuthError::new(error.to_string())),
            })
        }),
    };
    if let Some(config) = tls {
        options = options.tls_client_config(config);
    }

    let name = account.name();
    let reconnects = Mutex::new(reconnect::Reconnects::new(has_joined.then_some(timeout_extension)));
    options
        // This also applies to the other addresses and to brokers that the first one announces.
        .require_tls(has_ca || wants_tls(&servers))
        .name(format!("quartermaster {}", account.name()))
        .custom_inbox_prefix(account.inbox_prefix())
        .subscription_capacity(MAX_WAITING)
        .connection_timeout(if has_single_broker { SINGLE_BROKER_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT })
        .ping_interval(if has_single_broker { SINGLE_BROKER_PING_EVERY } else { PING_EVERY })
        .reconnect_delay_callback(move |tries| reconnects.lock().delay(tries, std::time::Instant::now()))
        .event_callback(move |event| {
            state.update(&name, &event);
            std::future::ready(())
        })
}

#[cfg(test)]
mod tests {

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn addresses_on_this_machine_are_known() {
        assert!(is_local("127.0.0.1:4222, nats://localhost:4222,[::1]:4222"));
        assert!(is_local("localhost,tls://127.0.0.2"));
        assert!(!is_local("127.example.net:4222"));
        assert!(!is_local("127.0.0.1:4222,nats.example.net:4222"));
    }

    #[tokio::test]
    async fn one_tls_address_makes_tls_a_must_for_every_broker() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        for offers_tls in [true, false] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let servers = format!("tls://127.0.0.1:1,{}", listener.local_addr().unwrap());
            let settings = ConnectionSettings { servers, account: Account::Vault, credentials: None };
            let mut connecting = tokio::spawn(BrokerConnection::connect_once(settings));
            let (mut stream, _) = tokio::select! {
                accepted = listener.accept() => accepted.unwrap(),
                ended = &mut connecting => panic!("this broker was not tried: {ended:?}"),
            };
            let info = format!(
                "INFO {{\"server_id\":\"x\",\"max_payload\":1048576,\"tls_available\":{offers_tls}}}\r\n"
            );
            stream.write_all(info.as_bytes()).await.unwrap();
            // Nothing is sent in plain text: a TLS handshake begins, or the connection ends.
            assert_eq!(stream.read_u8().await.ok(), offers_tls.then_some(0x16));
            drop(stream);
            assert!(connecting.await.unwrap().is_err());
        }
    }
}
