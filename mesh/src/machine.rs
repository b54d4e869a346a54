//! Runs the client and the engine of one machine in a single process, for trials and emulated machines.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use quartermaster_common::clock::now;
use quartermaster_mesh_proto::accounts::Account;

use crate::broker::ConnectionSettings;
use crate::client::service::{NodeMetrics, Settings};
use crate::engine::service::{EngineConfig, EngineOptions, PlanSource};
use crate::error::MeshError;
use crate::join::{CLIENT_CREDENTIALS, ENGINE_CREDENTIALS, JoinSettings, MeshAddress};
use crate::{client, engine};

/// Runs client and engine of a machine on this thread and as this user, with the credentials that `join` has
/// written to `dir`. Files are written below `dir/root`, and commands are in `dir/commands`.
pub async fn run_machine(settings: &JoinSettings, dir: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let JoinSettings { mesh: MeshAddress { servers, pin, .. }, node, .. } = settings;
    let dir = fs::canonicalize(dir).map_err(MeshError::read(dir))?;
    let root = dir.join("root").to_string_lossy().into_owned();
    fs::create_dir_all(&root).map_err(MeshError::write(&root))?;

    let options = EngineOptions {
        state: dir.join("engine"),
        socket: dir.join("fill.sock"),
        roots: vec![root.clone()],
        commands: Some(dir.join("commands")),
        client: rustix::process::geteuid().as_raw().to_string(),
        user_units: true,
        prefix: Some(root),
    };

    let client = Settings {
        node: node.clone(),
        servers: servers.clone(),
        credentials: dir.join(CLIENT_CREDENTIALS),
        pins: vec![*pin],
        socket: options.socket.clone(),
        state: dir.join("client"),
        allow_root: true,
        pace: 1,
    };

    let connection = ConnectionSettings {
        servers: servers.clone(),
        account: Account::Engine { node: node.clone() },
        credentials: Some(dir.join(ENGINE_CREDENTIALS)),
    };
    let source = PlanSource::Mirror { connection, pins: vec![*pin] };
    let engine = EngineConfig { node: node.clone(), options, source, metrics: None };

    tokio::select! {
        biased;
        ended = engine::service::run_unsupervised(engine) => Ok(ended?),
        ended = client::service::run_unsupervised(client, NodeMetrics::new()?, Arc::new(now)) => Ok(ended?),
    }
}
