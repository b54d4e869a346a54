//! Makes the assignments and config values of machines match the state.
//!
//! Anybody may do this at any time. Entries are read before the state and written with compare-and-swap, so a
//! writer with an old state doesn't overwrite one with a newer state.
//!
//! During a rollout, a machine whose turn is under way is left to the rollout's worker, because only that
//! also switches its secrets.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quartermaster_mesh_proto::key::{self, ASSIGNMENTS, CONFIG, MEMBERS};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::revision::MANIFEST;
use quartermaster_mesh_proto::{esc, unesc};

use super::writes::{MachineEntries, PendingWrite};
use super::{ModuleRevisions, ModuleRolloutState, ModuleSetting, PLAN, Progress, Snapshot, StateStore};
use crate::broker::auth::Connections;
use crate::broker::entries::{BucketEntry, get_entry, read_entries};
use crate::broker::{BrokerConnection, BrokerError};
use crate::error::MeshError;

const CONCURRENT_REQUESTS: usize = 256;
/// The entries of up to this many machines are read one by one.
pub(crate) const MAX_READ_SINGLY: usize = 64;
/// Number of machines whose entries are written together. None of them waits long for the rest of its
/// revision.
const MACHINES_AT_ONCE: usize = 512;
/// Attempts while others change the same entries.
const TRIES: usize = 20;

/// Which revision a machine gets, and with which signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RevisionRole {
    /// The old one, before its turn in a rollout.
    Before,
    Target,
    /// The old one, in a rollback.
    Rollback,
}

/// What [`write_differences`] does for a machine.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MachineDelivery {
    /// Leave its entries alone.
    Skip,
    /// It keeps the target of a rollout that was replaced, until its turn in the new one.
    KeepReplacedTarget,
    Give(RevisionRole),
}

/// The entries of a module to look at.
#[derive(Debug, Clone, Default)]
pub(crate) struct EntryScope {
    /// Machines with their settings; `None` for all.
    pub only: Option<BTreeMap<String, BTreeSet<String>>>,
    /// Write them even if they look right, because machines may have seen newer ones before the broker was
    /// restored.
    pub is_forced: bool,
}

impl EntryScope {
    fn with_all_settings(&self, module: &ModuleRevisions) -> Self {
        let mut wide = self.clone();
        for (node, names) in wide.only.iter_mut().flatten() {
            names.extend(module.settings_of(node).into_iter().map(str::to_owned));
        }
        wide
    }

    pub(crate) fn machines<'a>(
        module: &ModuleRevisions,
        nodes: impl IntoIterator<Item = &'a String>,
    ) -> Self {
        let settings = |node: &String| module.settings_of(node).into_iter().map(str::to_owned).collect();
        Self {
            only: Some(nodes.into_iter().map(|node| (node.clone(), settings(node))).collect()),
            is_forced: false,
        }
    }
}

/// Entries by machine and setting.
pub(super) type Entries = BTreeMap<(String, String), BucketEntry>;

/// The key that exists while a machine is removed. It can be read faster than all members.
pub(crate) fn removed_key(node: &str) -> String {
    format!("removed.{}", esc(node))
}

pub(crate) async fn removed_machines(state: &BrokerConnection) -> Result<BTreeSet<String>, MeshError> {
    let rows = read_entries(state, MEMBERS, "removed.*").await?.into_iter().filter(|row| row.value.is_some());
    Ok(rows.filter_map(|row| unesc(row.key.strip_prefix("removed.")?)).collect())
}

/// Reads the entries of a module, at least those in the scope.
pub(crate) async fn read_module(
    mesh: &BrokerConnection,
    module: &str,
    scope: &EntryScope,
) -> Result<Entries, MeshError> {
    let few = scope.only.as_ref().filter(|only| only.len() <= MAX_READ_SINGLY);
    let rows = if let Some(only) = few {
        read_one_by_one(mesh, module, only).await?
    } else {
        let mut rows = read_entries(mesh, ASSIGNMENTS, &format!("*.{}", esc(module))).await?;
        rows.extend(read_entries(mesh, CONFIG, &format!("*.{}.*", esc(module))).await?);
        rows
    };

    Ok(rows.into_iter().filter_map(|row| Some((setting_of_key(&row.key)?, row))).collect())
}

/// The machine and the setting of an entry. The key of a config value is `node.module.name`, and that of an
/// assignment is `node.module`.
pub(crate) fn setting_of_key(key: &str) -> Option<(String, String)> {
    match key::parts(key) {
        Some([node, _, name]) => Some((node, name)),
        None => key::parts(key).map(|[node, _]| (node, PLAN.to_owned())),
    }
}

/// Reads these settings of these machines, and their manifests.
async fn read_one_by_one(
    mesh: &BrokerConnection,
    module: &str,
    settings: &BTreeMap<String, BTreeSet<String>>,
) -> Result<Vec<BucketEntry>, MeshError> {
    let get = async |(node, setting): (&String, ModuleSetting)| {
        get_entry(mesh, setting.bucket(), &setting.key(node)?).await
    };
    let all = settings.iter().flat_map(|(node, names)| {
        let names = names.iter().map(String::as_str).chain([MANIFEST]);
        names.map(move |name| (node, ModuleSetting::new(module, name)))
    });

    let rows: Vec<_> = stream::iter(all).map(get).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?;
    Ok(rows.into_iter().flatten().collect())
}

/// Brings the entries of a module up to date. Machines that were removed from the mesh get nothing new.
/// Returns those that got something.
pub(crate) async fn deliver(
    connections: &Connections,
    store: &StateStore,
    module: &str,
    scope: &EntryScope,
) -> Result<BTreeSet<String>, MeshError> {
    let mut written = BTreeSet::new();

    for _ in 0..TRIES {
        // A machine's manifest lists all its settings, so all are read even if only some are to be written.
        let known = store.latest().modules.get(module).cloned().unwrap_or_default();
        let found = read_module(&connections.mesh, module, &scope.with_all_settings(&known)).await?;

        let snapshot = store.load().await?;
        let removed = removed_machines(&connections.state).await?;
        let rollouts = snapshot.rollouts(module);
        let Some(revisions) = snapshot.modules.get(module) else { return Ok(written) };

        let mut progress = Progress::default();
        if let Some(active) = rollouts.active() {
            progress = store.progress(module).await?.0;
            progress.sync_with(active, revisions);
        }

        let state = rollouts.last.map_or(ModuleRolloutState::Done, |last| last.state);
        let delivery = |node: &str| {
            let is_left_to_worker = progress.has_turn(state, node) && !scope.is_forced;
            if removed.contains(node) || is_left_to_worker {
                return MachineDelivery::Skip;
            }
            progress.role_for(state, node).map_or(MachineDelivery::KeepReplacedTarget, MachineDelivery::Give)
        };

        let mesh = &connections.mesh;
        match write_differences(mesh, &snapshot, store.pin, module, scope, &found, delivery).await {
            Err(MeshError::Changed(_)) => continue,
            result => written.extend(result?),
        }

        // The author of a later change may have looked at an entry before it was written here.
        if store.load().await?.version_of(module) == snapshot.version_of(module) {
            return Ok(written);
        }
    }
    Err(MeshError::Changed(format!("the module {module}")))
}

/// Writes the entries that differ from those `found`. Returns the machines whose plan or values were written.
pub(crate) async fn write_differences(
    mesh: &BrokerConnection,
    snapshot: &Snapshot,
    pin: PublicNkey,
    module: &str,
    scope: &EntryScope,
    found: &Entries,
    delivery: impl Fn(&str) -> MachineDelivery,
) -> Result<BTreeSet<String>, MeshError> {
    let Some(revisions) = snapshot.modules.get(module) else { return Ok(BTreeSet::new()) };
    let nodes: BTreeSet<&String> = if let Some(only) = &scope.only {
        only.keys().collect()
    } else {
        // Entries that were written from the state have a mark. Their machines may have left the module
        // since, and then those entries must be deleted.
        let marked = found.iter().filter(|(_, row)| row.mark.is_some());
        marked.map(|((node, _), _)| node).chain(revisions.machines()).collect()
    };

    // The mark changes with each write-back of the state, so that all entries are written again after a
    // restore.
    let mark = Some(snapshot.written_back_at_ms());
    let rolls_back_secrets = snapshot.rollouts(module).rolls_back_secrets();
    let changes = &snapshot.changes_of(module);
    let mut written = BTreeSet::new();
    let mut conflict = Ok(());
    for chunk in Vec::from_iter(nodes).chunks(MACHINES_AT_ONCE) {
        // If nothing differs, this loop never waits, and would keep the other tasks of `serve` from running.
        tokio::task::yield_now().await;

        let mut writes = Vec::new();
        for node in chunk {
            let role = match delivery(node) {
                MachineDelivery::Skip => continue,
                MachineDelivery::KeepReplacedTarget => None,
                MachineDelivery::Give(role) => Some(role),
            };
            let machine_writes = MachineEntries {
                node,
                module,
                revisions,
                changes,
                found,
                scope,
                role,
                rolls_back_secrets,
                mark,
                pin,
            }
            .writes()?;

            if machine_writes.iter().any(|write| write.setting != MANIFEST) {
                written.insert((*node).clone());
            }
            writes.extend(machine_writes);
        }

        match write_in_rounds(mesh, &writes).await {
            Err(error @ BrokerError::Changed(_)) => conflict = Err(error),
            result => result?,
        }
    }

    conflict?;
    Ok(written)
}

/// Writes the entries in the order of [`PendingWrite::round`]. A round only begins if the last has succeeded.
/// A new manifest goes first, so that the machine waits for the rest. For clients that don't know manifests,
/// values come before a new plan and after the removal of one.
async fn write_in_rounds(mesh: &BrokerConnection, writes: &[PendingWrite]) -> Result<(), BrokerError> {
    for round in 0..PendingWrite::ROUNDS {
        let due = writes.iter().filter(|write| write.round() == round);
        let mut results = stream::iter(due)
            .map(|write| write.entry.write(mesh, Some(write.last)))
            .buffer_unordered(CONCURRENT_REQUESTS);

        // The others go on after a conflict, so that two writers don't keep stopping each other.
        let mut conflict = Ok(());
        while let Some(result) = results.next().await {
            match result {
                Err(error @ BrokerError::Changed(_)) => conflict = Err(error),
                Err(error) => return Err(error),
                Ok(_) => {}
            }
        }
        conflict?;
    }
    Ok(())
}
