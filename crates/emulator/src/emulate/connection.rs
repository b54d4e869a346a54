//! Connects a fleet of emulated servers to the broker like real Choria servers. A server has other credentials in
//! provisioning mode than afterwards.
//!
//! Rejected logins and unreachable brokers are retried forever.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::{Auth, Client, ConnectOptions, Event};
use ed25519_dalek::{Signer as _, SigningKey};
use quartermaster_common::tls::Unverified;
use rustls::ClientConfig;
use tokio::sync::Semaphore;

use super::fleet::EmulatorSettings;
use super::record::{FleetEvent, Totals};

/// With thousands of handshakes at once on a few cores, each would exceed its time
/// limit and start again, forever.
const MAX_HANDSHAKES: usize = 64;

#[derive(Clone)]
pub(super) enum BrokerCredentials {
    /// A server in provisioning mode: with its provisioning token and the user and password from that token.
    Provisioning,
    /// A provisioned server of a network with tokens: with its own token, and the broker's nonce signed by its key.
    Server { jwt: String, seed: [u8; 32] },
    /// A provisioned server of a network without tokens.
    None,
}

/// Why a connection failed. Rejected logins and unreachable brokers are not among them: they are retried
/// forever.
#[derive(Debug, thiserror::Error)]
pub enum FleetConnectError {
    /// The broker's address can't be used.
    #[error("could not connect to {broker}")]
    Connect { broker: String, source: async_nats::ConnectError },
    #[error("could not subscribe on the broker")]
    Subscribe(#[source] async_nats::SubscribeError),
    /// The broker did not confirm the subscriptions.
    #[error("could not flush the subscriptions")]
    Flush(#[source] async_nats::client::FlushError),
    #[error("could not set up TLS")]
    Tls(#[source] rustls::Error),
}

#[derive(Clone)]
pub(super) struct Connector {
    settings: Arc<EmulatorSettings>,
    totals: Arc<Totals>,
    handshakes: Arc<Semaphore>,
}

impl Connector {
    pub(super) fn new(settings: Arc<EmulatorSettings>, totals: Arc<Totals>) -> Self {
        Self { settings, totals, handshakes: Arc::new(Semaphore::new(MAX_HANDSHAKES)) }
    }

    /// Connects, with any number of attempts, and subscribes. Completes when the broker has processed the
    /// subscriptions, however long that takes. The client reconnects by itself when the connection is lost.
    /// `brokers` replaces those of the fleet.
    pub(super) async fn connect(
        &self,
        name: Option<String>,
        credentials: BrokerCredentials,
        brokers: Option<Vec<String>>,
        subjects: Vec<String>,
    ) -> Result<(Client, Vec<async_nats::Subscriber>), FleetConnectError> {
        // The semaphore is never closed.
        let permit = self.handshakes.acquire().await.ok();
        let client = self.open(name, credentials, brokers).await?;
        let mut subscribers = Vec::with_capacity(subjects.len());
        for subject in subjects {
            subscribers.push(client.subscribe(subject).await.map_err(FleetConnectError::Subscribe)?);
        }
        {
            let mut flushed = pin!(client.flush());
            let in_time = tokio::time::timeout(self.settings.connect_timeout, &mut flushed).await;
            // A broker that can't be reached must not keep the others waiting.
            drop(permit);
            let done = match in_time {
                Ok(done) => done,
                Err(_) => flushed.await,
            };
            done.map_err(FleetConnectError::Flush)?;
        }
        self.totals.add(FleetEvent::Connected);
        Ok((client, subscribers))
    }

    async fn open(
        &self,
        name: Option<String>,
        credentials: BrokerCredentials,
        brokers: Option<Vec<String>>,
    ) -> Result<Client, FleetConnectError> {
        let network = &self.settings.network;
        // Tests can ask that waiting servers use the brokers in their provisioning token, as real ones do.
        let brokers = brokers.unwrap_or_else(|| match credentials {
            BrokerCredentials::Provisioning if network.dials_token_brokers => network.brokers(),
            _ => self.settings.brokers.clone(),
        });

        let settings = Arc::clone(&self.settings);
        let mut options = ConnectOptions::with_auth_callback(move |nonce| {
            let auth = auth(&credentials, &settings, &nonce);
            async move { Ok(auth) }
        })
        .custom_inbox_prefix("provisioning.reply")
        .connection_timeout(self.settings.connect_timeout)
        .ping_interval(self.settings.connect_timeout)
        .max_reconnects(None)
        .retry_on_initial_connect()
        .reconnect_delay_callback(|attempts| Duration::from_millis(250 * (attempts as u64).min(20)));
        if let Some(name) = name {
            options = options.name(name);
        }
        if self.settings.tls {
            options = options
                .require_tls(true)
                .tls_client_config(unverified_tls_config().map_err(FleetConnectError::Tls)?);
        }
        let totals = Arc::clone(&self.totals);
        let is_first = AtomicBool::new(true);
        options = options.event_callback(move |event| {
            match event {
                // Events arrive late, so `connect` counts the first connection itself.
                Event::Connected if is_first.swap(false, Ordering::Relaxed) => {}
                Event::Connected => totals.add(FleetEvent::Connected),
                Event::Disconnected => totals.add(FleetEvent::Disconnected),
                Event::SlowConsumer(_) => tracing::warn!("the emulator is a slow NATS consumer"),
                other => tracing::debug!(%other, "connection event"),
            }
            std::future::ready(())
        });
        let connected = options.connect(brokers.as_slice()).await;
        connected.map_err(|source| FleetConnectError::Connect { broker: brokers.join(","), source })
    }
}

fn auth(credentials: &BrokerCredentials, settings: &EmulatorSettings, nonce: &[u8]) -> Auth {
    let mut auth = Auth::new();
    match credentials {
        BrokerCredentials::Provisioning => {
            let network = &settings.network;
            let claims = &network.claims;
            auth.token = Some(network.jwt.clone());
            let of_token = || {
                (!claims.nats_user.is_empty() && !claims.nats_password.is_empty())
                    .then(|| (claims.nats_user.clone(), claims.nats_password.clone()))
            };
            (auth.username, auth.password) = settings.user.clone().or_else(of_token).unzip();
        }
        BrokerCredentials::Server { jwt, seed } => {
            auth.token = Some(jwt.clone());
            auth.jwt = Some(jwt.clone());
            auth.signature = Some(SigningKey::from_bytes(seed).sign(nonce).to_bytes().to_vec());
        }
        BrokerCredentials::None => {}
    }
    auth
}

/// TLS like a Choria server in provisioning mode: encrypted, but every certificate is accepted.
fn unverified_tls_config() -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    Ok(ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Unverified::new(provider)))
        .with_no_client_auth())
}

const ROOTS_FILE_VARIABLE: &str = "SSL_CERT_FILE";
const ROOTS_DIR_VARIABLE: &str = "SSL_CERT_DIR";

/// Restarts this program in the same process, with the same arguments but without the system's root
/// certificates. The NATS client would load them for every connection, although they aren't used here, and
/// this takes much longer than a handshake. Only returns if nothing needs to be done or on failure.
pub(super) fn restart_without_roots() -> io::Result<()> {
    let empty = "/dev/null";
    if std::env::var_os(ROOTS_FILE_VARIABLE).is_some_and(|file| file == empty)
        && std::env::var_os(ROOTS_DIR_VARIABLE).is_none()
    {
        return Ok(());
    }
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(ROOTS_FILE_VARIABLE, empty).env_remove(ROOTS_DIR_VARIABLE);
    Err(command.exec())
}
