//! Looks for problems of `serve`, the vault and the brokers, for the status of the mesh.
//!
//! The brokers keep streams in two NATS accounts: `mesh` for what machines read, and `state` for groups,
//! members and rollouts.

use std::collections::BTreeMap;

use async_nats::jetstream::stream::{Info, PeerInfo};
use futures::TryStreamExt as _;
use quartermaster_common::clock::now;

use crate::broker::auth::Connections;
use crate::broker::{BrokerConnection, BrokerError};
use crate::control::members::has_pending_revocations;
use crate::control::state::Snapshot;
use crate::error::MeshError;

const INIT: &str = "quartermaster-mesh init";
/// The part of the status that only a mesh with its own CA has.
pub(super) const TLS: &str = "tls";
/// A replica lags if its stream's leader hasn't heard from it for longer than this.
const MAX_SILENT_SECONDS: u64 = 5;

#[derive(Debug, Clone)]
pub(crate) struct ServiceProblem {
    pub what: String,
    /// The command that corrects it.
    pub command: Option<String>,
}

impl ServiceProblem {
    fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), command: None }
    }

    pub(super) fn with_command(what: impl Into<String>, command: &str) -> Self {
        Self { what: what.into(), command: Some(command.to_owned()) }
    }

    pub(super) fn text(&self) -> String {
        match &self.command {
            Some(command) => format!("{}: run `{command}`", self.what),
            None => self.what.clone(),
        }
    }
}

/// By the names in [`super::MeshStatus::SERVICES`], and [`TLS`].
#[derive(Default)]
pub(super) struct ServiceStates {
    pub problems: BTreeMap<&'static str, ServiceProblem>,
    pub remarks: BTreeMap<&'static str, &'static str>,
    /// The secrets whose latest change was rolled back.
    pub rolled_back_secrets: Vec<String>,
}

impl ServiceStates {
    /// `replicas` is the number that each stream should have.
    pub(super) async fn gather(
        connections: &Connections,
        snapshot: &Snapshot,
        replicas: usize,
    ) -> Result<Self, MeshError> {
        let Connections { mesh, state } = connections;
        let mut problems = BTreeMap::new();
        let mut remarks = BTreeMap::new();
        let mut rolled_back_secrets = Vec::new();

        // Only an operator's key can sign these revocations again, so `serve` can't repair this.
        if has_pending_revocations(state).await? {
            problems.insert(
                "access",
                ServiceProblem::with_command(
                    "some key revocations were lost when a backup was restored",
                    INIT,
                ),
            );
        }

        if let Some(status) = connections.vault_status().await {
            if let Some(what) = status.problem {
                problems.insert("vault", ServiceProblem::new(what));
            }
            if status.version.is_unstated() {
                remarks.insert("vault", "0.6.0 or older: upgrade it to see which secrets were rolled back");
            }
            rolled_back_secrets = status.rolled_back;
        } else if snapshot.needs_vault() {
            problems.insert(
                "vault",
                ServiceProblem::new("the vault does not respond, so machines get no secrets"),
            );
        } else {
            remarks.insert("vault", "not running; no module needs it");
        }

        if !connections.sync_with_serve().await {
            let what = "the service does not respond, so machines cannot join or renew their credentials, \
                 and rollouts make no progress";
            problems.insert("serve", ServiceProblem::new(what));
        }

        if let Some(certificates) = &mesh.certificates {
            if let Some(what) = certificates.problem(now().seconds()).await {
                problems.insert(TLS, ServiceProblem::with_command(what, INIT));
            } else {
                remarks.insert(TLS, "ok");
            }
        }

        let of_mesh = replica_problem(mesh, replicas).await?;
        let of_state = replica_problem(state, replicas).await?;
        if let Some(problem) = mesh.version_error().map(ServiceProblem::new).or(of_mesh).or(of_state) {
            problems.insert("replicas", problem);
        } else if replicas <= 1 {
            remarks.insert("replicas", "none: each stream is on one broker");
        }

        Ok(Self { problems, remarks, rolled_back_secrets })
    }
}

/// Describes the first stream of an account that has fewer working replicas than it should.
async fn replica_problem(
    connection: &BrokerConnection,
    wanted: usize,
) -> Result<Option<ServiceProblem>, BrokerError> {
    let no_answer = |error| BrokerError::no_answer("the list of streams", &error);
    let names: Vec<String> = connection.jetstream().stream_names().try_collect().await.map_err(no_answer)?;
    let streams: Vec<Info> = connection.jetstream().streams().try_collect().await.map_err(no_answer)?;

    // A stream without a leader has a name, but is missing from the detailed list.
    if let Some(name) = names.iter().find(|name| streams.iter().all(|stream| stream.config.name != **name)) {
        return Ok(Some(ServiceProblem::new(format!("the stream {name} has no leader"))));
    }
    Ok(streams.iter().find_map(|stream| stream_problem(stream, wanted)))
}

fn stream_problem(stream: &Info, wanted: usize) -> Option<ServiceProblem> {
    let name = &stream.config.name;
    let configured = stream.config.num_replicas;
    if configured < wanted {
        return Some(ServiceProblem::with_command(
            format!("the stream {name} has {configured} of {wanted} replicas"),
            INIT,
        ));
    }

    let limit = u64::try_from(stream.config.max_bytes).unwrap_or_default();
    let is_nearly_full = limit > 0 && stream.state.bytes >= limit - limit / 20;
    if is_nearly_full {
        return Some(ServiceProblem::new(format!(
            "the stream {name} has used {} of its {limit} bytes: check the free space of the brokers, and \
             whether a machine writes too much",
            stream.state.bytes
        )));
    }

    // A crashed broker is only `offline` after minutes, and a leader that was elected since has never heard
    // of it.
    let lags = |peer: &&PeerInfo| {
        let is_silent = peer.active.as_secs() > MAX_SILENT_SECONDS;
        let was_never_heard = peer.active.is_zero() && !peer.current;
        peer.offline || is_silent || was_never_heard
    };
    let cluster = stream.cluster.as_ref()?;
    if let Some(peer) = cluster.replicas.iter().find(lags) {
        let peer = peer.name.escape_debug();
        return Some(ServiceProblem::new(format!(
            "the replica of the stream {name} on the broker {peer} is not current: check that this broker \
             is running"
        )));
    }

    let lacks_leader = cluster.leader.is_none() && configured > 1;
    lacks_leader.then(|| ServiceProblem::new(format!("the stream {name} has no leader")))
}
