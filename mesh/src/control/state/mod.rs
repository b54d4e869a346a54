//! The declared state of a mesh with its own broker, and its rollouts.
//!
//! It is one record on the broker, the [`Head`], which is changed by compare-and-swap. The head contains the
//! signed [`Declaration`], which names its large parts by their digests: the groups, and the
//! [`ModuleRevisions`] of each module. The [`StateStore`] reads and writes them, and keeps a copy from which
//! it repairs a broker that has lost them. [`deliver()`] makes the entries of machines match, without the
//! controller's key and as often as necessary.

mod batches;
mod compared;
mod copy;
mod declared;
mod deliver;
mod linked;
mod part;
mod progress;
mod revision;
mod rollouts;
mod shared_inputs;
mod store;
mod transitions;
mod view;
mod writes;

use std::collections::BTreeMap;

pub(crate) use batches::{activate_batches, vault_batches};
pub(crate) use compared::ComparedModule;
pub(crate) use copy::StateCopy;
pub(crate) use declared::{ALL, DeclaredState, Groups, MachineGroup, ModuleSetting};
pub(crate) use deliver::{
    EntryScope, MAX_READ_SINGLY, MachineDelivery, RevisionRole, deliver, read_module, removed_key,
    removed_machines, setting_of_key, write_differences,
};
pub(crate) use progress::{
    Carried, MachineProgress, MachineState, Movement, Progress, ProgressUpdate, StoredProgress,
};
use quartermaster_common::clock::now;
use quartermaster_mesh_proto::rollout::SignedText;
pub(crate) use revision::{
    ANY_NODE, Inputs, ModuleRevisions, PLAN, Revision, Values, has_no_plan, read_plan, with_node,
};
pub(crate) use rollouts::{ModuleRollout, ModuleRolloutState, ModuleRollouts};
use serde::{Deserialize, Serialize};
pub(crate) use store::{ModuleVersion, Snapshot, StateStore};
pub(crate) use transitions::sign_transitions;
pub(crate) use view::RolloutView;

pub(crate) fn now_ms() -> u64 {
    u64::try_from(now().nanos() / 1_000_000).unwrap_or_default()
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Head {
    declaration: SignedText,
    /// When the state was last changed, in milliseconds. It increases with every change, but not when a copy
    /// is written back.
    changed: u64,
    /// When it was last written back into a broker that had lost it; the entries of all machines are then
    /// written again.
    restored: u64,
    /// They are not signed, because `serve` changes them. They can only choose between revisions that are.
    rollouts: BTreeMap<String, ModuleRollouts>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Declaration {
    /// Counts the changes. Of two declarations, the one with the longer history is the newer.
    number: u64,
    /// Higher than the serial number of every assignment so far.
    serial: u64,
    groups: Option<PartName>,
    modules: BTreeMap<String, PartName>,
}

/// Names a part of the declaration. Parts are never changed, and no two have the same digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PartName {
    sha256: String,
    /// The number of entries in which it is stored.
    chunks: usize,
}
