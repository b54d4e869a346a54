//! Starts and stops the client.

use std::{
    fs::{self, DirBuilder, Permissions},
    future::Future,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    sync::Arc,
    time::Duration,
};

use quartermaster_actors::supervise::{
    ActorEnding, Heartbeat, Overseer, OverseerHandle, OverseerSettings, RestartPolicy, SupervisedChild, task,
};
use quartermaster_proto::mesh::accounts::Account;
use tokio::time::timeout;

use super::{
    Clock, ModuleState, NodeError, NodeMetrics, Settings, keys, requests::serve_requests, settings,
    status::serve_status,
};
use crate::client::{
    assignments::follow_assignments,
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
use crate::mesh::SigningNkey;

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
    if rustix::process::geteuid().is_root() && !settings.allow_root {
        return Err(NodeError::Root);
    }
    let file = |source| NodeError::File { path: settings.state.display().to_string(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(&settings.state).map_err(file)?;
    fs::set_permissions(&settings.state, Permissions::from_mode(0o700)).map_err(file)?;
    let _lock = settings::lock(&settings.state.join("seat.lock"))?;
    // Read once now to report missing credentials immediately. They are read again for every connection attempt.
    drop(Credentials::read(&settings.credentials)?);
    let digest_key = keys::digest_key(&settings.state)?;
    let machine_key = keys::machine_key(&settings.state)?;
    let cache = Cache::open(settings.state.join("templates"))?;
    let seen = Seen::open(settings.state.join("seen.json"));
    let account = Account::Provisioner { node: settings.node.clone() };
    let bus = Bus::connect(BusSettings {
        servers: settings.servers.clone(),
        account,
        credentials: Some(settings.credentials.clone()),
    })
    .await?;
    let templates = TemplateStore::new(Fetcher::new(Some(bus.clone())), Some(cache));
    let timers = Timers::new(settings.pace, clock);
    let node = Node::new(settings.node.clone(), timers, templates, metrics, digest_key, seen, bus.connects());
    let node = Arc::new(node);
    let key = machine_key.public();
    let tasks = tasks(&node, &bus, settings, machine_key);
    let observer = Arc::new(|ending: &ActorEnding| {
        tracing::warn!(child = %ending.child, cause = %ending.cause, decision = ending.decision, "a part of the client ended");
    });
    let overseer = Overseer::launch(OverseerSettings::default(), tasks, observer);
    tracing::info!(node = node.name, run = node.run, %key, "the client is running");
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

/// Creates a task that runs on its own thread and is restarted if it fails or is stuck.
fn child<F: Future<Output = Result<(), String>> + 'static>(
    node: &Arc<Node>,
    bus: &Bus,
    name: &'static str,
    run: impl Fn(Arc<Node>, Bus) -> F + Send + Sync + 'static,
) -> Box<dyn SupervisedChild> {
    let (node, bus) = (Arc::clone(node), bus.clone());
    Box::new(task(name, RestartPolicy::standard(), move || run(Arc::clone(&node), bus.clone())))
}

/// Returns the tasks in the order in which they are started. They are stopped in reverse order. What the client knows is in `node`
/// and outlives them.
fn tasks(
    node: &Arc<Node>,
    bus: &Bus,
    settings: Settings,
    machine_key: SigningNkey,
) -> Vec<Box<dyn SupervisedChild>> {
    let Settings { pins, socket, state, .. } = settings;
    let (registry_pins, status) = (pins.clone(), settings::status_socket(&state));
    vec![
        child(node, bus, "engine-client", move |node, _| {
            let socket = socket.clone();
            async move {
                node.engine.run(&socket, &node.name).await;
                Ok(())
            }
        }),
        child(node, bus, "records", write_records),
        child(node, bus, "registry", move |node, bus| mirror_registry(node, bus, registry_pins.clone())),
        child(node, bus, "buckets", mirror_buckets),
        child(node, bus, "vault", move |node, bus| ask_vault(node, bus, machine_key.clone())),
        child(node, bus, "modules", |node, _| run_modules(node)),
        child(node, bus, "assignments", move |node, bus| follow_assignments(node, bus, pins.clone())),
        child(node, bus, "requests", serve_requests),
        child(node, bus, "status", move |node, bus| serve_status(node, bus, status.clone())),
    ]
}
