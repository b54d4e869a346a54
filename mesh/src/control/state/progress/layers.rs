//! The stored form of a rollout's progress, in which a step costs about the same for any number of machines.
//!
//! The progress has the state of each machine. One small record is changed by compare-and-swap, so two
//! workers together can't start more machines than the rollout allows. It has the latest changes, and names
//! *layers* with the earlier ones. A layer never changes. Each is less than half as large as the one before,
//! so there are few, and large ones are rarely merged.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_mesh_proto::plan::Digest;
use serde::{Deserialize, Serialize};

use super::{MachineProgress, Progress, ProgressUpdate};
use crate::broker::entries::{pack, unpack};
use crate::control::state::PartName;
use crate::control::state::store::CHUNK;
use crate::logged::OrLog as _;

/// With more machines than this in the record, they move to a layer.
const MAX_RECENT: usize = 32;

/// By machine; `None` for one that has left the rollout.
type Changes = BTreeMap<String, Option<MachineProgress>>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProgressRecord {
    /// Counts the changes of the record, through all rollouts of the module.
    pub changes: u64,
    /// The oldest first. A record of the earlier storage format 3 has none: all its machines are in `recent`,
    /// until the next change.
    #[serde(default)]
    pub layers: Vec<PartName>,
    /// The machines that have changed since the last layer, and the fields of the rollout as a whole.
    #[serde(flatten)]
    pub recent: ProgressUpdate,
}

#[derive(Debug)]
pub(super) struct Layer {
    pub name: PartName,
    pub bytes: Vec<u8>,
    machines: Changes,
}

impl Layer {
    fn new(machines: Changes) -> Self {
        // The random number makes each digest unique, so a worker never deletes another's equal layer.
        let bytes = pack(&(rand::random::<u64>(), &machines));
        let name = PartName { sha256: Digest::of(&bytes).hex(), chunks: bytes.len().div_ceil(CHUNK) };
        Self { name, bytes, machines }
    }

    /// Returns `None` unless these are the bytes that the name stands for.
    pub(super) fn read(name: &PartName, bytes: Vec<u8>) -> Option<Arc<Self>> {
        if Digest::of(&bytes).hex() != name.sha256 {
            return None;
        }

        let (_, machines): (u64, Changes) =
            unpack(&bytes, &name.sha256).or_log("read a part of a rollout's progress")?;
        Some(Arc::new(Self { name: name.clone(), bytes, machines }))
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct StoredProgress {
    pub(super) record: ProgressRecord,
    pub(super) layers: Vec<Arc<Layer>>,
    /// The revision of the record in its bucket.
    pub(super) revision: u64,
}

impl StoredProgress {
    pub(super) fn progress(&self) -> Progress {
        let mut progress: Progress = Progress::default();
        for layer in &self.layers {
            progress.apply(&self.record.recent.with(layer.machines.clone()));
        }
        progress.apply(&self.record.recent);
        progress
    }

    /// The next version. It has at most one new layer.
    pub(super) fn after(&self, update: &ProgressUpdate) -> Self {
        let mut layers = self.layers.clone();
        let mut recent = self.record.recent.machines.clone();
        recent.extend(update.machines.clone());

        // A new layer absorbs those that are at most twice its size.
        if recent.len() > MAX_RECENT {
            while let Some(last) = layers.pop_if(|last| last.machines.len() <= 2 * recent.len()) {
                let newer = std::mem::replace(&mut recent, last.machines.clone());
                recent.extend(newer);
            }
        }

        // That a machine has left only needs to be recorded while an older layer may have it.
        if layers.is_empty() {
            recent.retain(|_, machine| machine.is_some());
        }

        if recent.len() > MAX_RECENT {
            layers.push(Arc::new(Layer::new(std::mem::take(&mut recent))));
        }

        let record = ProgressRecord {
            changes: self.record.changes + 1,
            layers: layers.iter().map(|layer| layer.name.clone()).collect(),
            recent: update.with(recent),
        };
        Self { record, layers, revision: self.revision }
    }

    /// Stores a whole progress without using any existing layer. The count of changes continues from
    /// `changes`.
    pub(super) fn anew(progress: &Progress, changes: u64) -> Self {
        let machines = progress.machines.iter().map(|(node, one)| (node.clone(), Some(one.clone())));
        let empty =
            Self { record: ProgressRecord { changes, ..ProgressRecord::default() }, ..Self::default() };
        empty.after(&progress.with(machines.collect()))
    }

    pub(super) fn layers_except<'a>(&'a self, known: &'a [PartName]) -> impl Iterator<Item = &'a Arc<Layer>> {
        self.layers.iter().filter(|layer| !known.contains(&layer.name))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::control::state::MachineState;

    fn update(machines: impl IntoIterator<Item = (String, Option<MachineProgress>)>) -> ProgressUpdate {
        ProgressUpdate { machines: machines.into_iter().collect(), ..ProgressUpdate::default() }
    }

    /// The bytes that are written for each machine if ten change at a time.
    fn bytes_per_machine(count: usize) -> usize {
        let names: Vec<_> = (0..count).map(|number| format!("web{number}.example.net")).collect();
        let mut stored = StoredProgress::default();
        let mut bytes = 0;
        let mut write = |names: &[String], state| {
            let machine = MachineProgress { state, ..MachineProgress::default() };
            let next = stored.after(&update(names.iter().map(|name| (name.clone(), Some(machine.clone())))));
            bytes += pack(&next.record).len();
            bytes += next.layers_except(&stored.record.layers).map(|layer| layer.bytes.len()).sum::<usize>();
            stored = next;
        };

        write(&names, MachineState::Waiting);
        for some in names.chunks(10) {
            write(some, MachineState::Changing);
            write(some, MachineState::Healthy);
        }
        bytes / count
    }

    #[test]
    fn steps_stay_small() {
        let few = bytes_per_machine(300);
        let many = bytes_per_machine(3_000);
        println!("{few} and {many} bytes for each machine");
        assert!(many < 2 * few);
    }

    #[test]
    fn layers_read_like_a_map() {
        let mut random = StdRng::seed_from_u64(1);
        let mut model = BTreeMap::new();
        let mut stored = StoredProgress::default();

        for step in 0..150 {
            let mut changes = Changes::new();
            for _ in 0..random.random_range(0..40) {
                let node = format!("web{}", random.random_range(0..500));
                let machine =
                    MachineProgress { reason: Some(step.to_string()), ..MachineProgress::default() };
                let machine = random.random_bool(0.7).then_some(machine);
                model.remove(&node);
                model.extend(machine.clone().map(|machine| (node.clone(), machine)));
                changes.insert(node, machine);
            }

            stored = stored.after(&update(changes));
            stored.record = unpack(&pack(&stored.record), "").unwrap();
            for layer in &mut stored.layers {
                *layer = Layer::read(&layer.name, layer.bytes.clone()).unwrap();
            }
            assert_eq!(stored.progress().machines, model);
            assert!(stored.layers.len() <= 4);
        }
    }
}
