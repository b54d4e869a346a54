//! `quartermaster-mesh serve`: lets machines join, runs rollouts, watches the machines, and repairs a broker that has lost data.
//!
//! Its state is on the broker, so several can run at once; one of them is the `leader`. It has neither the controller's key nor any
//! secret of the vault.

mod feed;
mod joining;
mod keeper;
mod leader;
mod metrics;
mod page;
mod roll;
mod watcher;

pub use metrics::ServeMetrics;
pub(crate) use page::page_routes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_runtime::supervise::Heartbeat;
use quartermaster_runtime::text::causes;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::bus::Bus;
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::lock;
use crate::members::MemberRoll;
use crate::operator::ServeSettings;
use crate::state::{StateCopy, StateStore};
use crate::survey::MeshStatus;
use crate::tasks::Tasks;

const STOP_LIMIT: Duration = Duration::from_secs(5);
/// How often the tasks look for work.
const TICK: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub(crate) struct ServeOptions {
    pub login_seconds: i64,
    /// The folder for the copies of the state and the members.
    pub state: PathBuf,
    /// How long an ephemeral machine must be offline before another can have its name.
    pub reuse_after: Duration,
    /// How long before it is forgotten.
    pub forget_after: Duration,
}

/// The result of the last look at the mesh: its status, or why there is none.
pub(crate) type LatestStatus = Arc<Mutex<Result<Arc<MeshStatus>, String>>>;

/// What the tasks share.
struct Service {
    settings: ServeSettings,
    options: ServeOptions,
    connections: Connections,
    /// With the login for the brokers' accounts.
    system: Option<Bus>,
    store: Arc<StateStore>,
    roll: Arc<Mutex<MemberRoll>>,
    /// The members that the vault hasn't got yet.
    unsent: Mutex<BTreeSet<String>>,
    /// True while the broker has all members of the roll.
    has_members: watch::Sender<bool>,
    /// True once the vault was asked for the members that it keeps.
    has_asked_vault: watch::Sender<bool>,
    is_leader: watch::Sender<bool>,
    /// Since when ephemeral machines have been offline while this was connected.
    away: Mutex<BTreeMap<String, Instant>>,
    status: LatestStatus,
}

/// A running service, for the code that monitors it.
pub(crate) struct RunningService {
    pub heartbeat: Heartbeat,
    pub bus: Bus,
    pub status: LatestStatus,
    pub is_leader: watch::Receiver<bool>,
}

/// Runs the service on the current actix system until `stop` resolves. The broker may be unavailable.
pub(crate) async fn run(
    settings: ServeSettings,
    options: ServeOptions,
    begun: impl FnOnce(RunningService),
    stop: impl Future<Output = ()>,
) -> Result<(), MeshError> {
    let members = options.state.join(MemberRoll::FILE);
    let roll = MemberRoll::open(&members, &[settings.pin]).map_err(MeshError::read(&members))?;
    StateCopy::new(&options.state).check()?;

    let connections = settings.connect(true).await?;
    let system = settings.connect_system().await?;
    let service = Arc::new(Service {
        store: Arc::new(StateStore::new(
            connections.state.clone(),
            settings.pin,
            StateCopy::new(&options.state),
        )),
        roll: Arc::new(Mutex::new(roll)),
        settings,
        options,
        connections,
        system,
        unsent: Mutex::default(),
        has_members: watch::Sender::new(false),
        has_asked_vault: watch::Sender::new(false),
        is_leader: watch::Sender::new(false),
        away: Mutex::default(),
        status: Arc::new(Mutex::new(Err("`serve` has only just started".to_owned()))),
    });
    let mut tasks = Tasks::default();
    tasks.add("state", &service, async |service| service.keep_state().await);
    tasks.add("copy", &service, async |service| service.follow_commands().await);
    tasks.add("members", &service, async |service| Box::pin(service.keep_members()).await);
    tasks.add("feed", &service, async |service| service.keep_feed().await);
    tasks.add("joining", &service, async |service| service.let_machines_join().await);
    tasks.add("rollouts", &service, async |service| service.lead().await);
    tasks.add("survey", &service, async |service| service.watch_machines().await);
    let overseer = tasks.supervise("service");
    begun(RunningService {
        heartbeat: overseer.heartbeat(),
        bus: service.connections.mesh.clone(),
        status: Arc::clone(&service.status),
        is_leader: service.is_leader.subscribe(),
    });
    let ended = tokio::select! {
        () = stop => Ok(()),
        ended = overseer.ended() => Err(MeshError::Fatal(ended.to_string())),
    };
    overseer.stop(STOP_LIMIT).await;
    ended
}

impl Service {
    /// Changes with each new connection to a broker.
    fn connection_number(&self) -> u64 {
        self.connections.mesh.connection_number() + self.connections.state.connection_number()
    }

    fn roll(&self) -> std::sync::MutexGuard<'_, MemberRoll> {
        lock(&self.roll)
    }
}

/// Logs an error that goes on only once.
#[derive(Default)]
struct Complaint(bool);

impl Complaint {
    /// Returns true if the attempt has succeeded.
    fn note(&mut self, what: &str, result: Result<(), MeshError>) -> bool {
        if let (false, Err(error)) = (std::mem::replace(&mut self.0, result.is_err()), result) {
            tracing::warn!(error = causes(&error), "could not {what}, will retry");
        }
        !self.0
    }
}
