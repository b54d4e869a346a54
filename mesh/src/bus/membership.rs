//! Keeps the login of a client or an engine valid.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_runtime::clock::now;
use quartermaster_runtime::text::causes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::RetryDelays;
use crate::bus::login::{LoginClaims, connect_to_join};
use crate::bus::request::request;
use crate::bus::{Bus, BusError, BusSettings, Credentials, MachineFeed};
use crate::error::MeshError;
use crate::tasks::Tasks;
use crate::wire::accounts::Account;
use crate::wire::join::{JoinReply, KeySuccession, RenewRequest};
use crate::wire::key;
use crate::wire::message::{decode, encode};
use crate::wire::nkey::PublicNkey;
use crate::{files, format, lock};

/// How often it is checked whether the login has to be renewed.
const CHECK_EVERY: Duration = Duration::from_secs(2);

pub(crate) struct Membership {
    node: String,
    servers: String,
    /// The latest JWT. The credentials file is read-only.
    file: PathBuf,
    login: watch::Sender<Credentials>,
    /// The controller's keys in the settings.
    pins: Vec<PublicNkey>,
    /// A provider on this machine. While there is one, the client needs a login that may read all assignments.
    pub(crate) provider: watch::Sender<Option<String>>,
}

/// What a machine has learned about a new key of the controller.
#[derive(Serialize, Deserialize)]
struct LearnedPins {
    /// The keys in the settings at that time. With other settings, this no longer applies.
    configured: Vec<PublicNkey>,
    pins: Vec<PublicNkey>,
    login: String,
}

/// The file with the [`LearnedPins`], beside the latest JWT.
const PINS: &str = "pins.json";

fn claims(credentials: &Credentials) -> LoginClaims {
    LoginClaims::read(credentials.jwt.as_deref().unwrap_or_default())
}

impl Membership {
    /// Checks the keys that a machine has learned. Without them, it would trust a retired key again.
    pub(crate) fn check_pins(state: &Path) -> std::io::Result<()> {
        let remedy = "restore it from a backup, or delete it and let this machine join again";
        format::check_readable::<LearnedPins>(format::CURRENT, &state.join(PINS), remedy)
    }

    /// Starts to connect. If the credentials were written by `join`, adds the task that follows the machine's stream and renews them.
    pub(crate) async fn connect(
        settings: BusSettings,
        pins: &[PublicNkey],
        state: &Path,
        tasks: &mut Tasks,
    ) -> Result<(Bus, Option<Arc<Self>>), BusError> {
        let credentials = settings.credentials.as_deref().and_then(|path| Credentials::read(path).ok());
        let (Some(mut credentials), Account::Provisioner { node } | Account::Engine { node }) =
            (credentials.filter(|credentials| credentials.join_login.is_some()), settings.account.clone())
        else {
            return Ok((Bus::connect(settings).await?, None));
        };
        let file = state.join("login.jwt");
        let saved = std::fs::read_to_string(&file).unwrap_or_default();
        let LoginClaims { sub, iat, .. } = LoginClaims::read(&saved);
        if sub == credentials.public_key() && iat >= claims(&credentials).iat {
            credentials.jwt = Some(saved);
        }
        let learned = std::fs::read(state.join(PINS)).ok().and_then(|text| decode::<LearnedPins>(&text).ok());
        let learned = learned.filter(|learned| learned.configured == pins);
        if let Some(learned) = &learned {
            credentials.join_login = Some(learned.login.clone());
        }
        let (login, servers, feed) =
            (watch::Sender::new(credentials), settings.servers.clone(), Arc::new(MachineFeed::new(&node)));
        let mut bus = Bus::start(settings, Some(login.subscribe()), true).await.map_err(BusError::Connect)?;
        bus.feed = Some(Arc::clone(&feed));
        *lock(&bus.pins) = learned.map(|learned| learned.pins);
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

    /// Renews the login after half of its lifetime, when the broker refuses it, and when a provider is assigned.
    async fn keep_valid(&self, bus: &Bus) {
        let mut provider = self.provider.subscribe();
        let mut current = claims(&self.login.borrow());
        let (mut due, mut failed) = (renewal_time(&current, now().seconds()), 0);
        loop {
            let _ = timeout(CHECK_EVERY, provider.changed()).await;
            let is_refused =
                !bus.is_connected() && bus.refused().is_some_and(|why| why.to_lowercase().contains("auth"));
            let needs_more = provider.borrow().is_some() && !current.has_provider();
            if !is_refused && !needs_more && Instant::now() < due {
                failed = 0;
                continue;
            }
            match self.renew(bus).await {
                // From now on, this machine's clock doesn't matter.
                Ok(renewed) => (due, current) = (renewal_time(&renewed, renewed.iat), renewed),
                Err(error) if failed % 100 == 0 => tracing::warn!(
                    component = "join",
                    error = causes(&error),
                    "could not renew the login for the broker, will retry"
                ),
                Err(_) => {}
            }
            sleep(RetryDelays::NO_ANSWER.delay(failed)).await;
            failed = failed.saturating_add(1);
        }
    }

    /// Trusts the controller's new key, if a trusted one has signed it.
    fn learn(&self, bus: &Bus, succession: &KeySuccession, login: &mut Credentials) -> Result<(), MeshError> {
        let trusted = bus.trusted(&self.pins);
        let Some(pins) = succession.pins_after(&trusted).filter(|pins| *pins != trusted) else {
            return Ok(());
        };
        let learned = LearnedPins { configured: self.pins.clone(), pins, login: succession.login.clone() };
        let file = self.file.with_file_name(PINS);
        let text = encode(&format::Versioned { format: format::CURRENT, content: &learned });
        files::replace(&file, &text).map_err(MeshError::write(file))?;
        tracing::info!(component = "join", pin = %succession.pin, "the controller has a new key");
        (*lock(&bus.pins), login.join_login) = (Some(learned.pins), Some(learned.login));
        Ok(())
    }

    async fn renew(&self, bus: &Bus) -> Result<LoginClaims, MeshError> {
        let mut login = self.login.borrow().clone();
        let asked = RenewRequest { node: self.node.clone(), provider: self.provider.borrow().clone() };
        let connection = if bus.is_connected() {
            bus.clone()
        } else {
            connect_to_join(&self.servers, login.join_login.as_deref().unwrap_or_default()).await?
        };
        let jwts = match request(&connection, key::RENEW, &asked).await.map_err(|_| MeshError::NoService)? {
            JoinReply::Logins { client, engine, succession } => {
                if let Some(succession) = succession {
                    self.learn(bus, &succession, &mut login)?;
                }
                vec![client, engine]
            }
            _ => Vec::new(),
        };
        let jwt = jwts.into_iter().find(|jwt| LoginClaims::read(jwt).sub == login.public_key());
        let jwt = jwt.ok_or_else(|| {
            MeshError::refused(
                "this machine is no longer a member of the mesh: run `quartermaster-mesh join`",
            )
        })?;
        if let Err(error) = files::replace(&self.file, jwt.as_bytes()) {
            tracing::warn!(component = "join", file = %self.file.display(), %error, "could not save the renewed login");
        }
        let renewed = LoginClaims::read(&jwt);
        login.jwt = Some(jwt);
        self.login.send_replace(login);
        tracing::info!(component = "join", "renewed the login for the broker");
        if bus.is_connected() {
            // Fails only if the connection is being closed.
            let _ = bus.client().force_reconnect().await;
        }
        Ok(renewed)
    }
}

/// Shortly before the middle of a login's lifetime, so that machines that joined together don't renew together.
fn renewal_time(login: &LoginClaims, now: i64) -> Instant {
    let seconds = login.iat.midpoint(login.exp).saturating_sub(now).clamp(0, 365 * 86_400);
    Instant::now() + Duration::from_secs(seconds.unsigned_abs()).mul_f64(rand::random_range(0.9..1.0))
}
