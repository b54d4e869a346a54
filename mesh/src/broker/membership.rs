//! Keeps the broker credentials valid for a machine's client and engine.
//!
//! A machine that has joined logs in with a JWT that expires, and asks `quartermaster-mesh serve` for the
//! next one in time. The reply can also announce a successor of the controller's key, which only becomes a
//! pin if a trusted key has signed it. The learned pins are saved, because the machine would otherwise trust
//! a retired key again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::clock::now;
use quartermaster_common::durable;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::join::{JoinReply, KeySuccession, RenewRequest};
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::broker::auth::{UserClaims, connect_to_join};
use crate::broker::backoff::RetryDelays;
use crate::broker::refusal::RefusalKind;
use crate::broker::request::request;
use crate::broker::{
    BrokerConnection, BrokerError, ConnectionError, ConnectionSettings, Credentials, MachineFeed,
};
use crate::format;
use crate::local::tasks::Tasks;
use crate::logged::OrLog as _;

/// How often a connection that has met a refusal is checked for whether its JWT has to be renewed.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Of this many failed renewals in a row, one is logged as a warning.
const WARN_EVERY: u32 = 100;
/// The longest wait for a renewal, whatever a JWT says.
const MAX_WAIT_SECONDS: i64 = 365 * 86_400;

#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error(transparent)]
    Connect(#[from] BrokerError),
    #[error("`quartermaster-mesh serve` does not respond")]
    NoService(#[source] BrokerError),
    #[error("this machine is no longer a member of the mesh: run `quartermaster-mesh join`")]
    Removed,
    #[error("failed to write {}", file.display())]
    Write { file: PathBuf, source: std::io::Error },
}

pub(crate) struct Membership {
    node: String,
    servers: String,
    /// The credentials file is read-only, so a renewed JWT is saved here.
    jwt_file: PathBuf,
    credentials: watch::Sender<Credentials>,
    /// The controller's keys in the settings.
    pins: Vec<PublicNkey>,
    /// A module on this machine that serves other modules. While there is one, the client needs a JWT that
    /// may read the assignments of all machines, to find those modules.
    pub(crate) provider: watch::Sender<Option<String>>,
}

/// What a machine has learned about a new key of the controller.
#[derive(Serialize, Deserialize)]
struct LearnedPins {
    /// The keys in the settings at that time. With other settings, this no longer applies.
    configured: Vec<PublicNkey>,
    pins: Vec<PublicNkey>,
    /// The new version of the JWT that all machines share. It may only ask for their own JWTs.
    #[serde(rename = "login")]
    join_jwt: String,
}

impl LearnedPins {
    /// Reads them from the state directory, if they were learned with the same `configured` keys.
    fn read(state: &Path, configured: &[PublicNkey]) -> Option<Self> {
        let text = std::fs::read(state.join(PINS)).ok()?;
        let learned: Self = decode(&text).ok()?;
        (learned.configured == configured).then_some(learned)
    }
}

/// The file with the [`LearnedPins`], beside the latest JWT.
const PINS: &str = "pins.json";

fn claims(credentials: &Credentials) -> UserClaims {
    UserClaims::read(credentials.jwt.as_deref().unwrap_or_default())
}

/// The JWT that an earlier run has saved, unless it is for another key or older than that of the credentials.
fn saved_jwt(file: &Path, credentials: &Credentials) -> Option<String> {
    let saved = std::fs::read_to_string(file).unwrap_or_default();
    let UserClaims { sub, iat, .. } = UserClaims::read(&saved);

    let is_usable = sub == credentials.public_key() && iat >= claims(credentials).iat;
    is_usable.then_some(saved)
}

impl Membership {
    /// Fails if the learned keys can't be read, because the machine would then trust a retired key again.
    pub(crate) fn check_pins(state: &Path) -> std::io::Result<()> {
        let fix = "restore the file from a backup, or delete it and join this machine to the mesh again";
        format::check_readable::<LearnedPins>(format::CURRENT, &state.join(PINS), fix)
    }

    /// Starts to connect. If the credentials were written by `join`, adds the task that renews them and runs
    /// the feed. Other credentials are used as they are, and there is no `Membership`.
    pub(crate) async fn connect(
        settings: ConnectionSettings,
        pins: &[PublicNkey],
        state: &Path,
        tasks: &mut Tasks,
    ) -> Result<(BrokerConnection, Option<Arc<Self>>), ConnectionError> {
        let credentials = settings.credentials.as_deref().and_then(|path| Credentials::read(path).ok());
        let Some(mut credentials) = credentials.filter(|credentials| credentials.join_jwt.is_some()) else {
            return Ok((BrokerConnection::connect(settings).await?, None));
        };
        let (Account::Client { node } | Account::Engine { node }) = settings.account.clone() else {
            return Ok((BrokerConnection::connect(settings).await?, None));
        };

        let file = state.join("login.jwt");
        if let Some(saved) = saved_jwt(&file, &credentials) {
            credentials.jwt = Some(saved);
        }

        let learned = LearnedPins::read(state, pins);
        if let Some(learned) = &learned {
            credentials.join_jwt = Some(learned.join_jwt.clone());
        }

        let credentials = watch::Sender::new(credentials);
        let servers = settings.servers.clone();
        let feed = Arc::new(MachineFeed::new(&node));

        let mut connection = BrokerConnection::start(settings, Some(credentials.subscribe()), true)
            .await
            .map_err(ConnectionError::Connect)?;
        connection.feed = Some(Arc::clone(&feed));
        *connection.pins.lock() = learned.map(|learned| learned.pins);

        let membership = Arc::new(Self {
            node,
            servers,
            jwt_file: file,
            credentials,
            pins: pins.to_vec(),
            provider: watch::Sender::new(None),
        });

        let shared = (Arc::clone(&membership), feed, connection.clone());
        tasks.add("membership", &shared, async |(membership, feed, connection)| {
            tokio::join!(feed.run(&connection), membership.keep_valid(&connection));
            Ok(())
        });
        Ok((connection, Some(membership)))
    }

    pub(crate) async fn wait_for_provider_role(&self) {
        let _ = self
            .credentials
            .subscribe()
            .wait_for(|credentials| claims(credentials).has_provider_role())
            .await;
    }

    /// Renews the JWT after half of its lifetime, when the broker refuses it, and when a provider is
    /// assigned.
    async fn keep_valid(&self, connection: &BrokerConnection) {
        let mut provider = self.provider.subscribe();
        let mut current = claims(&self.credentials.borrow());
        let mut due = renewal_time(&current, now().seconds());
        // Renewals in a row. One that succeeded counts too, because the broker may refuse the new JWT as
        // well.
        let mut attempts: u32 = 0;
        let mut refusals = connection.refused.clone();

        loop {
            // While the JWT is accepted, sleep until the renewal is due, or until a provider or a refusal
            // appears. Otherwise look again soon.
            let is_healthy = attempts == 0 && refusals.borrow_and_update().is_none();
            let pause = if is_healthy { due.saturating_duration_since(Instant::now()) } else { CHECK_EVERY };
            tokio::select! {
                _ = timeout(pause, provider.changed()) => {}
                Ok(()) = refusals.changed(), if is_healthy => continue,
            }

            let is_refused = !connection.is_connected() && connection.has_refused(RefusalKind::Credentials);
            let needs_provider_role = provider.borrow().is_some() && !current.has_provider_role();
            if !is_refused && !needs_provider_role && Instant::now() < due {
                attempts = 0;
                continue;
            }

            match self.renew(connection).await {
                Ok(renewed) => {
                    // Counted from the time of issue, so that this machine's clock no longer matters.
                    due = renewal_time(&renewed, renewed.iat);
                    current = renewed;
                }
                Err(error) if attempts.is_multiple_of(WARN_EVERY) => tracing::warn!(
                    component = "join",
                    error = causes(&error),
                    "could not renew this machine's broker credentials, will retry"
                ),
                Err(error) => tracing::debug!(
                    component = "join",
                    error = causes(&error),
                    "the broker \
                    credentials are not renewed yet"
                ),
            }

            sleep(RetryDelays::NO_ANSWER.delay(attempts)).await;
            attempts = attempts.saturating_add(1);
        }
    }

    /// Trusts the controller's new key, if a trusted one has signed it.
    fn adopt_successor_key(
        &self,
        connection: &BrokerConnection,
        succession: &KeySuccession,
        credentials: &mut Credentials,
    ) -> Result<(), RenewError> {
        let trusted = connection.trusted(&self.pins);
        let Some(pins) = succession.pins_after(&trusted).filter(|pins| *pins != trusted) else {
            return Ok(());
        };

        let learned = LearnedPins { configured: self.pins.clone(), pins, join_jwt: succession.login.clone() };
        let file = self.jwt_file.with_file_name(PINS);
        let text = encode(&format::Versioned { format: format::CURRENT, content: &learned });
        durable::replace(&file, &text).map_err(|source| RenewError::Write { file, source })?;

        tracing::info!(component = "join", pin = %succession.pin, "the controller key was replaced; pinned \
            the new public key");
        *connection.pins.lock() = Some(learned.pins);
        credentials.join_jwt = Some(learned.join_jwt);
        Ok(())
    }

    /// Gets a new JWT, saves it and reconnects with it. Without a connection, it asks with the shared JWT.
    async fn renew(&self, connection: &BrokerConnection) -> Result<UserClaims, RenewError> {
        let mut credentials = self.credentials.borrow().clone();
        let asked = RenewRequest { node: self.node.clone(), provider: self.provider.borrow().clone() };
        let renewal_connection = if connection.is_connected() {
            connection.clone()
        } else {
            let shared = credentials.join_jwt.as_deref().unwrap_or_default();
            connect_to_join(&self.servers, shared, credentials.broker_ca.as_ref()).await?
        };

        let reply: JoinReply =
            request(&renewal_connection, key::RENEW, &asked).await.map_err(RenewError::NoService)?;
        let JoinReply::Logins { client, engine, succession } = reply else {
            return Err(RenewError::Removed);
        };
        if let Some(succession) = succession {
            self.adopt_successor_key(connection, &succession, &mut credentials)?;
        }

        // The reply has the JWTs of both programs. If neither is for our key, the name now belongs to another
        // machine.
        let jwt =
            [client, engine].into_iter().find(|jwt| UserClaims::read(jwt).sub == credentials.public_key());
        let jwt = jwt.ok_or(RenewError::Removed)?;

        if let Err(error) = durable::replace(&self.jwt_file, jwt.as_bytes()) {
            tracing::warn!(component = "join", file = %self.jwt_file.display(), %error, "could not save the \
                renewed broker credentials");
        }

        let renewed = UserClaims::read(&jwt);
        credentials.jwt = Some(jwt);
        self.credentials.send_replace(credentials);
        tracing::info!(component = "join", "renewed this machine's broker credentials");

        if connection.is_connected() {
            // Fails only if the connection is being closed.
            connection.client().force_reconnect().await.or_log("reconnect");
        }
        Ok(renewed)
    }
}

/// Shortly before the middle of a JWT's lifetime, so that machines that joined together don't renew together.
fn renewal_time(claims: &UserClaims, now: i64) -> Instant {
    let seconds = claims.iat.midpoint(claims.exp).saturating_sub(now).clamp(0, MAX_WAIT_SECONDS);
    Instant::now() + Duration::from_secs(seconds.unsigned_abs()).mul_f64(rand::random_range(0.9..1.0))
}
