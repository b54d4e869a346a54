//! The client as a program: its settings, its start and its shutdown.
//!
//! [`run`] locks the state directory, connects to the broker, and starts all tasks under a supervisor. The tasks
//! render the templates of this node's modules, and send the results to the engine. The submodules answer requests
//! for the status, for the health of modules and for config values.

pub(super) mod health;
mod hints;
mod keys;
mod metrics;
mod preview;
mod programs;
mod requests;
pub(crate) mod status;
mod status_poll;
mod status_socket;

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::future::Future;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub(super) use keys::DigestKey;
pub use keys::machine_key;
pub(crate) use keys::{digest_of, public_key};
pub use metrics::NodeMetrics;
use quartermaster_common::clock::Clock;
use quartermaster_common::durable;
use quartermaster_common::supervise::{Heartbeat, SupervisorHandle};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::nkey::PublicNkey;
pub(super) use status::Statuses;
pub(crate) use status::{ModuleState, ModuleStatus, Status};
pub(crate) use status_socket::ask_status;
use tokio::time::timeout;

use self::health::serve_health;
use self::programs::watch_programs;
use self::requests::serve_requests;
use self::status_socket::{STATUS_SOCKET, serve_status};
use crate::broker::fetch::{Cache, CacheError, Fetcher, TemplateStore};
use crate::broker::membership::Membership;
use crate::broker::seen::SeenVersions;
use crate::broker::{BrokerConnection, ConnectionError, ConnectionSettings, Credentials, CredentialsError};
use crate::client::assignments::{follow_assignments, follow_consumers, run_modules};
use crate::client::mirrors::{mirror_buckets, mirror_registry};
use crate::client::records::write_records;
use crate::client::removals::follow_removals;
use crate::client::secrets::ask_vault;
use crate::client::{Node, Timers};
use crate::format::NewerFormat;
use crate::local::tasks::Tasks;
use crate::logged::OrLog as _;

/// Why the client can't run.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The client needs no root privileges, and it handles secrets.
    #[error("the client must not run as root: start it as its own user (--allow-root is only for tests)")]
    Root,
    #[error("another client is already running on this machine ({path})")]
    Taken {
        /// Path of the lock file.
        path: String,
    },
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    BrokerConnection(#[from] ConnectionError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    #[error("cannot use {path}")]
    File { path: String, source: std::io::Error },
    #[error("{path} does not contain a 32-byte key")]
    Key { path: String },
    #[error("{path} does not exist: the client creates it when it starts for the first time")]
    NoKey { path: String },
    #[error("no mesh client (the command `node`) responds on {path}")]
    NoInstance { path: String, source: std::io::Error },
    /// The client started but could not continue.
    #[error("the client cannot continue: {why}")]
    Fatal {
        /// The part that failed, and why.
        why: String,
    },
}

impl NodeError {
    fn file(path: &Path) -> impl Fn(std::io::Error) -> Self + Copy {
        |source| Self::File { path: path.display().to_string(), source }
    }

    /// Returns true if a restart can't help: the configuration must be changed, or another client is running.
    pub const fn is_configuration(&self) -> bool {
        !matches!(self, Self::Fatal { .. } | Self::NoInstance { .. })
    }
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub node: String,
    /// Comma-separated addresses of the brokers.
    pub servers: String,
    /// The credentials file of this node's account. It is read for every connection attempt.
    pub credentials: PathBuf,
    /// Public keys of the controller, which assigns modules to machines. If there are any, entries must be
    /// signed with one of them.
    pub pins: Vec<PublicNkey>,
    /// Path of the engine's socket.
    pub socket: PathBuf,
    /// Directory for the cache, the lock file and the saved state. It is created if it doesn't exist, and
    /// only its owner can access it.
    pub state: PathBuf,
    /// Allows the client to run as root, which it doesn't need.
    pub allow_root: bool,
    /// How many times faster than real time the timers run: 1, except in tests.
    pub pace: u32,
}

/// Takes an exclusive lock on a file, so that only one client runs on a machine. The lock ends when the file
/// is closed, at the latest with the process.
fn lock(path: &Path) -> Result<File, NodeError> {
    let fault = NodeError::file(path);
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(false).mode(0o600).open(path).map_err(fault)?;

    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(NodeError::Taken { path: path.display().to_string() }),
        Err(TryLockError::Error(error)) => Err(fault(error)),
    }
}

/// How long each task may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client waits for pending reports before it stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often it checks whether reports are pending.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running client, for the code that monitors it.
#[derive(Debug, Clone)]
pub struct Running {
    supervisor: SupervisorHandle,
    node: Arc<Node>,
    connection: BrokerConnection,
}

impl Running {
    /// The heartbeat of the client.
    pub fn heartbeat(&self) -> Heartbeat {
        self.supervisor.heartbeat()
    }

    /// Returns the number of modules, and how many of them are applied.
    pub fn modules(&self) -> (i64, i64) {
        let counts = self.node.statuses.counts();
        let applied = counts.get(&ModuleState::Applied).copied().unwrap_or_default();
        (counts.values().sum(), applied)
    }

    /// Updates the metrics that are only calculated when they are exported.
    pub(crate) fn refresh_metrics(&self) {
        self.node.metrics.count_modules(&self.node.statuses);
        self.node.metrics.connected.set(self.connection.is_connected().into());
    }
}

/// Runs the client until `stop` resolves, on the current actix system. Calls `on_started` when all tasks have
/// been started. The broker and the engine may be unavailable.
pub async fn run(
    settings: Settings,
    metrics: NodeMetrics,
    clock: Clock,
    on_started: impl FnOnce(Running),
    stop: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    let PreparedClient { node, connection, tasks, lock: _lock } = prepare(settings, metrics, clock).await?;
    let supervisor = tasks.supervise("client");
    on_started(Running {
        supervisor: supervisor.clone(),
        node: Arc::clone(&node),
        connection: connection.clone(),
    });

    let ended = tokio::select! {
        () = stop => Ok(()),
        ended = supervisor.ended() => Err(NodeError::Fatal { why: ended.to_string() }),
    };

    if ended.is_ok() {
        wait_for_reports(&node).await;
    }

    supervisor.stop(STOP_TIMEOUT).await;
    node.seen_versions.save();
    timeout(FLUSH_TIMEOUT, connection.client().flush()).await.or_log("flush the connection");
    ended
}

/// Gives the reports that are already pending some time to reach the broker.
async fn wait_for_reports(node: &Node) {
    let sent = async {
        while !node.records().is_idle() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    timeout(FLUSH_TIMEOUT, sent).await.or_log("send the last reports");
}

/// Runs the client on this thread until one of its tasks fails.
pub(crate) async fn run_unsupervised(
    settings: Settings,
    metrics: NodeMetrics,
    clock: Clock,
) -> Result<(), NodeError> {
    let PreparedClient { tasks, lock: _lock, .. } = prepare(settings, metrics, clock).await?;
    Err(NodeError::Fatal { why: tasks.run().await.to_string() })
}

/// A client whose tasks are ready to start.
struct PreparedClient {
    node: Arc<Node>,
    connection: BrokerConnection,
    tasks: Tasks,
    /// Keeps other clients out of the state directory until it is dropped.
    lock: File,
}

/// Creates the state directory, makes it private, and locks it.
fn lock_state_directory(state: &Path) -> Result<File, NodeError> {
    let fault = NodeError::file(state);
    durable::create_private_folder(state).map_err(fault)?;
    fs::set_permissions(state, Permissions::from_mode(0o700)).map_err(fault)?;
    lock(&state.join("seat.lock"))
}

/// Opens and locks the state directory, and starts to connect. What the client knows is in the node and
/// outlives the tasks.
async fn prepare(
    settings: Settings,
    metrics: NodeMetrics,
    clock: Clock,
) -> Result<PreparedClient, NodeError> {
    if rustix::process::geteuid().is_root() && !settings.allow_root {
        return Err(NodeError::Root);
    }

    let lock = lock_state_directory(&settings.state)?;
    let fault = NodeError::file(&settings.state);

    // State that a newer release has written is refused before it could be changed.
    let seen_file = settings.state.join("seen.json");
    let seen_consumers_file = settings.state.join("seen-consumers.json");
    SeenVersions::check_format(&seen_file)?;
    SeenVersions::check_format(&seen_consumers_file)?;
    // The directory also has the controller's keys that this machine has learned. Without them, it would
    // trust a retired key again.
    Membership::check_pins(&settings.state).map_err(fault)?;

    // Read once now to report missing credentials immediately. They are read again for every connection
    // attempt.
    let credentials = Credentials::read(&settings.credentials)?;
    // The machine key signs requests to the vault, which has the secrets. A machine that has joined must use
    // the one that it registered then. The digest key is for the digests of secret contents in reports.
    if let Some(key) = &credentials.vault_key {
        keys::store_machine_key(&settings.state, key).map_err(fault)?;
    }
    let digest_key = keys::digest_key(&settings.state)?;
    let machine_key = keys::machine_key(&settings.state)?;

    let cache = Cache::open(settings.state.join("templates"))?;
    let seen_versions = SeenVersions::open(seen_file);

    let account = Account::Client { node: settings.node.clone() };
    let mut tasks = Tasks::default();
    let connection = ConnectionSettings {
        servers: settings.servers.clone(),
        account,
        credentials: Some(settings.credentials.clone()),
    };
    let (connection, membership) =
        Membership::connect(connection, &settings.pins, &settings.state, &mut tasks).await?;

    let templates = TemplateStore::new(Fetcher::new(Some(connection.clone())), Some(cache));
    let timers = Timers::new(settings.pace, clock);
    let node = Node::new(
        settings.node.clone(),
        timers,
        templates,
        metrics,
        digest_key,
        seen_versions,
        connection.connects(),
    );
    let node = Arc::new(node);
    tracing::info!(node = node.name, run = node.run, key = %machine_key.public(), "the client is running");

    let shared = (Arc::clone(&node), connection.clone(), settings.clone());
    tasks.add("engine-client", &shared, async |(node, _, settings)| {
        node.engine.run(&settings.socket, &node.name).await;
        Ok(())
    });
    tasks.add("records", &shared, |(node, connection, _)| write_records(node, connection));
    tasks.add("registry", &shared, |(node, connection, settings)| {
        mirror_registry(node, connection, settings.pins)
    });
    tasks.add("buckets", &shared, |(node, connection, _)| mirror_buckets(node, connection));
    let vault_key = machine_key.clone();
    tasks.add("vault", &shared, move |(node, connection, _)| ask_vault(node, connection, vault_key.clone()));
    tasks.add("removals", &shared, |(node, _, settings)| follow_removals(node, settings.socket));
    tasks.add("modules", &node, run_modules);

    // A machine that got its credentials from `join` reads only its own assignments. It needs a second task
    // to find the consumers: the modules on any machine that use a service of one of its own.
    if let Some(membership) = membership.clone() {
        let seen_versions = SeenVersions::open(seen_consumers_file);
        tasks.add("consumers", &shared, move |(node, connection, settings)| {
            follow_consumers(node, connection, settings.pins, Arc::clone(&membership), seen_versions.clone())
        });
    }
    tasks.add("assignments", &shared, move |(node, connection, settings)| {
        follow_assignments(node, connection, settings.pins, membership.clone())
    });

    tasks.add("requests", &shared, |(node, connection, _)| serve_requests(node, connection));
    // Rollouts ask a machine for the health of its modules. Credentials without a JWT belong to a broker with
    // a fixed list of users, and such a mesh has no rollouts.
    if credentials.jwt.is_some() {
        tasks.add("health", &shared, move |(node, connection, settings)| {
            serve_health(node, connection, settings, machine_key.clone())
        });
        tasks.add("programs", &shared, |(node, _, settings)| watch_programs(node, settings.socket));
    }
    tasks.add("status", &shared, |(node, connection, settings)| {
        serve_status(node, connection, settings.state.join(STATUS_SOCKET))
    });

    Ok(PreparedClient { node, connection, tasks, lock })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn only_one_holds_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("seat.lock");
        let first = lock(&path).unwrap();
        assert!(matches!(lock(&path), Err(NodeError::Taken { .. })));
        drop(first);
        lock(&path).unwrap();
        assert!(matches!(lock(&directory.path().join("no/seat")), Err(NodeError::File { .. })));
    }
}
