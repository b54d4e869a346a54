//! Starts and stops the vault.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_actors::supervise::{Heartbeat, OverseerHandle};
use quartermaster_proto::mesh::signature::PublicNkey;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::changes::{announce_changes, follow_assignments};
use super::external::poll_external;
use super::operations::VaultService;
use super::requests::serve_requests;
use super::rollouts::serve_rollouts;
use super::{VaultMetrics, admin};
use crate::assigned::AssignmentWatcher;
use crate::client::bus::{Bus, BusError, BusSettings, Credentials};
use crate::client::seen::Seen;
use crate::client::service::Clock;
use crate::join::JoinTrust;
use crate::peers::bind;
use crate::tasks::Tasks;
use crate::vault::external::keep_location;
use crate::vault::{
    AuditLog, ExternalStore, KeyError, Rules, RulesError, SecretStore, StorageError, StoreKey, Vault, box_key,
};

/// Stop timeout of each task.
const STOP_LIMIT: Duration = Duration::from_secs(5);
/// Mode of the operator socket.
const SOCKET_MODE: u32 = 0o600;
/// Extension of the file that records the seen assignments, so that older ones are rejected after a restart. It is next to the
/// store.
const SEEN: &str = "seen.json";

/// The default socket for operators.
pub const SOCKET: &str = "/run/quartermaster-vault/admin.sock";

pub struct VaultConfig {
    pub store: PathBuf,
    pub key_file: PathBuf,
    pub options: VaultOptions,
    /// Connection with the vault's own credentials.
    pub bus: BusSettings,
    /// Holds the values instead of the vault's own store.
    pub external: Option<Arc<dyn ExternalStore>>,
    pub metrics: Option<VaultMetrics>,
    /// Whose proofs are accepted from machines that join.
    pub trust: JoinTrust,
}

/// Options of the vault. The comments are the help of `quartermaster-mesh vault`.
#[derive(Debug, Clone, clap::Args)]
pub struct VaultOptions {
    /// Public key of the controller; entries that are not signed with it are rejected. May be given more than once
    #[arg(long = "pin", value_name = "NKEY")]
    pub pins: Vec<PublicNkey>,
    /// Audit file: one JSON line for every request
    #[arg(long, value_name = "FILE", default_value = "/var/lib/quartermaster-vault/audit.jsonl")]
    pub audit: PathBuf,
    /// File with additional rules: lines of `deny` or `allow`, an account, a name
    #[arg(long, value_name = "FILE")]
    pub rules: Option<PathBuf>,
    /// Socket for operators
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
}

/// Errors that prevent the vault from running.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Store(#[from] StorageError),
    #[error(transparent)]
    Rules(#[from] RulesError),
    #[error(transparent)]
    Bus(#[from] BusError),
    #[error("cannot use {path}")]
    File {
        path: String,
        #[source]
        source: std::io::Error,
    },
    #[error("the vault cannot continue: {why}")]
    Fatal {
        /// The task that failed, and the reason.
        why: String,
    },
}

impl ServiceError {
    /// True if the configuration must be changed, so that restarting doesn't help.
    pub const fn is_configuration(&self) -> bool {
        !matches!(self, Self::Fatal { .. })
    }

    fn file(path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.display().to_string();
        |source| Self::File { path, source }
    }
}

/// Opens the store, or creates an empty one, with the key in `key_file`.
pub fn open_store(store: &Path, key_file: &Path) -> Result<SecretStore, ServiceError> {
    let key = StoreKey::from_file(key_file)?;
    if let Some(folder) = store.parent() {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
        created.map_err(ServiceError::file(folder))?;
    }
    Ok(SecretStore::open(store, key)?)
}

/// Creates the store if it doesn't exist. Returns the public key for encrypting deposits, in base64.
pub fn init(store: &Path, key_file: &Path) -> Result<String, ServiceError> {
    let key = box_key(&mut open_store(store, key_file)?)?;
    Ok(STANDARD.encode(key.public()))
}

/// A running vault, for health checks.
#[derive(Clone)]
pub struct RunningVault {
    overseer: OverseerHandle,
    service: Weak<VaultService>,
}

impl RunningVault {
    pub fn heartbeat(&self) -> Heartbeat {
        self.overseer.heartbeat()
    }

    /// The current state as a short text.
    pub fn status(&self) -> &'static str {
        self.service.upgrade().map_or("ending", |service| service.status())
    }
}

/// Runs the vault on the current actix system until `stop` resolves.
///
/// `begun` is called when the vault is listening. NATS and the external store may be unreachable.
pub async fn run(
    settings: VaultConfig,
    clock: Clock,
    begun: impl FnOnce(RunningVault),
    stop: impl Future<Output = ()>,
) -> Result<(), ServiceError> {
    let mut store = open_store(&settings.store, &settings.key_file)?;
    keep_location(&mut store, settings.external.is_some())?;
    let VaultOptions { pins, audit, rules, socket: socket_path } = settings.options;
    let rules = match &rules {
        Some(path) => Rules::parse(&fs::read_to_string(path).map_err(ServiceError::file(path))?)?,
        None => Rules::default(),
    };
    let audit = AuditLog::open(&audit).map_err(ServiceError::file(&audit))?;
    let vault = Vault::new(store, audit, rules)?;
    let socket = bind(&socket_path, SOCKET_MODE, None).map_err(ServiceError::file(&socket_path))?;
    let socket = Arc::new(socket);
    let (closing, closed) = oneshot::channel();
    let mut service = VaultService::new(vault, settings.external, settings.metrics, clock, closing);
    // A broker with a fixed list of users has no `quartermaster-mesh serve`.
    let credentials = settings.bus.credentials.as_deref().and_then(|path| Credentials::read(path).ok());
    service.has_rollouts = credentials.is_some_and(|credentials| credentials.jwt.is_some());
    let service = Arc::new(service);
    let bus = Bus::connect(settings.bus).await?;
    let mut hangups =
        signal(SignalKind::hangup()).map_err(|error| ServiceError::Fatal { why: error.to_string() })?;

    let mut tasks = Tasks::default();
    let (shared, seen) = ((Arc::clone(&service), bus, pins), settings.store.with_extension(SEEN));
    tasks.add("vault", &shared, move |(service, bus, pins)| {
        let assignments = AssignmentWatcher::new(bus.clone(), None, pins, Seen::open(seen.clone()));
        serve_mesh(service, bus, assignments)
    });
    if service.has_rollouts {
        tasks.add("vault-rollouts", &shared, move |(service, bus, pins)| {
            serve_rollouts(service, bus, settings.trust.clone(), pins)
        });
    }
    tasks.add("vault-admin", &service, move |service| admin::serve(Arc::clone(&socket), service));
    let overseer = tasks.supervise("vault");
    tracing::info!(socket = %socket_path.display(), "the vault is listening");
    // A weak reference, so that it doesn't keep the store open.
    begun(RunningVault { overseer: overseer.clone(), service: Arc::downgrade(&service) });
    tokio::pin!(stop);
    let ended = loop {
        tokio::select! {
            () = &mut stop => break Ok(()),
            ended = overseer.ended() => {
                break Err(ServiceError::Fatal { why: ended.to_string() });
            }
            _ = hangups.recv() => {
                if let Err(error) = service.vault().audit.reopen() {
                    tracing::warn!(%error, "could not reopen the audit file");
                }
            }
        }
    };
    overseer.stop(STOP_LIMIT).await;
    drop((overseer, service, shared));
    // Remove the socket, because the vault no longer answers.
    let _ = fs::remove_file(&socket_path);
    // Wait until the store is closed, so that the next vault can open it.
    let _ = tokio::time::timeout(STOP_LIMIT, closed).await;
    ended
}

/// Everything that the vault does over NATS, and the checks of an external store. Never ends.
async fn serve_mesh(
    service: Arc<VaultService>,
    bus: Bus,
    assignments: AssignmentWatcher,
) -> Result<(), String> {
    let ((), (), (), ()) = futures::join!(
        follow_assignments(&service, assignments),
        serve_requests(&service, &bus),
        announce_changes(&service, &bus),
        poll_external(&service),
    );
    Ok(())
}
