//! The machines of a rollout by how far they are, so that a decision needn't look at each of them.
//!
//! The schedule uses this index to count the machines that are changing or have failed, and to pick the next
//! ones.

use std::collections::{BTreeMap, BTreeSet};

use crate::control::state::{Carried, MachineProgress, MachineState};

/// All that the schedule needs to know about a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stage {
    pub state: MachineState,
    /// Set while it still has the target of a rollout that this one has replaced.
    pub carried: Option<Carried>,
    /// It is getting its old revision back.
    pub is_restoring: bool,
    pub needs_rollback: bool,
}

impl Stage {
    const fn of(machine: &MachineProgress) -> Self {
        Self {
            state: machine.state,
            carried: machine.carried,
            is_restoring: machine.is_restoring,
            needs_rollback: machine.needs_rollback(),
        }
    }
}

#[derive(Default)]
pub(super) struct StageIndex(BTreeMap<Stage, BTreeSet<String>>);

impl StageIndex {
    /// Moves a machine to its present stage. `machine` is `None` if it has left the rollout.
    pub(super) fn set(&mut self, node: &str, machine: Option<&MachineProgress>) {
        let stage = machine.map(Stage::of);
        if stage.and_then(|stage| self.0.get(&stage)).is_some_and(|nodes| nodes.contains(node)) {
            return;
        }

        for nodes in self.0.values_mut() {
            nodes.remove(node);
        }
        if let Some(stage) = stage {
            self.0.entry(stage).or_default().insert(node.to_owned());
        }
    }

    pub(crate) fn stages(&self) -> impl Iterator<Item = (Stage, &BTreeSet<String>)> {
        self.0.iter().map(|(stage, nodes)| (*stage, nodes))
    }

    pub(super) fn count(&self, is_selected: impl Fn(Stage) -> bool) -> usize {
        self.stages().filter(|(stage, _)| is_selected(*stage)).map(|(_, nodes)| nodes.len()).sum()
    }

    pub(crate) fn in_state(&self, state: MachineState) -> impl Iterator<Item = &String> {
        self.stages().filter(move |(stage, _)| stage.state == state).flat_map(|(_, nodes)| nodes)
    }
}
