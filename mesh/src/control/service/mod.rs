//! `quartermaster-mesh serve`: lets machines join, runs rollouts, watches the machines, and repairs a broker
//! that has lost data.
//!
//! Its state is on the broker, so several can run at once; one of them is the `leader`. It has neither the
//! operator's signing key nor any secret of the vault. This file starts its tasks; `policy` and `deliveries`
//! decide when they act.
//!
//! The records of the members are on the broker too, with copies in each instance's member cache and in the vault.

mod bucket_limits;
mod deliveries;
mod feed;
mod joining;
mod leader;
mod losses;
mod member_cache;
mod metrics;
mod page;
mod policy;
mod reconcile;
mod relay;
mod watcher;

pub use metrics::ServeMetrics;
pub(crate) use page::page_routes;

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::stream::Info;
use parking_lot::Mutex;
use quartermaster_common::supervise::Heartbeat;
use quartermaster_common::text::causes;
use tokio::sync::watch;

use crate::broker::auth::Connections;
use crate::broker::request::stream;
use crate::broker::{BrokerConnection, BrokerError};
use crate::control::members::MemberCache;
use crate::control::serve_settings::ServeSettings;
use crate::control::state::{StateCopy, StateStore};
use crate::control::status_poll::MeshStatus;
use crate::control::versions::tell_version;
use crate::error::MeshError;
use crate::local::tasks::Tasks;

const STOP_LIMIT: Duration = Duration::from_secs(5);
/// How often the tasks look for work.
const TICK: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub(crate) struct ServeOptions {
    /// The lifetime of the JWTs that machines get.
    pub jwt_seconds: i64,
    /// The directory for the copies of the state and the members.
    pub state: PathBuf,
    /// How long an ephemeral machine, one that was invited to come and go, must be offline before another can
    /// have its name.
    pub reuse_after: Duration,
    /// How long before it is forgotten.
    pub forget_after: Duration,
}

/// The result of the latest status poll.
pub(crate) type LatestStatus = Arc<Mutex<Result<Arc<MeshStatus>, StatusError>>>;

/// Why `serve` has no status of the mesh.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum StatusError {
    #[error("`serve` has just started, and has not polled the machines yet")]
    NotPolledYet,
    #[error("`serve` is not connected to a broker")]
    Disconnected,
    #[error("{}", causes(.0.as_ref()))]
    Poll(#[source] Arc<MeshError>),
}

/// What the tasks share.
struct Service {
    settings: ServeSettings,
    options: ServeOptions,
    connections: Connections,
    /// A connection of the system account.
    system: Option<BrokerConnection>,
    store: Arc<StateStore>,
    /// This instance's own copy of the members and the revoked keys.
    member_cache: Arc<Mutex<MemberCache>>,
    /// The members that the vault hasn't got yet.
    unsent_to_vault: Mutex<BTreeSet<String>>,
    /// True while the broker has all cached members.
    are_members_synced: watch::Sender<bool>,
    /// True once the vault was asked for the members that it keeps.
    has_asked_vault_for_members: watch::Sender<bool>,
    /// Counts the starts of a vault that were noticed. Each makes the task `batches` check the vault again.
    vault_runs: watch::Sender<u64>,
    vault_need: Mutex<VaultNeed>,
    is_leader: watch::Sender<bool>,
    away: Mutex<policy::Absences>,
    heard: Mutex<losses::HeardMachines>,
    status: LatestStatus,
}

/// Remembers whether any module needs the vault, because finding that out reads all plans.
#[derive(Default)]
struct VaultNeed {
    state_changed_at_ms: u64,
    is_needed: bool,
}

/// A running service, for the code that monitors it.
pub(crate) struct RunningService {
    pub heartbeat: Heartbeat,
    pub connection: BrokerConnection,
    pub status: LatestStatus,
    pub is_leader: watch::Receiver<bool>,
}

/// Runs the service on the current actix system until `stop` resolves. The broker may be unavailable.
pub(crate) async fn run(
    settings: ServeSettings,
    options: ServeOptions,
    on_start: impl FnOnce(RunningService),
    stop: impl Future<Output = ()>,
) -> Result<(), MeshError> {
    let members = options.state.join(MemberCache::FILE);
    let member_cache = MemberCache::open(&members, &[settings.pin]).map_err(MeshError::read(&members))?;
    StateCopy::new(&options.state).check()?;

    let connections = settings.connect(true).await?;
    let system = settings.connect_system().await?;
    let store = StateStore::new(connections.state.clone(), settings.pin, StateCopy::new(&options.state));

    let service = Arc::new(Service {
        store: Arc::new(store),
        member_cache: Arc::new(Mutex::new(member_cache)),
        settings,
        options,
        connections,
        system,
        unsent_to_vault: Mutex::default(),
        are_members_synced: watch::Sender::new(false),
        has_asked_vault_for_members: watch::Sender::new(false),
        vault_runs: watch::Sender::new(0),
        vault_need: Mutex::default(),
        is_leader: watch::Sender::new(false),
        away: Mutex::default(),
        heard: Mutex::default(),
        status: Arc::new(Mutex::new(Err(StatusError::NotPolledYet))),
    });

    let mut tasks = Tasks::default();
    tasks.add("state", &service, async |service| service.reconcile_state().await);
    // Has the vault put into effect the secrets that were set together with a change of a module.
    tasks.add("batches", &service, async |service| service.reconcile_batches().await);
    tasks.add("room", &service, async |service| service.grow_buckets().await);
    // Updates the copy of the state on disk when an operator's command asks for that.
    tasks.add("copy", &service, async |service| service.follow_commands().await);
    tasks.add("members", &service, async |service| Box::pin(service.sync_members()).await);
    // Creates the stream that machines read again if the broker has stopped filling it.
    tasks.add("feed", &service, async |service| service.repair_feed().await);
    tasks.add("ends", &service, async |service| service.announce_stream_ends().await);
    tasks.add("relay", &service, async |service| service.relay_reads().await);
    tasks.add("joining", &service, async |service| service.let_machines_join().await);
    tasks.add("rollouts", &service, async |service| service.lead().await);
    tasks.add("survey", &service, async |service| service.watch_machines().await);
    // Tells commands which machines they must ask themselves whether a restore has lost something.
    tasks.add("unheard", &service, async |service| service.tell_unheard_machines().await);
    // Tells the vault what a restore has lost, for commands that only have the vault's socket.
    tasks.add("losses", &service, async |service| service.tell_vault_losses().await);
    tasks.add("version", &service, async |service| tell_version(&service.connections.state).await);
    let supervisor = tasks.supervise("service");

    on_start(RunningService {
        heartbeat: supervisor.heartbeat(),
        connection: service.connections.mesh.clone(),
        status: Arc::clone(&service.status),
        is_leader: service.is_leader.subscribe(),
    });

    let ended = tokio::select! {
        () = stop => Ok(()),
        ended = supervisor.ended() => Err(MeshError::Fatal(ended.to_string())),
    };
    supervisor.stop(STOP_LIMIT).await;
    ended
}

impl Service {
    /// Changes with each new connection to a broker.
    fn connection_number(&self) -> u64 {
        self.connections.mesh.connection_number() + self.connections.state.connection_number()
    }

    fn member_cache(&self) -> parking_lot::MutexGuard<'_, MemberCache> {
        self.member_cache.lock()
    }
}

async fn stream_info(connection: &BrokerConnection, name: &str) -> Result<Info, BrokerError> {
    let info = stream(connection, name).await?.get_info().await;
    info.map_err(|error| BrokerError::no_answer(name, &error))
}

/// Warns of an error once. While it lasts, it is logged at the level `debug`.
#[derive(Default)]
struct FailureLog {
    is_failing: bool,
}

impl FailureLog {
    /// Returns true if the attempt has succeeded.
    fn note(&mut self, what: &str, result: Result<(), impl Borrow<MeshError>>) -> bool {
        let has_warned = self.is_failing;
        self.is_failing = result.is_err();

        match result {
            Ok(()) => {}
            Err(error) if has_warned => {
                tracing::debug!(error = causes(error.borrow()), "could not {what}, will retry");
            }
            Err(error) => tracing::warn!(error = causes(error.borrow()), "could not {what}, will retry"),
        }

        !self.is_failing
    }
}
