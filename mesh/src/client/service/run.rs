//! Starts and stops the client.

use std::{
    fs::{self, DirBuilder, Permissions},
    future::Future,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    sync::Arc,
    time::Duration,
};

use quartermaster_actors::supervise::{Heartbeat, OverseerHandle};
use quartermaster_proto::mesh::accounts::Account;
use tokio::time::timeout;

use super::{
    Clock, ModuleState, NodeError, NodeMetrics, Settings, health::serve_health, keys,
    requests::serve_requests, settings, status::serve_status,
};
use crate::client::{
    assignments::{follow_assignments, follow_consumers},
    buckets::{mirror_buckets, mirror_registry},
    bus::{Bus, BusSettings, Credentials},
    clock::Timers,
    modules::run_modules,
    node::Node,
    records::write_records,
    secrets::ask_vault,
    seen::Seen,
    templates::{Cache, Fetcher, TemplateStore},
};
use crate::{join::Membership, tasks::Tasks};

/// How long each task may take to stop.
const STOP_LIMIT: Duration = Duration::from_secs(5);
/// How long the client waits for pending reports before it stops.
const FAREWELL: Duration = Duration::from_secs(2);
/// How often it checks whether reports are pending.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// A running client, for the code that monitors it.
#[derive(Debug, Clone)]
pub struct Running {
    overseer: OverseerHandle,
    node: Arc<Node>,
}

impl Running {
    /// The heartbeat of the client.
    pub fn heartbeat(&self) -> Heartbeat {
        self.overseer.heartbeat()
    }

    /// Returns the number of modules, and how many of them are applied.
    pub fn modules(&self) -> (i64, i64) {
        let counts = self.node.statuses.counts();
        let applied = counts.get(&ModuleState::Applied).copied().unwrap_or_default();
        (counts.values().sum(), applied)
    }

    /// Updates the metrics that are only calculated when they are exported.
    pub fn refresh_metrics(&self) {
        self.node.metrics.count_modules(&self.node.statuses);
    }
}

/// Runs the client until `stop` resolves, on the current actix system. Calls `begun` when all tasks have been started. The
/// broker and the engine may be unavailable.
pub async fn run(
    settings: Settings,
    metrics: NodeMetrics,
    clock: Clock,
    begun: impl FnOnce(Running),
    stop: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    let (node, bus, tasks, _lock) = prepare(settings, metrics, clock).await?;
    let overseer = tasks.supervise("client");
    begun(Running { overseer: overseer.clone(), node: Arc::clone(&node) });
    let ended = tokio::select! {
        () = stop => Ok(()),
        ended = overseer.ended() => Err(NodeError::Fatal { why: ended.to_string() }),
    };
    if ended.is_ok() {
        // Reports that are already pending should still be sent.
        let sent = async {
            while !node.records().is_idle() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let _ = timeout(FAREWELL, sent).await;
    }
    overseer.stop(STOP_LIMIT).await;
    node.seen.save();
    let _ = timeout(FAREWELL, bus.client().flush()).await;
    ended
}

/// Runs the client on this thread until one of its tasks fails.
pub(crate) async fn run_unsupervised(
    settings: Settings,
    metrics: NodeMetrics,
    clock: Clock,
) -> Result<(), NodeError> {
    let (_, _, tasks, _lock) = prepare(settings, metrics, clock).await?;
    Err(NodeError::Fatal { why: tasks.run().await })
}

/// Opens and locks the state folder, and starts to connect. What the client knows is in the node and outlives the tasks.
async fn prepare(
    settings: Settings,
    metrics: NodeMetrics,
    clock: Clock,
) -> Result<(Arc<Node>, Bus, Tasks, fs::File), NodeError> {
    if rustix::process::geteuid().is_root() && !settings.allow_root {
        return Err(NodeError::Root);
    }
    let file = |source| NodeError::File { path: settings.state.display().to_string(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(&settings.state).map_err(file)?;
    fs::set_permissions(&settings.state, Permissions::from_mode(0o700)).map_err(file)?;
    let lock = settings::lock(&settings.state.join("seat.lock"))?;
    // Read once now to report missing credentials immediately. They are read again for every connection attempt.
    let credentials = Credentials::read(&settings.credentials)?;
    if let Some(key) = &credentials.vault_key {
        keys::store_machine_key(&settings.state, key).map_err(file)?;
    }
    let digest_key = keys::digest_key(&settings.state)?;
    let machine_key = keys::machine_key(&settings.state)?;
    let cache = Cache::open(settings.state.join("templates"))?;
    let seen = Seen::open(settings.state.join("seen.json"));
    let account = Account::Provisioner { node: settings.node.clone() };
    let mut tasks = Tasks::default();
    let bus = BusSettings {
        servers: settings.servers.clone(),
        account,
        credentials: Some(settings.credentials.clone()),
    };
    let (bus, membership) = Membership::connect(bus, &settings.state, &mut tasks).await?;
    let templates = TemplateStore::new(Fetcher::new(Some(bus.clone())), Some(cache));
    let timers = Timers::new(settings.pace, clock);
    let node = Node::new(settings.node.clone(), timers, templates, metrics, digest_key, seen, bus.connects());
    let node = Arc::new(node);
    tracing::info!(node = node.name, run = node.run, key = %machine_key.public(), "the client is running");

    let shared = (Arc::clone(&node), bus.clone(), settings.clone());
    tasks.add("engine-client", &shared, async |(node, _, settings)| {
        node.engine.run(&settings.socket, &node.name).await;
        Ok(())
    });
    tasks.add("records", &shared, |(node, bus, _)| write_records(node, bus));
    tasks.add("registry", &shared, |(node, bus, settings)| mirror_registry(node, bus, settings.pins));
    tasks.add("buckets", &shared, |(node, bus, _)| mirror_buckets(node, bus));
    tasks.add("vault", &shared, move |(node, bus, _)| ask_vault(node, bus, machine_key.clone()));
    tasks.add("modules", &node, run_modules);
    if let Some(membership) = membership.clone() {
        let seen = Seen::open(settings.state.join("seen-consumers.json"));
        tasks.add("consumers", &shared, move |(node, bus, settings)| {
            follow_consumers(node, bus, settings.pins, Arc::clone(&membership), seen.clone())
        });
    }
    tasks.add("assignments", &shared, move |(node, bus, settings)| {
        follow_assignments(node, bus, settings.pins, membership.clone())
    });
    tasks.add("requests", &shared, |(node, bus, _)| serve_requests(node, bus));
    // A broker with a fixed list of users has no rollouts.
    if credentials.jwt.is_some() {
        tasks.add("health", &shared, |(node, bus, settings)| serve_health(node, bus, settings.socket));
    }
    tasks.add("status", &shared, |(node, bus, settings)| {
        serve_status(node, bus, settings::status_socket(&settings.state))
    });
    Ok((node, bus, tasks, lock))
}
