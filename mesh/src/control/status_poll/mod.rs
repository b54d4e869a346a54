//! Asks the machines what they have at this moment, and compares that with what is declared. Stored reports
//! can't tell that a machine is off or has missed a change.
//!
//! This file, `ask` and `services` collect the facts. `judge` and `status` draw the conclusions in plain
//! code.
//!
//! A client answers from its latest report. A status poll adds what the machine can't know: that it is
//! offline, cloned or behind. `serve` repeats the status poll, and sends machines what they have missed.

mod ask;
mod judge;
mod losses;
mod module_losses;
mod question;
mod restored;
mod services;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use ask::{MachineReplies, SILENCE, ask_releases, online};
pub(crate) use losses::RestoreLosses;
pub(crate) use module_losses::module_losses;
use quartermaster_common::clock::now;
use quartermaster_kit::named_enum;
use quartermaster_mesh_proto::key::{MAX_KEY, MEMBERS, ROLLOUTS};
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest, ShortDigest};
use quartermaster_mesh_proto::status_poll::StatusPollReply;
use serde::Serialize;
pub(crate) use status::{MemberState, MeshStatus};

use self::judge::{Expected, ExpectedModule, Versions};
use self::services::ServiceStates;
use crate::broker::BrokerConnection;
use crate::broker::auth::Connections;
use crate::broker::entries::{get, pack, put, read_entries, unpack};
use crate::control::state::{ALL, EntryScope, RolloutView, Snapshot, StateStore, read_module};
use crate::error::MeshError;
use crate::logged::OrLog as _;

const LAST_SEEN_KEY: &str = "seen";
/// Number of secrets in one request to the vault.
const VERSIONS_AT_ONCE: usize = 1_000;
/// With more undeclared values than this, all entries of their module are read at once.
const FEW_VALUES: usize = 1_000;

named_enum! {
    /// The state of a module on a machine. The worst comes first.
    #[derive(PartialOrd, Ord, Serialize)]
    #[serde(rename_all = "lowercase")]
    pub(crate) enum PolledState {
        Failed = "failed",
        Offline = "offline",
        /// It lacks a value or a service.
        Waiting = "waiting",
        /// It doesn't have the declared revision or the current secrets yet.
        Behind = "behind",
        Unknown = "unknown",
        /// It has its files, but a program was not seen to work with them.
        Unchecked = "unchecked",
        Applied = "applied",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub state: PolledState,
    pub reason: String,
    /// The state is no fault: a rollout hasn't reached the machine, an ephemeral machine is offline, or an action
    /// was [skipped](Self::skipped).
    #[serde(skip)]
    pub is_expected: bool,
    /// No update that would change the state is pending.
    #[serde(skip)]
    pub is_settled: bool,
    /// The machine should no longer have files of the module.
    #[serde(skip)]
    pub is_leftover: bool,
    /// The machine has the declared files, so the state is that of the module's programs.
    #[serde(skip)]
    pub has_files: bool,
    #[serde(skip)]
    pub repair: Option<Repair>,
}

/// What a machine may have missed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Repair {
    /// The entries of the module, and that of `differing_value` even if it is no longer declared, because the
    /// machine may have missed its deletion.
    Entries { differing_value: Option<String> },
    /// The vault's announcements that these secrets have these versions.
    Secrets(Vec<(String, u64)>),
    /// The machine has newer data than `serve` or the vault, until an operator runs this command. It is told
    /// of the `secrets` as above, or else gets its entries.
    Restored { command: String, secrets: Vec<(String, u64)> },
}

#[derive(Debug, Clone, Default)]
pub(crate) struct MachineView {
    pub is_online: bool,
    /// Exactly one client has listed its modules, so the machine has no others.
    pub is_complete: bool,
    /// Its client doesn't know yet which modules the machine has.
    pub is_starting: bool,
    /// In Unix seconds.
    pub last_seen: Option<i64>,
    pub modules: BTreeMap<String, Finding>,
}

impl MachineView {
    /// Whether the reply would have shown a restore. A machine that is still loading a module, or whose secrets
    /// the vault could not judge, may have something newer without saying so.
    pub(crate) fn is_conclusive(&self) -> bool {
        let is_conclusive = |found: &Finding| {
            found.state != PolledState::Unknown && (found.is_settled || found.is_expected || found.has_files)
        };
        self.is_complete && self.modules.values().all(is_conclusive)
    }
}

/// When each machine was last seen, in Unix seconds.
pub(crate) async fn last_seen(state: &BrokerConnection) -> Result<BTreeMap<String, i64>, MeshError> {
    let (value, _) = get(state, ROLLOUTS, LAST_SEEN_KEY).await?;
    let Some(value) = value else { return Ok(BTreeMap::new()) };
    Ok(unpack(&value, LAST_SEEN_KEY).or_log("read when the machines were seen").unwrap_or_default())
}

pub(crate) async fn save_last_seen(
    state: &BrokerConnection,
    last_seen_at: &BTreeMap<String, i64>,
) -> Result<(), MeshError> {
    put(state, ROLLOUTS, LAST_SEEN_KEY, pack(last_seen_at), None, None).await?;
    Ok(())
}

/// Asks these machines what they have, and judges each of their modules. `replies` are those of the last
/// status poll, and are updated.
pub(crate) async fn status_poll(
    connections: &Connections,
    store: &StateStore,
    nodes: &BTreeSet<String>,
    replies: &mut MachineReplies,
) -> Result<BTreeMap<String, MachineView>, MeshError> {
    replies.poll(&connections.mesh, store.load().await?, nodes).await?;
    let last_seen_at = last_seen(&connections.state).await?;

    // The state is read again, so that no machine is judged by a revision that was replaced meanwhile.
    let snapshot = store.load().await?;
    replies.rebase_on(Arc::clone(&snapshot));
    let readable = replies.readable();

    let versions = current_versions(connections, &readable).await;
    let lost = restored::lost_secrets(connections, &readable, versions.as_ref()).await;
    let modules = expected_modules(&connections.mesh, store, &snapshot, &readable).await?;
    let expected = Expected { modules, versions };
    replies.losses = RestoreLosses::reported(&snapshot, &readable, &lost);

    let mut views = BTreeMap::new();
    for node in nodes {
        let machine_replies = replies.by_machine.get(node).map_or(&[][..], Vec::as_slice);
        let mut view = expected.view(node, machine_replies, last_seen_at.get(node).copied());
        if let [Some(reply)] = machine_replies {
            expected.explain_restore(&mut view, node, reply, &lost);
        }
        views.insert(node.clone(), view);

        // The other tasks of `serve` run on the same thread.
        tokio::task::consume_budget().await;
    }
    Ok(views)
}

/// What the machines should have of each module: the declared revision, unless a rollout hasn't reached them
/// yet, and the values that others have written directly into the bucket.
async fn expected_modules<'a>(
    mesh: &BrokerConnection,
    store: &StateStore,
    snapshot: &'a Snapshot,
    replies: &[(&String, &StatusPollReply)],
) -> Result<Vec<ExpectedModule<'a>>, MeshError> {
    let mut modules = Vec::new();
    for (name, revisions) in &snapshot.modules {
        let rollouts = snapshot.rollouts(name);
        let role = rollouts.declared_role();
        let mut module =
            ExpectedModule { name, revisions, role, awaiting_turn: None, direct: BTreeMap::new() };

        if let Some(active) = rollouts.active() {
            let (mut progress, _) = store.progress(name).await?;
            progress.sync_with(active, revisions);
            let not_yet_updated =
                progress.machines.keys().filter(|node| progress.role_for(active.state, node) != Some(role));
            module.awaiting_turn = Some((active.id.clone(), not_yet_updated.cloned().collect()));
        }

        if let Some(scope) = undeclared_values_scope(&module, replies) {
            let rows = read_module(mesh, name, &scope).await?;
            // Entries that were written from the declaration have a mark.
            let direct = rows.into_iter().filter(|(_, row)| row.mark.is_none());
            module.direct =
                direct.filter_map(|(key, row)| Some((key, ShortDigest::of(row.value?)))).collect();
        }
        modules.push(module);
    }
    Ok(modules)
}

/// Which entries to read because machines report values that no revision has; `None` if there are no such
/// values.
fn undeclared_values_scope(
    module: &ExpectedModule<'_>,
    replies: &[(&String, &StatusPollReply)],
) -> Option<EntryScope> {
    let mut only = BTreeMap::new();
    for (node, reply) in replies {
        let mut names = module.undeclared_values(node, reply);
        if !names.is_empty() {
            // A name that was declared earlier may have a direct value now.
            names.extend(module.revisions.replaced_settings.iter().cloned());
            only.insert((*node).clone(), names);
        }
    }

    match only.values().map(BTreeSet::len).sum::<usize>() {
        0 => None,
        1..=FEW_VALUES => Some(EntryScope { only: Some(only), is_forced: false }),
        _ => Some(EntryScope::default()),
    }
}

/// The versions that machines should have of the secrets that they use, or `None` if the vault doesn't
/// respond.
async fn current_versions(
    connections: &Connections,
    replies: &[(&String, &StatusPollReply)],
) -> Option<Versions> {
    let mut used = Vec::new();
    for (node, reply) in replies {
        let described = reply.modules.values().map(|module| &module.secrets);
        let names = described.chain(reply.confirmed.values()).flat_map(BTreeMap::keys);
        used.extend(names.filter(|name| name.len() <= MAX_KEY).map(|name| ((*node).clone(), name.clone())));
    }

    let mut versions = Versions::new();
    for chunk in used.chunks(VERSIONS_AT_ONCE) {
        let reply = connections.ask_vault(ServiceRequest::Versions(chunk.to_vec())).await;
        let Ok(ServiceReply::Versions(found)) = reply else { return None };
        versions.extend(chunk.iter().cloned().zip(found));
    }
    Some(versions)
}

impl MeshStatus {
    /// `members` are the machines that have joined, according to the broker, and `replicas` is the number
    /// that each stream should have.
    pub(crate) async fn gather(
        connections: &Connections,
        store: &StateStore,
        members: &BTreeMap<String, MemberState>,
        replicas: usize,
        replies: &mut MachineReplies,
    ) -> Result<Self, MeshError> {
        let snapshot = store.load().await?;
        let nodes = snapshot.declared().machines(ALL).into_iter().chain(members.keys().cloned()).collect();
        let views = status_poll(connections, store, &nodes, replies).await?;

        let requests = read_entries(&connections.state, MEMBERS, "pending.*").await?;
        let pending = requests.iter().filter(|row| row.value.is_some()).count();

        let mut rollouts = Vec::new();
        for module in snapshot.modules.keys().filter(|module| snapshot.rollouts(module).active().is_some()) {
            rollouts.extend(RolloutView::load(store, &snapshot, module, None).await?);
        }

        let services = ServiceStates::gather(connections, &snapshot, replicas).await?;
        Ok(Self::new(views, members, pending, rollouts, services, now().seconds()))
    }
}

#[cfg(test)]
mod tests;
