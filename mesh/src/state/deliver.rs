//! Makes the assignments and config values of machines match the state.
//!
//! Anybody may do this at any time. Entries are read before the state and written with compare-and-swap, so a writer with an old
//! state doesn't overwrite one with a newer state.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{ModuleRevisions, ModuleRolloutState, ModuleSetting, PLAN, Progress, Snapshot, StateStore};
use crate::bus::Bus;
use crate::bus::entries::{BucketEntry, EntryWrite, get_entry, read_entries};
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::wire::key::{self, ASSIGNMENTS, CONFIG, MEMBERS};
use crate::wire::nkey::PublicNkey;
use crate::wire::{esc, unesc};

/// Number of concurrent reads and writes.
const AT_ONCE: usize = 64;
/// Up to this many entries are read one by one.
const FEW: usize = 64;
/// Attempts while others change the same entries.
const TRIES: usize = 20;

/// Which revision a machine gets, and with which signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// The old one, before its turn in a rollout.
    Before,
    Target,
    /// The old one, in a rollback.
    Undo,
}

/// The entries of a module to look at.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    /// Machines with their settings; `None` for all.
    pub only: Option<BTreeMap<String, BTreeSet<String>>>,
    /// Write them even if they look right, because machines may have seen newer ones before the broker was restored.
    pub is_forced: bool,
}

impl Scope {
    pub fn machines<'a>(module: &ModuleRevisions, nodes: impl IntoIterator<Item = &'a String>) -> Self {
        let settings = |node: &String| module.settings_of(node).into_iter().map(str::to_owned).collect();
        Self {
            only: Some(nodes.into_iter().map(|node| (node.clone(), settings(node))).collect()),
            is_forced: false,
        }
    }
}

/// Entries by machine and setting.
type Entries = BTreeMap<(String, String), BucketEntry>;

/// The key that exists while a machine is removed. It can be read faster than all members.
pub(crate) fn removed_key(node: &str) -> String {
    format!("removed.{}", esc(node))
}

pub(crate) async fn removed_machines(state: &Bus) -> Result<BTreeSet<String>, MeshError> {
    let rows = read_entries(state, MEMBERS, "removed.*").await?.into_iter().filter(|row| row.value.is_some());
    Ok(rows.filter_map(|row| unesc(row.key.strip_prefix("removed.")?)).collect())
}

/// Reads the entries of a module, at least those in the scope.
pub(crate) async fn read_module(mesh: &Bus, module: &str, scope: &Scope) -> Result<Entries, MeshError> {
    let few = scope
        .only
        .as_ref()
        .filter(|only| only.len() == 1 || only.values().map(BTreeSet::len).sum::<usize>() <= FEW);
    let rows = if let Some(only) = few {
        let get = async |(node, setting): (&String, ModuleSetting)| {
            get_entry(mesh, setting.bucket(), &setting.key(node)?).await
        };
        let all = only
            .iter()
            .flat_map(|(node, names)| names.iter().map(move |name| (node, ModuleSetting::new(module, name))));
        let rows: Vec<_> = stream::iter(all).map(get).buffer_unordered(AT_ONCE).try_collect().await?;
        rows.into_iter().flatten().collect()
    } else {
        let mut rows = read_entries(mesh, ASSIGNMENTS, &format!("*.{}", esc(module))).await?;
        rows.extend(read_entries(mesh, CONFIG, &format!("*.{}.*", esc(module))).await?);
        rows
    };
    let place = |row: &BucketEntry| match key::parts(&row.key) {
        Some([node, _, name]) => Some((node, name)),
        None => key::parts(&row.key).map(|[node, _]| (node, PLAN.to_owned())),
    };
    Ok(rows.into_iter().filter_map(|row| Some((place(&row)?, row))).collect())
}

/// Brings the entries of a module up to date. Machines that were removed from the mesh get nothing new. Returns those that got
/// something.
pub(crate) async fn deliver(
    connections: &Connections,
    store: &StateStore,
    module: &str,
    scope: &Scope,
) -> Result<BTreeSet<String>, MeshError> {
    let mut written = BTreeSet::new();
    for _ in 0..TRIES {
        let found = read_module(&connections.mesh, module, scope).await?;
        let (snapshot, removed) = (store.load().await?, removed_machines(&connections.state).await?);
        let (Some(revisions), rollouts) = (snapshot.modules.get(module), snapshot.rollouts(module)) else {
            return Ok(written);
        };
        let mut progress = Progress::default();
        if let Some(active) = rollouts.active() {
            progress = store.progress(module).await?.0;
            progress.follow(active, revisions);
        }
        let state = rollouts.last.map_or(ModuleRolloutState::Done, |last| last.state);
        let side = |node: &str| {
            // Only the rollout's worker makes a machine wait until it has the whole revision.
            let is_left_to_worker = progress.has_turn(state, node) && !scope.is_forced;
            (!removed.contains(node) && !is_left_to_worker).then(|| progress.side(state, node))
        };
        match write_differences(&connections.mesh, (&snapshot, store.pin), module, scope, &found, side).await
        {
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

/// Writes the entries that differ from those `found`. `side` is `None` for a machine to leave alone, and otherwise the result of
/// [`Progress::side`].
pub(crate) async fn write_differences(
    mesh: &Bus,
    (snapshot, pin): (&Snapshot, PublicNkey),
    module: &str,
    scope: &Scope,
    found: &Entries,
    side: impl Fn(&str) -> Option<Option<Side>>,
) -> Result<BTreeSet<String>, MeshError> {
    let Some(revisions) = snapshot.modules.get(module) else { return Ok(BTreeSet::new()) };
    let mut places: BTreeSet<(&str, &str)> = BTreeSet::new();
    if let Some(only) = &scope.only {
        places.extend(
            only.iter()
                .flat_map(|(node, names)| names.iter().map(move |name| (node.as_str(), name.as_str()))),
        );
    } else {
        for node in revisions.machines() {
            places.extend(revisions.settings_of(node).into_iter().map(|name| (node.as_str(), name)));
        }
        // Values that others have written into the bucket have no mark, and stay.
        let marked = found.iter().filter(|(_, row)| row.mark.is_some());
        places.extend(marked.map(|((node, name), _)| (node.as_str(), name.as_str())));
    }
    let (mark, mut writes) = (Some(snapshot.restored()), Vec::new());
    for (node, name) in places {
        let row = found.get(&(node.to_owned(), name.to_owned()));
        let is_stale = row.is_some_and(|row| row.mark != mark);
        let side = match side(node) {
            Some(Some(side)) => side,
            // A machine keeps a replaced target, except for what was changed at once or what the broker has lost.
            Some(None)
                if is_stale
                    || revisions.at_once.get(node).is_some_and(|names| names.contains(name))
                        && revisions.is_settled(node, name) =>
            {
                Side::Before
            }
            _ => continue,
        };
        let value = revisions.entry(side, node, name);
        let is_same = row.and_then(|row| row.value.as_deref()) == value.as_deref().map(str::as_bytes);
        // A removal must be signed even if the broker has lost the assignment.
        let is_missing = row.is_none() && name == PLAN;
        if is_same && !is_missing && !scope.is_forced && !(is_stale && (value.is_some() || name == PLAN)) {
            continue;
        }
        let setting = ModuleSetting::new(module, name);
        let mut write =
            EntryWrite { mark, ..EntryWrite::new(setting.bucket(), &setting.key(node)?, value, None) };
        if name == PLAN {
            let Some((signature, serial)) = revisions.signature(side, node) else { continue };
            if row.is_some_and(|row| row.serial(&pin).is_ok_and(|found| found > serial)) {
                continue;
            }
            write.signature = Some(signature.to_owned());
        }
        writes.push((node, write, row.map_or(0, |row| row.revision)));
    }
    // Values first, so that a new plan finds them. When a module is removed, its plan goes first.
    for round in 0..3 {
        let is_due = |write: &EntryWrite| {
            round == if write.bucket == CONFIG { 1 } else { 2 * usize::from(write.value.is_some()) }
        };
        let due = writes.iter().filter(|(_, write, _)| is_due(write));
        let writing = stream::iter(due).map(|(_, write, revision)| write.write(mesh, Some(*revision)));
        let (mut results, mut conflict) = (writing.buffer_unordered(AT_ONCE), Ok(()));
        // The others go on after a conflict, so that two writers don't keep stopping each other.
        while let Some(result) = results.next().await {
            match result {
                Err(changed @ MeshError::Changed(_)) => conflict = Err(changed),
                result => drop(result?),
            }
        }
        conflict?;
    }
    Ok(writes.into_iter().map(|(node, _, _)| node.to_owned()).collect())
}

impl ModuleRevisions {
    /// Whether a machine's setting is the same in both revisions.
    fn is_settled(&self, node: &str, setting: &str) -> bool {
        let [before, target] =
            [Side::Before, Side::Target].map(|side| self.revision(side).machines.get(node)?.get(setting));
        before == target
    }
}
