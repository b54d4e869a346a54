//! The NATS connection of the client, the engine, the vault and the command line. Credentials are read for every connection attempt. Watchers create their own consumers,
//! because those of the library can't be restricted with permissions.

pub mod bucket;
mod consumer;
mod credentials;
pub mod entries;
mod feed;
pub(crate) mod login;
pub(crate) mod membership;
mod patience;
pub(crate) mod request;
pub mod seen;

pub(crate) use async_nats::jetstream::consumer::DeliverPolicy;
pub(crate) use consumer::{ConsumerError, read_all};
pub use consumer::{StreamEntry, StreamEvent, StreamFilter, watch};
pub use credentials::Credentials;
pub(crate) use credentials::CredentialsError;
pub(crate) use feed::MachineFeed;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::jetstream::context::{Context, ContextBuilder};
use async_nats::{AuthError, Client, ConnectError, ConnectOptions, Event};
use quartermaster_kit::text::escape_bounded;
use tokio::sync::watch;

use crate::lock;
use crate::wire::accounts::Account;
use crate::wire::key;
use crate::wire::nkey::PublicNkey;

/// Timeout of a request to JetStream.
const JETSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a connection attempt.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// Maximum delay between connection attempts.
const RECONNECT_CAP: Duration = Duration::from_secs(2);
/// Interval of pings. A connection is closed if it doesn't respond for twice this long.
const PING_EVERY: Duration = Duration::from_secs(5);

/// Messages that may wait in a subscription. Flow control lets the broker send 32 MB at a time.
const MAX_WAITING: usize = 256 * 1024;
/// Maximum length of a reported refusal, in characters.
const MAX_REFUSAL: usize = 300;
/// Maximum number of different refusals logged per connection. Further ones appear only in the status.
const MAX_LOGGED: usize = 16;

#[derive(Debug, Clone)]
pub struct BusSettings {
    /// Comma-separated addresses of the brokers.
    pub servers: String,
    /// The account. Its inbox subjects start with its name.
    pub account: Account,
    /// The credentials file, which is read for every connection attempt; `None` for a broker without logins.
    pub credentials: Option<PathBuf>,
}

/// The settings are invalid. An unavailable broker is not an error.
#[derive(Debug, thiserror::Error)]
pub enum BusError {
    #[error("invalid broker address")]
    Connect(#[source] ConnectError),
}

/// A connection to the broker that reconnects automatically. Clones share it.
#[derive(Debug, Clone)]
pub struct Bus {
    client: Client,
    jetstream: Context,
    account: Account,
    connects: watch::Receiver<u64>,
    refused: watch::Receiver<Option<String>>,
    /// Set on a machine that has joined.
    pub(crate) feed: Option<Arc<MachineFeed>>,
    /// On such a machine: the controller's keys, if they are no longer those that it has joined with.
    pub(crate) pins: Arc<Mutex<Option<Vec<PublicNkey>>>>,
    /// The login is a JWT, so the mesh has its own broker.
    has_jwt: bool,
    /// The login was made by an earlier release, and may not reply to flow control.
    is_unpaced: Arc<AtomicBool>,
    /// The last version of a broker that was logged as too old.
    old_broker: Arc<Mutex<String>>,
    patience: Arc<patience::Patience>,
}

/// Publishes the state of the connection.
struct ConnectionState {
    connects: watch::Sender<u64>,
    refused: watch::Sender<Option<String>>,
    /// Refusals that were logged since the connection was established.
    logged: Mutex<BTreeSet<String>>,
}

impl ConnectionState {
    fn update(&self, account: &str, event: &Event) {
        let mut logged = lock(&self.logged);
        let refusal = match event {
            Event::Connected => {
                self.connects.send_modify(|count| *count += 1);
                self.refused.send_replace(None);
                logged.clear();
                return;
            }
            Event::ServerError(error) => error.to_string(),
            Event::ClientError(error) => error.to_string(),
            event => {
                tracing::debug!(component = "client", %event, "broker");
                return;
            }
        };
        let refusal = escape_bounded(refusal.trim_start_matches("nats: "), MAX_REFUSAL);
        self.refused.send_replace(Some(refusal.clone()));
        // Log each refusal once, however often the operation is retried and whatever else is refused in between.
        if logged.len() < MAX_LOGGED && logged.insert(refusal.clone()) {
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

impl Bus {
    /// Starts to connect and retries until it succeeds, so the broker may be unavailable. Fails only if an address is invalid.
    pub async fn connect(settings: BusSettings) -> Result<Self, BusError> {
        Self::start(settings, None, true).await.map_err(BusError::Connect)
    }

    /// Connects without retries, for one-time requests.
    pub async fn connect_once(settings: BusSettings) -> Result<Self, ConnectError> {
        Self::start(settings, None, false).await
    }

    /// Connects with credentials that are not in a file.
    pub async fn connect_as(
        servers: &str,
        account: Account,
        credentials: Credentials,
        is_retried: bool,
    ) -> Result<Self, ConnectError> {
        let settings = BusSettings { servers: servers.to_owned(), account, credentials: None };
        Self::start(settings, Some(watch::channel(credentials).1), is_retried).await
    }

    /// If there is a `login`, its current value is used for each connection instead of the file in `settings`.
    pub(crate) async fn start(
        settings: BusSettings,
        login: Option<watch::Receiver<Credentials>>,
        is_retried: bool,
    ) -> Result<Self, ConnectError> {
        let (servers, has_login) = (&settings.servers, settings.credentials.is_some() || login.is_some());
        if is_retried && has_login && !wants_tls(servers) && !is_local(servers) {
            tracing::warn!(
                component = "client",
                servers,
                "the connection to the broker has no TLS, so another server could intercept this login: use --server tls://HOST:PORT"
            );
        }
        let ((count, connects), (refusal, refused)) = (watch::channel(0), watch::channel(None));
        let (servers, account) = (settings.servers.clone(), settings.account.clone());
        let stored = settings.credentials.as_deref().and_then(|path| Credentials::read(path).ok());
        let has_jwt = login.is_some() || stored.is_some_and(|credentials| credentials.jwt.is_some());
        let state = ConnectionState { connects: count, refused: refusal, logged: Mutex::default() };
        let mut options = options(settings, login, state);
        if is_retried {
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
            has_jwt,
            is_unpaced: Arc::default(),
            old_broker: Arc::default(),
            patience: Arc::default(),
        })
    }

    /// The keys whose signatures count: those in the settings, unless the controller's key was replaced.
    pub(crate) fn trusted(&self, configured: &[PublicNkey]) -> Vec<PublicNkey> {
        lock(&self.pins).clone().unwrap_or_else(|| configured.to_vec())
    }

    /// Says why the connected broker is too old. Below 2.11, it can't put a name inside of a subject token, and so denies every
    /// machine that has joined its files. Below 2.10, it can't tell a consumer that exists from a new one.
    pub(crate) fn too_old(&self) -> Option<String> {
        let (minor, mesh) = if self.has_jwt { (11, "a mesh with its own broker") } else { (10, "a mesh") };
        (self.is_connected() && !self.client.is_server_compatible(2, minor, 0)).then(|| {
            let version = escape_bounded(&self.client.server_info().version, 40);
            format!("the broker is nats-server {version}, but {mesh} needs 2.{minor} or later")
        })
    }

    /// Logs once for each version that is too old.
    fn report_old_broker(&self) {
        if let Some(error) = self.too_old()
            && std::mem::replace(&mut *lock(&self.old_broker), error.clone()) != error
        {
            tracing::error!(component = "client", error, "upgrade the broker");
        }
    }

    /// Whether a consumer gets flow control. A single machine's part of a bucket is too small to need it.
    fn paces(&self, target: &StreamFilter) -> bool {
        let is_large = match self.account {
            Account::Controller | Account::Service | Account::State => true,
            _ => target.filter == key::kv_subject(key::ASSIGNMENTS, ">"),
        };
        is_large && !self.is_unpaced.load(Ordering::Relaxed)
    }

    /// Turns flow control off if the broker has refused a reply to it, and returns true then.
    fn gives_up_pacing(&self) -> bool {
        let is_refused =
            self.refused.borrow().as_ref().is_some_and(|why| why.to_lowercase().contains("$js.fc."));
        if is_refused && !self.is_unpaced.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                component = "client",
                "reading without flow control: run `quartermaster-mesh init` to add the permission"
            );
        }
        is_refused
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

    /// Keeps a gauge at 1 while there is a connection. Never ends.
    pub(crate) async fn export_connection(self, gauge: prometheus::IntGauge) -> Result<(), String> {
        loop {
            gauge.set(self.is_connected().into());
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    pub const fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the broker's last refusal since the connection was established, or the reason why there is no connection. The text
    /// comes from the broker and names the subject if a permission is missing.
    pub fn refused(&self) -> Option<String> {
        self.too_old().or_else(|| self.refused.borrow().clone())
    }

    /// Changes a moment after each new connection has become usable. Messages may have been missed before that.
    pub fn connects(&self) -> watch::Receiver<u64> {
        self.connects.clone()
    }

    /// The number of the latest connection. Unlike [`Self::connects`], it changes before the connection can be used.
    pub(crate) fn connection_number(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }

    /// Ends when a later connection than the one at the time of this call is established.
    fn reconnected(&self) -> impl Future<Output = ()> {
        let (mut events, current) = (self.connects(), self.connection_number());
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
    let local = ["localhost:", "127.", "[::1]:"];
    addresses(servers).iter().all(|server| {
        let address = server.trim_start_matches("nats://");
        local.iter().any(|local| address.starts_with(local))
    })
}

fn options(
    settings: BusSettings,
    login: Option<watch::Receiver<Credentials>>,
    state: ConnectionState,
) -> ConnectOptions {
    let BusSettings { servers, account, credentials } = settings;
    let options = match (login, credentials) {
        (None, None) => ConnectOptions::new(),
        (Some(login), _) => {
            ConnectOptions::with_auth_callback(move |nonce| std::future::ready(login.borrow().login(&nonce)))
        }
        (None, Some(path)) => ConnectOptions::with_auth_callback(move |nonce| {
            let credentials = Credentials::read(&path).map_err(|error| AuthError::new(error.to_string()));
            std::future::ready(credentials.and_then(|credentials| credentials.login(&nonce)))
        }),
    };
    let name = account.name();
    let is_first = AtomicBool::new(true);
    options
        // This also applies to the other addresses and to brokers that the first one announces.
        .require_tls(wants_tls(&servers))
        .name(format!("quartermaster {}", account.name()))
        .custom_inbox_prefix(account.inbox_prefix())
        .subscription_capacity(MAX_WAITING)
        .connection_timeout(CONNECT_LIMIT)
        .ping_interval(PING_EVERY)
        .reconnect_delay_callback(move |tries| {
            // The NATS client also asks before the first connection.
            if is_first.swap(false, Ordering::Relaxed) {
                return Duration::ZERO;
            }
            let doubled =
                Duration::from_millis(50).saturating_mul(1 << u32::try_from(tries.min(8)).unwrap_or(8));
            doubled.min(RECONNECT_CAP)
        })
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
        assert!(!is_local("127.0.0.1:4222,nats.example.net:4222"));
    }

    #[tokio::test]
    async fn one_tls_address_makes_tls_a_must_for_every_broker() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let servers = format!("tls://127.0.0.1:1,{}", listener.local_addr().unwrap());
        let settings = BusSettings { servers, account: Account::Vault, credentials: None };
        let mut connecting = tokio::spawn(Bus::connect_once(settings));
        let (mut stream, _) = tokio::select! {
            accepted = listener.accept() => accepted.unwrap(),
            ended = &mut connecting => panic!("this broker was not tried: {ended:?}"),
        };
        stream.write_all(b"INFO {\"server_id\":\"x\",\"max_payload\":1048576}\r\n").await.unwrap();
        let first = stream.read_u8().await.unwrap();
        assert_eq!(first, 0x16, "a TLS handshake comes before anything else, not {:?}", char::from(first));
        drop(stream);
        assert!(connecting.await.unwrap().is_err());
    }
}
