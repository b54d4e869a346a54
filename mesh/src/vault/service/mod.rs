//! Starts and stops the vault, which answers machines and providers over NATS and operators on a socket, and
//! defines its metrics.
//!
//! [`run`] opens the files and supervises the tasks. In a mesh with its own broker, several vaults can run.
//! Only the one that holds the lease answers, and it also takes the requests of `quartermaster-mesh serve`.

mod admin;
mod announcements;
mod batches;
mod editor;
mod external;
mod lease;
pub(super) mod operations;
mod queries;
mod requests;
mod restore;
mod rollouts;
mod serve;
mod undo;
mod values;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

pub use admin::{AdminClient, AdminReply, AdminRequest};
pub(crate) use admin::{OperatorRequest, RevisionRequest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub(crate) use batches::SecretPace;
pub use external::ExternalStore;
pub(crate) use external::StoreReply;
use prometheus::{Histogram, HistogramOpts, IntCounterVec, IntGauge, Opts, Registry};
use quartermaster_common::clock::Clock;
use quartermaster_common::durable;
use quartermaster_common::file::{DATA_FILE, read_text};
use quartermaster_common::supervise::Heartbeat;
use quartermaster_mesh_proto::nkey::PublicNkey;
pub(crate) use queries::{KnownLosses, VaultIdentity};
pub(crate) use serve::ask_sealed;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use self::announcements::{announce_changes, follow_assignments};
use self::editor::finish_interrupted_changes;
use self::external::{check_location, poll_external};
use self::lease::{Lease, VaultRole, keep_lease};
use self::operations::VaultService;
use self::queries::QueryResponder;
use self::requests::serve_requests;
use self::restore::{compare_with_broker, publish_marks};
use self::serve::{ServeAccess, answer_service};
use crate::broker::assigned::AssignmentWatcher;
use crate::broker::seen::SeenVersions;
use crate::broker::{BrokerConnection, ConnectionError, ConnectionSettings, Credentials};
use crate::control::members::MemberCache;
use crate::format::NewerFormat;
use crate::join::JoinTrust;
use crate::local::peers::bind;
use crate::local::tasks::{TaskError, Tasks};
use crate::logged::OrLog as _;
use crate::signer::SigningNkey;
use crate::vault::{
    AuditLog, KeyError, Rules, RulesError, SecretStore, StorageError, StoreKey, Vault, box_key,
};

/// Stop timeout of each task.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Mode of the operator socket.
const SOCKET_MODE: u32 = 0o600;
/// Extension of the file that records the seen assignments, so that older ones are rejected after a restart.
/// It is next to the store.
const SEEN_VERSIONS_EXTENSION: &str = "seen.json";

/// The default socket for operators.
pub(crate) const SOCKET: &str = "/run/quartermaster-vault/admin.sock";

pub struct VaultConfig {
    pub store: PathBuf,
    pub key_file: PathBuf,
    pub options: VaultOptions,
    /// Connection with the vault's own credentials.
    pub connection: ConnectionSettings,
    /// Holds the values instead of the vault's own store.
    pub external: Option<Box<dyn ExternalStore>>,
    pub metrics: Option<VaultMetrics>,
    /// Whose proofs are accepted from machines that join.
    pub trust: JoinTrust,
}

/// Options of the vault. The comments are the help of `quartermaster-mesh vault`.
#[derive(Debug, Clone, clap::Args)]
pub struct VaultOptions {
    /// Public controller key to pin; assignments that are not signed with it are rejected. May be given more
    /// than once
    #[arg(long = "pin", value_name = "NKEY")]
    pub pins: Vec<PublicNkey>,
    /// Audit log file: one JSON line for every request
    #[arg(long, value_name = "FILE", default_value = "/var/lib/quartermaster-vault/audit.jsonl")]
    pub audit: PathBuf,
    /// File with additional access rules. Each line has `deny` or `allow`, an account and a secret name
    #[arg(long, value_name = "FILE")]
    pub rules: Option<PathBuf>,
    /// Unix socket on which the vault accepts operators' commands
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
    Newer(#[from] NewerFormat),
    #[error(transparent)]
    Rules(#[from] RulesError),
    #[error(transparent)]
    BrokerConnection(#[from] ConnectionError),
    #[error("cannot use {path}")]
    File { path: String, source: std::io::Error },
    #[error("there is no vault store at {0}: specify its path with --store")]
    NoStore(PathBuf),
    #[error("the vault cannot continue: {0}")]
    Fatal(String),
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
fn open_store(store: &Path, key_file: &Path) -> Result<SecretStore, ServiceError> {
    let key = StoreKey::from_file(key_file)?;
    if let Some(directory) = store.parent() {
        let created = durable::create_private_folder(directory);
        created.map_err(ServiceError::file(directory))?;
    }

    Ok(SecretStore::open(store, key)?)
}

fn read_rules(path: Option<&Path>) -> Result<Rules, ServiceError> {
    let Some(path) = path else { return Ok(Rules::default()) };

    let text = read_text(path, DATA_FILE).map_err(ServiceError::file(path))?;
    Ok(Rules::parse(&text)?)
}

/// Encrypts an existing store with the key in `new_key_file`.
pub(crate) fn rekey(store: &Path, key_file: &Path, new_key_file: &Path) -> Result<(), ServiceError> {
    if !store.try_exists().map_err(ServiceError::file(store))? {
        return Err(ServiceError::NoStore(store.to_owned()));
    }

    let new = StoreKey::from_file(new_key_file)?;
    Ok(open_store(store, key_file)?.rekey(new)?)
}

/// Creates the store if it doesn't exist. Returns the public key for encrypting deposits, in base64.
pub(crate) fn init(store: &Path, key_file: &Path) -> Result<String, ServiceError> {
    let key = box_key(&mut open_store(store, key_file)?)?;
    Ok(STANDARD.encode(key.public()))
}

/// A running vault, for health checks.
#[derive(Clone)]
pub struct RunningVault {
    pub heartbeat: Heartbeat,
    service: Weak<VaultService>,
}

impl RunningVault {
    /// The current state as a short text.
    pub fn status(&self) -> &'static str {
        self.service.upgrade().map_or("ending", |service| service.status())
    }
}

/// Runs the vault on the current actix system until `stop` resolves.
///
/// `on_started` is called when the vault is listening. NATS and the external store may be unreachable.
pub async fn run(
    settings: VaultConfig,
    clock: Clock,
    on_started: impl FnOnce(RunningVault),
    stop: impl Future<Output = ()>,
) -> Result<(), ServiceError> {
    // The tasks open these two files later: the seen assignments, and the list of machines that have joined.
    // One that they couldn't read must stop the start.
    let seen_file = settings.store.with_extension(SEEN_VERSIONS_EXTENSION);
    SeenVersions::check_format(&seen_file)?;
    let member_cache = settings.store.with_extension(MemberCache::FILE);
    MemberCache::open(&member_cache, &[]).map_err(ServiceError::file(&member_cache))?;

    let mut store = open_store(&settings.store, &settings.key_file)?;
    check_location(&mut store, settings.external.is_some())?;
    let VaultOptions { pins, audit, rules, socket: socket_path } = settings.options;
    let rules = read_rules(rules.as_deref())?;
    let audit = AuditLog::open(&audit).map_err(ServiceError::file(&audit))?;
    let vault = Vault::new(store, audit, rules)?;

    let socket = bind(&socket_path, SOCKET_MODE, None).map_err(ServiceError::file(&socket_path))?;
    let socket = Arc::new(socket);

    let (closing, closed) = oneshot::channel();
    let mut service = VaultService::new(vault, settings.external, settings.metrics, clock, closing);

    // A broker with a fixed list of users has no `quartermaster-mesh serve`.
    let credentials =
        settings.connection.credentials.as_deref().and_then(|path| Credentials::read(path).ok());
    service.has_rollouts = credentials.is_some_and(|credentials| credentials.jwt.is_some());
    let account_key =
        settings.connection.credentials.as_deref().and_then(|path| SigningNkey::read(path).ok());
    // What the vault needs to answer `serve`, and to verify by itself which machines have joined.
    let serve_access = match account_key {
        Some(account_key) if service.has_rollouts => {
            Some(ServeAccess { trust: settings.trust, pins: pins.clone(), account_key, member_cache })
        }
        _ => None,
    };

    let service = Arc::new(service);
    let connection = BrokerConnection::connect(settings.connection).await?;
    let mut hangups = signal(SignalKind::hangup()).map_err(|error| ServiceError::Fatal(error.to_string()))?;

    let own_broker = serve_access.map(|serve_access| (serve_access, Lease::new(&settings.store)));
    let queries = QueryResponder { pins: pins.clone(), connection: connection.clone() };
    let mut tasks = answering_tasks(&service, &connection, pins, seen_file, own_broker);
    tasks.add("vault-admin", &service, move |service| {
        admin::serve(Arc::clone(&socket), service, queries.clone())
    });
    if service.external.is_some() {
        // A vault on standby or without a broker makes no requests, but needs its token later.
        tasks.add("vault-login", &service, async |service| match &service.external {
            Some(store) => store.keep_token_valid().await.map_err(TaskError::other),
            None => Ok(()),
        });
    }

    let supervisor = tasks.supervise("vault");
    tracing::info!(socket = %socket_path.display(), "the vault is listening");
    // A weak reference, so that it doesn't keep the store open.
    on_started(RunningVault { heartbeat: supervisor.heartbeat(), service: Arc::downgrade(&service) });

    tokio::pin!(stop);
    let ended = loop {
        tokio::select! {
            () = &mut stop => break Ok(()),
            ended = supervisor.ended() => break Err(ServiceError::Fatal(ended.to_string())),
            _ = hangups.recv() => {
                if let Err(error) = service.vault().audit.reopen() {
                    tracing::warn!(%error, "could not reopen the audit log");
                }
            }
        }
    };

    supervisor.stop(STOP_TIMEOUT).await;
    drop(supervisor);
    drop(service);

    // Remove the socket, because the vault no longer answers.
    fs::remove_file(&socket_path).or_log("remove the socket");
    // Wait until the store is closed, so that the next vault can open it.
    tokio::time::timeout(STOP_TIMEOUT, closed).await.or_log("close the store");
    ended
}

/// The tasks that use the broker.
fn answering_tasks(
    service: &Arc<VaultService>,
    connection: &BrokerConnection,
    pins: Vec<PublicNkey>,
    seen_file: PathBuf,
    own_broker: Option<(ServeAccess, Lease)>,
) -> Tasks {
    let mut tasks = Tasks::default();
    let shared = (Arc::clone(service), connection.clone());

    tasks.add(
        "vault",
        &(shared.clone(), pins, seen_file),
        async |((service, connection), pins, seen_file)| {
            let answer = async || {
                let assignments = AssignmentWatcher::new(
                    connection.clone(),
                    None,
                    pins.clone(),
                    SeenVersions::open(seen_file.clone()),
                );

                service.is_compared.send_replace(false);
                let announce = async {
                    let unmarked = compare_with_broker(&service, &connection).await;
                    futures::join!(
                        announce_changes(&service, &connection),
                        publish_marks(&service, &connection, unmarked)
                    );
                };
                futures::join!(
                    follow_assignments(&service, assignments),
                    serve_requests(&service, &connection),
                    announce,
                    poll_external(&service),
                    finish_interrupted_changes(&service),
                );
                Ok(())
            };
            while_active(&service, answer).await
        },
    );

    if let Some((serve_access, lease)) = own_broker {
        // A vault is active by default. This one must get the lease first.
        service.role.send_replace(VaultRole::Starting);
        tasks
            .add("vault-lease", &shared, move |(service, connection)| keep_lease(service, connection, lease));
        tasks.add(
            "vault-rollouts",
            &(shared, serve_access),
            async |((service, connection), serve_access)| {
                while_active(&service, async || answer_service(&service, &connection, &serve_access).await)
                    .await
            },
        );
    }

    if let Some(gauge) = service.metrics.as_ref().map(|metrics| metrics.connected.clone()) {
        tasks.add("connection", connection, move |connection| connection.export_connection(gauge.clone()));
    }
    tasks
}

/// Runs `work` whenever this is the vault that answers.
async fn while_active(
    service: &VaultService,
    work: impl AsyncFn() -> Result<(), TaskError>,
) -> Result<(), TaskError> {
    let mut role = service.role.subscribe();
    while role.wait_for(|role| *role == VaultRole::Active).await.is_ok() {
        tokio::select! {
            ended = work() => return ended,
            _ = role.wait_for(|role| *role != VaultRole::Active) => {}
        }
    }
    Ok(())
}

/// Label values for requests.
const OUTCOMES: [&str; 6] = ["sealed", "absent", "refused", "stored", "dropped", "none"];
/// Histogram buckets for the response time, in seconds.
const BUCKETS: [f64; 9] = [0.001, 0.002, 0.005, 0.01, 0.05, 0.1, 0.5, 2.0, 5.0];

/// The vault's metrics. Clones share the same values. Labels never contain accounts or names of secrets.
#[derive(Debug, Clone)]
pub struct VaultMetrics {
    requests: IntCounterVec,
    seconds: Histogram,
    values: IntGauge,
    unreadable: IntGauge,
    unsent: IntGauge,
    reachable: IntGauge,
    connected: IntGauge,
    standby: IntGauge,
}

impl VaultMetrics {
    /// Creates and registers all metrics, with every label value.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };

        let help = "Requests. `sealed` ones got a secret, and `none` no response";
        let requests =
            IntCounterVec::new(Opts::new("quartermaster_vault_requests_total", help), &["outcome"])?;
        for outcome in OUTCOMES {
            requests.with_label_values(&[outcome]);
        }
        registry.register(Box::new(requests.clone()))?;

        let help = "Time from a request to its response";
        let seconds =
            HistogramOpts::new("quartermaster_vault_request_seconds", help).buckets(BUCKETS.to_vec());
        let seconds = Histogram::with_opts(seconds)?;
        registry.register(Box::new(seconds.clone()))?;

        let reachable = gauge(
            "quartermaster_vault_values_reachable",
            "0 while the external store of secrets does not respond",
        )?;
        reachable.set(1);

        Ok(Self {
            requests,
            seconds,
            values: gauge("quartermaster_vault_values", "Secrets that have a value")?,
            unreadable: gauge(
                "quartermaster_vault_unreadable_values",
                "Secrets that only a newer version can read",
            )?,
            unsent: gauge(
                "quartermaster_vault_changes_unsaid",
                "Change notifications that the broker has not stored yet, as while the stream is missing",
            )?,
            reachable,
            connected: gauge("quartermaster_vault_connected", "1 while connected to a broker")?,
            standby: gauge("quartermaster_vault_standby", "1 while another vault is active")?,
        })
    }

    fn set_counts(&self, values: usize, unreadable: usize, unsent: u64) {
        self.unreadable.set(i64::try_from(unreadable).unwrap_or(i64::MAX));
        self.values.set(i64::try_from(values).unwrap_or(i64::MAX));
        self.unsent.set(i64::try_from(unsent).unwrap_or(i64::MAX));
    }
}
