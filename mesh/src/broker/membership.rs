//! Keeps the broker login valid for a machine's client and engine.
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

use crate::broker::backoff::RetryDelays;
use crate::broker::login::{LoginClaims, connect_to_join};
use crate::broker::refusal::RefusalKind;
use crate::broker::request::request;
use crate::broker::{BrokerError, Bus, BusError, BusSettings, Credentials, MachineFeed};
use crate::format;
use crate::local::tasks::Tasks;
use crate::logged::OrLog as _;

/// How often a connection that has met a refusal is checked for whether its login has to be renewed.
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
    /// The latest JWT. The credentials file is read-only.
    file: PathBuf,
    login: watch::Sender<Credentials>,
    /// The controller's keys in the settings.
    pins: Vec<PublicNkey>,
    /// A module on this machine that serves other modules. While there is one, the client needs a login that
    /// may read the assignments of all machines, to find those modules.
    pub(crate) provider: watch::Sender<Option<String>>,
}

/// What a machine has learned about a new key of the controller.
#[derive(Serialize, Deserialize)]
struct LearnedPins {
    /// The keys in the settings at that time. With other settings, this no longer applies.
    configured: Vec<PublicNkey>,
    pins: Vec<PublicNkey>,
    /// The new version of the login that all machines share. It may only ask for their own logins.
    login: String,
}

impl LearnedPins {
    /// Reads them from the state folder, if they were learned with the same `configured` keys.
    fn read(state: &Path, configured: &[PublicNkey]) -> Option<Self> {
        let text = std::fs::read(state.join(PINS)).ok()?;
        let learned: Self = decode(&text).ok()?;
        (learned.configured == configured).then_some(learned)
    }
}

/// The file with the [`LearnedPins`], beside the latest JWT.
const PINS: &str = "pins.json";

fn claims(credentials: &Credentials) -> LoginClaims {
    LoginClaims::read(credentials.jwt.as_deref().unwrap_or_default())
}

/// The JWT that an earlier run has saved, unless it is for another key or older than that of the credentials.
fn saved_jwt(file: &Path, credentials: &Credentials) -> Option<String> {
    let saved = std::fs::read_to_string(file).unwrap_or_default();
    let LoginClaims { sub, iat, .. } = LoginClaims::read(&saved);

    let is_usable = sub == credentials.public_key() && iat >= claims(credentials).iat;
    is_usable.then_some(saved)
}

impl Membership {
    /// Checks the keys that a machine has learned. Without them, it would trust a retired key again.
    pub(crate) fn check_pins(state: &Path) -> std::io::Result<()> {
        let remedy = "restore the file from a backup, or delete it and join this machine to the mesh again";
        format::check_readable::<LearnedPins>(format::CURRENT, &state.join(PINS), remedy)
    }

    /// Starts to connect. If the credentials were written by `join`, adds the task that renews them and runs
    /// the feed. Other credentials are used as they are, and there is no `Membership`.
    pub(crate) async fn connect(
        settings: BusSettings,
        pins: &[PublicNkey],
        state: &Path,
        tasks: &mut Tasks,
    ) -> Result<(Bus, Option<Arc<Self>>), BusError> {
        let credentials = settings.credentials.as_deref().and_then(|path| Credentials::read(path).ok());
        let Some(mut credentials) = credentials.filter(|credentials| credentials.join_login.is_some()) else {
            return Ok((Bus::connect(settings).await?, None));
        };
        let (Account::Provisioner { node } | Account::Engine { node }) = settings.account.clone() else {
            return Ok((Bus::connect(settings).await?, None));
        };

        let file = state.join("login.jwt");
        if let Some(saved) = saved_jwt(&file, &credentials) {
            credentials.jwt = Some(saved);
        }

        let learned = LearnedPins::read(state, pins);
        if let Some(learned) = &learned {
            credentials.join_login = Some(learned.login.clone());
        }

        let login = watch::Sender::new(credentials);
        let servers = settings.servers.clone();
        let feed = Arc::new(MachineFeed::new(&node));

        let mut bus = Bus::start(settings, Some(login.subscribe()), true).await.map_err(BusError::Connect)?;
        bus.feed = Some(Arc::clone(&feed));
        *bus.pins.lock() = learned.map(|learned| learned.pins);

        let membership = Arc::new(Self {
            node,
            servers,
            file,
            login,
            pins: pins.to_vec(),
            provider: watch::Sender::new(None),
        });

        let shared = (Arc::clone(&membership), feed, bus.clone());
        tasks.add("membership", &shared, async |(membership, feed, bus)| {
            tokio::join!(feed.run(&bus), membership.keep_valid(&bus));
            Ok(())
        });
        Ok((bus, Some(membership)))
    }

    pub(crate) async fn wait_for_provider_login(&self) {
        let _ = self.login.subscribe().wait_for(|login| claims(login).has_provider()).await;
    }

    /// Renews the login after half of its lifetime, when the broker refuses it, and when a provider is
    /// assigned.
    async fn keep_valid(&self, bus: &Bus) {
        let mut provider = self.provider.subscribe();
        let mut current = claims(&self.login.borrow());
        let mut due = renewal_time(&current, now().seconds());
        // Renewals in a row. One that succeeded counts too, because the broker may refuse the new login as
        // well.
        let mut attempts: u32 = 0;
        let mut refusals = bus.refused.clone();

        loop {
            // While all is well, sleep until the renewal is due, or until a provider or a refusal appears.
            // Otherwise look again soon.
            let is_well = attempts == 0 && refusals.borrow_and_update().is_none();
            let pause = if is_well { due.saturating_duration_since(Instant::now()) } else { CHECK_EVERY };
            tokio::select! {
                _ = timeout(pause, provider.changed()) => {}
                Ok(()) = refusals.changed(), if is_well => continue,
            }

            let is_refused = !bus.is_connected() && bus.has_refused(RefusalKind::Login);
            let needs_provider_login = provider.borrow().is_some() && !current.has_provider();
            if !is_refused && !needs_provider_login && Instant::now() < due {
                attempts = 0;
                continue;
            }

            match self.renew(bus).await {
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
    fn learn(
        &self,
        bus: &Bus,
        succession: &KeySuccession,
        login: &mut Credentials,
    ) -> Result<(), RenewError> {
        let trusted = bus.trusted(&self.pins);
        let Some(pins) = succession.pins_after(&trusted).filter(|pins| *pins != trusted) else {
            return Ok(());
        };

        let learned = LearnedPins { configured: self.pins.clone(), pins, login: succession.login.clone() };
        let file = self.file.with_file_name(PINS);
        let text = encode(&format::Versioned { format: format::CURRENT, content: &learned });
        durable::replace(&file, &text).map_err(|source| RenewError::Write { file, source })?;

        tracing::info!(component = "join", pin = %succession.pin, "the controller key was replaced; pinned \
            the new public key");
        *bus.pins.lock() = Some(learned.pins);
        login.join_login = Some(learned.login);
        Ok(())
    }

    /// Gets a new JWT, saves it and reconnects with it. Without a connection, it asks with the shared login.
    async fn renew(&self, bus: &Bus) -> Result<LoginClaims, RenewError> {
        let mut login = self.login.borrow().clone();
        let asked = RenewRequest { node: self.node.clone(), provider: self.provider.borrow().clone() };
        let connection = if bus.is_connected() {
            bus.clone()
        } else {
            let shared = login.join_login.as_deref().unwrap_or_default();
            connect_to_join(&self.servers, shared, login.broker_ca.as_ref()).await?
        };

        let reply: JoinReply =
            request(&connection, key::RENEW, &asked).await.map_err(RenewError::NoService)?;
        let JoinReply::Logins { client, engine, succession } = reply else {
            return Err(RenewError::Removed);
        };
        if let Some(succession) = succession {
            self.learn(bus, &succession, &mut login)?;
        }

        // The reply has the logins of both programs. If neither is for our key, the name now belongs to
        // another machine.
        let jwt = [client, engine].into_iter().find(|jwt| LoginClaims::read(jwt).sub == login.public_key());
        let jwt = jwt.ok_or(RenewError::Removed)?;

        if let Err(error) = durable::replace(&self.file, jwt.as_bytes()) {
            tracing::warn!(component = "join", file = %self.file.display(), %error, "could not save the \
                renewed broker credentials");
        }

        let renewed = LoginClaims::read(&jwt);
        login.jwt = Some(jwt);
        self.login.send_replace(login);
        tracing::info!(component = "join", "renewed this machine's broker credentials");

        if bus.is_connected() {
            // Fails only if the connection is being closed.
            bus.client().force_reconnect().await.or_log("reconnect");
        }
        Ok(renewed)
    }
}

/// Shortly before the middle of a login's lifetime, so that machines that joined together don't renew
/// together.
fn renewal_time(login: &LoginClaims, now: i64) -> Instant {
    let seconds = login.iat.midpoint(login.exp).saturating_sub(now).clamp(0, MAX_WAIT_SECONDS);
    Instant::now() + Duration::from_secs(seconds.unsigned_abs()).mul_f64(rand::random_range(0.9..1.0))
}
