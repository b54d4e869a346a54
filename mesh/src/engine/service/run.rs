//! Starts and stops the engine.
//!
//! It opens the database and the client's socket, and runs its tasks under a supervisor. One of them follows the
//! plans, which come from NATS or from a directory. State that this release can't read is refused before anything
//! is changed.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_common::clock::now;
use quartermaster_common::durable;
use quartermaster_common::supervise::{Heartbeat, SupervisorHandle};
use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::nkey::PublicNkey;
use rustix::fs::{Access, access};
use tokio::sync::{Notify, Semaphore, oneshot, watch};

use super::mirror::{MirrorSource, check_format, follow_assignments};
use super::preview::{AnsweredRequests, PreviewTrust};
use super::queues::Queues;
use super::requests::serve;
use super::sources::follow_directory;
use super::{Engine, EngineMetrics, EngineStatus, MAX_WRITES, PlansReceiver, modules_with_pending};
use crate::broker::membership::Membership;
use crate::broker::{ConnectionError, ConnectionSettings};
use crate::engine::database::{DatabaseError, DatabaseStore};
use crate::engine::disk::{Accounts, PathError, Roots};
use crate::engine::program::SystemRunner;
use crate::engine::writer::FileWriter;
use crate::format::NewerFormat;
use crate::local::peers::bind;
use crate::local::tasks::Tasks;
use crate::logged::OrLog as _;

/// File name of the database in the state directory.
pub(crate) const DATABASE_FILE: &str = "ledger";
/// Stop timeout of each task.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Mode of the socket: read and write for its owner and the client's group.
const SOCKET_MODE: u32 = 0o660;

pub(crate) const STATE: &str = "/var/lib/quartermaster-engine";

#[derive(Debug, Clone)]
pub struct EngineConfig {
    pub node: String,
    pub options: EngineOptions,
    pub source: PlanSource,
    pub metrics: Option<EngineMetrics>,
}

/// Options of the engine. The comments are the help of `quartermaster-mesh engine`.
#[derive(Debug, Clone, clap::Args)]
pub struct EngineOptions {
    /// Directory for the engine's database and status
    #[arg(long = "state-dir", value_name = "DIR", default_value = STATE)]
    pub state: PathBuf,
    /// Unix socket on which the engine accepts requests from the client
    #[arg(long, value_name = "PATH", default_value = "/run/nox-mesh-host/fill.sock")]
    pub socket: PathBuf,
    /// Directory in which the engine may write files; may be given more than once. Without this option, no
    /// files are written
    #[arg(long = "root", value_name = "DIR")]
    pub roots: Vec<String>,
    /// Directory of the commands that modules may run. Without this option, modules can only use the built-in
    /// validators
    #[arg(long, value_name = "DIR")]
    pub commands: Option<PathBuf>,
    /// User that the client runs as, by name or UID
    #[arg(long, value_name = "ACCOUNT", default_value = "mesh-provisioner-client")]
    pub client: String,
    /// Restart and reload systemd user units instead of system units
    #[arg(long)]
    pub user_units: bool,
    /// Prefix all paths with this directory, to try modules without changing the machine. The directory must
    /// be allowed by --root
    #[arg(long, value_name = "DIR", conflicts_with = "declarations")]
    pub prefix: Option<String>,
}

#[derive(Debug, Clone)]
pub enum PlanSource {
    Directory {
        /// Contains one `<escaped module name>.json` per module.
        directory: PathBuf,
        /// Interval between checks for changes.
        every: Duration,
    },
    /// The assignments in NATS: the bucket entries that give modules to this machine.
    Mirror {
        /// Connection with the engine's own credentials.
        connection: ConnectionSettings,
        /// Public keys of the controller, the operator's signing key. If not empty, only assignments signed
        /// with one of them are accepted.
        pins: Vec<PublicNkey>,
    },
}

/// Errors that prevent the engine from running.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    #[error("{root:?} is not a valid --root")]
    Root { root: String, source: PathError },
    #[error("the Unix user given with --client cannot be found")]
    Client(#[from] FileFailure),
    /// One of the engine's own files or directories can't be created or read.
    #[error("cannot use {path}")]
    File { path: String, source: std::io::Error },
    #[error("cannot listen on {path}")]
    Socket { path: String, source: std::io::Error },
    #[error(transparent)]
    BrokerConnection(#[from] ConnectionError),
    #[error("the engine cannot continue: {why}")]
    Fatal {
        /// The task that failed, and the reason.
        why: String,
    },
}

impl EngineError {
    /// True if the configuration must be changed, so that restarting doesn't help.
    pub const fn is_configuration(&self) -> bool {
        !matches!(self, Self::Fatal { .. } | Self::Socket { .. })
    }
}

/// A running engine, for health checks.
#[derive(Debug, Clone)]
pub struct RunningEngine {
    supervisor: SupervisorHandle,
    plans: PlansReceiver,
}

impl RunningEngine {
    pub fn heartbeat(&self) -> Heartbeat {
        self.supervisor.heartbeat()
    }

    /// The number of declared modules, or `None` if the plans aren't loaded yet.
    pub fn modules(&self) -> Option<usize> {
        self.plans.borrow().as_ref().map(|plans| plans.iter().count())
    }
}

/// Runs the engine on the current actix system until `stop` resolves.
///
/// `on_started` is called when the engine is listening. The NATS server may be unreachable.
pub async fn run(
    settings: EngineConfig,
    on_started: impl FnOnce(RunningEngine),
    stop: impl Future<Output = ()>,
) -> Result<(), EngineError> {
    let socket_path = settings.options.socket.clone();
    let PreparedEngine { tasks, plans, is_ending, closed } = prepare(settings).await?;
    let supervisor = tasks.supervise("engine");
    tracing::info!(socket = %socket_path.display(), "the engine is listening");
    on_started(RunningEngine { supervisor: supervisor.clone(), plans });

    let ended = tokio::select! {
        () = stop => Ok(()),
        ended = supervisor.ended() => Err(EngineError::Fatal { why: ended.to_string() }),
    };

    is_ending.store(true, Ordering::Relaxed);
    supervisor.stop(STOP_TIMEOUT).await;
    drop(supervisor);

    // Remove the socket, so that clients wait for the next engine.
    fs::remove_file(&socket_path).or_log("remove the socket");
    // Wait until the database is closed, so that the next engine can open it.
    tokio::time::timeout(STOP_TIMEOUT, closed).await.or_log("close the database");
    ended
}

/// Runs the engine on this thread until one of its tasks fails.
pub(crate) async fn run_unsupervised(settings: EngineConfig) -> Result<(), EngineError> {
    let PreparedEngine { tasks, .. } = prepare(settings).await?;
    Err(EngineError::Fatal { why: tasks.run().await.to_string() })
}

/// An engine whose tasks are ready to start.
struct PreparedEngine {
    tasks: Tasks,
    plans: PlansReceiver,
    is_ending: Arc<AtomicBool>,
    /// Completes when the database is closed again.
    closed: oneshot::Receiver<()>,
}

/// Opens the database and the socket.
async fn prepare(settings: EngineConfig) -> Result<PreparedEngine, EngineError> {
    let EngineConfig { node, options, source, metrics } = settings;
    let EngineOptions { state, socket: socket_path, roots, commands, client, user_units, prefix } = options;
    let accounts = Accounts::default();
    let client_id = accounts.user(&client)?;
    let roots = parse_roots(&roots)?;

    let file = |source| EngineError::File { path: state.display().to_string(), source };
    durable::create_private_folder(&state).map_err(file)?;
    // State that this release can't read is refused before anything is changed.
    check_format(&state)?;
    Membership::check_pins(&state).map_err(file)?;
    let store = DatabaseStore::open(&state.join(DATABASE_FILE))?;

    let runner = SystemRunner::new(commands, user_units).with_validators_for(&roots);
    let client_group = accounts.group_of(&client);
    let mut writer = FileWriter::new(store, roots, accounts);
    remove_unfinished_files(&mut writer)?;

    let (sender, plans) = watch::channel(None);
    let (closing, closed) = oneshot::channel();
    let prefix = prefix.unwrap_or_default().trim_end_matches('/').to_owned();
    let engine = Arc::new(Engine {
        node: node.clone(),
        prefix: prefix.clone(),
        pending_at_start: modules_with_pending(&writer),
        writer: Mutex::new(writer),
        status: Mutex::new(EngineStatus { node: node.clone(), ..EngineStatus::default() }),
        state: state.clone(),
        status_changed: Notify::new(),
        plans: plans.clone(),
        runner,
        metrics,
        writes: Semaphore::new(MAX_WRITES),
        queues: Queues::default(),
        queued_modules: Mutex::default(),
        announced_at: Mutex::default(),
        objections: Mutex::default(),
        failed_actions: Mutex::default(),
        slow_jobs: Mutex::default(),
        job_ended: Notify::new(),
        is_ending: Arc::default(),
        postponed: Mutex::default(),
        replaced_texts: Mutex::default(),
        removal_error: Mutex::default(),
        preview_trust: OnceLock::new(),
        answered_previews: Mutex::new(AnsweredRequests::new(now())),
        _closing: closing,
    });

    let socket = bind(&socket_path, SOCKET_MODE, client_group);
    let socket =
        socket.map_err(|source| EngineError::Socket { path: socket_path.display().to_string(), source })?;
    let socket = Arc::new(socket);

    let mut tasks = Tasks::default();
    tasks.add("engine", &engine, Engine::run_background);

    let connected = engine.metrics.as_ref().map(|metrics| metrics.connected.clone());
    match source {
        PlanSource::Directory { directory, every } => {
            // An engine that needs no broker counts as connected.
            if let Some(connected) = connected {
                connected.set(1);
            }
            tasks.add("declarations", &sender, move |sender| {
                follow_directory(node.clone(), directory.clone(), every, sender)
            });
        }
        PlanSource::Mirror { connection, pins } => {
            let credentials = connection.credentials.clone();
            let (connection, _) = Membership::connect(connection, &pins, &state, &mut tasks).await?;
            if let Some(credentials) = credentials {
                let trust = PreviewTrust { connection: connection.clone(), pins: pins.clone(), credentials };
                engine.preview_trust.get_or_init(|| trust);
            }
            if let Some(connected) = connected {
                tasks.add("connection", &connection, move |connection| {
                    connection.export_connection(connected.clone())
                });
            }
            let source = MirrorSource { node, prefix, state, connection, pins, sender };
            tasks.add("declarations", &source, follow_assignments);
        }
    }

    tasks.add("requests", &engine, move |engine| serve(Arc::clone(&socket), client_id, engine));
    Ok(PreparedEngine { tasks, plans, is_ending: Arc::clone(&engine.is_ending), closed })
}

/// Removes the temporary files that an earlier run has left behind, and undoes the change in which it ended.
fn remove_unfinished_files(writer: &mut FileWriter) -> Result<(), DatabaseError> {
    let swept = writer.sweep();
    writer.undo_all_unfinished();
    // The database lists candidates only so that `sweep` finds them.
    writer.forget_candidates()?;

    if swept > 0 {
        tracing::info!(swept, "removed temporary files left by an earlier run");
    }
    Ok(())
}

fn parse_roots(roots: &[String]) -> Result<Roots, EngineError> {
    let mut allowed = Roots::default();
    for root in roots {
        allowed.add(root).map_err(|source| EngineError::Root { root: root.clone(), source })?;
        // Warn early about directories that are read-only or not allowed by the systemd unit.
        if let Err(error) = access(root, Access::WRITE_OK) {
            tracing::warn!(root, %error, "cannot write files in this directory (--root)");
        }
    }
    Ok(allowed)
}
