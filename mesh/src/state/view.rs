//! A rollout as operators see it.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{MachineState, ModuleRolloutState, Snapshot, StateStore};

use crate::error::MeshError;

/// Number of machines that are named in the text.
const MAX_NAMED: usize = 10;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct RolloutView {
    pub id: String,
    pub module: String,
    pub what: String,
    pub state: ModuleRolloutState,
    pub reason: Option<String>,
    pub max_parallel: usize,
    pub machines: BTreeMap<MachineState, Vec<String>>,
    pub failures: BTreeMap<String, String>,
}

impl RolloutView {
    /// The rollout of a module with this ID, or else its last one. Only the last one has its machines.
    pub async fn load(
        store: &StateStore,
        snapshot: &Snapshot,
        module: &str,
        id: Option<&str>,
    ) -> Result<Option<Self>, MeshError> {
        let (rollouts, module) = (snapshot.rollouts(module), module.to_owned());
        let (mut machines, mut failures) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        let last = rollouts.last.filter(|last| id.is_none_or(|id| id == last.id));
        let Some((last, revisions)) = last.zip(snapshot.modules.get(&module)) else {
            let earlier = rollouts.earlier.into_iter().find(|earlier| id == Some(&earlier.id));
            return Ok(earlier.map(|one| Self {
                id: one.id,
                module,
                what: one.what,
                state: one.state,
                reason: one.reason,
                max_parallel: 0,
                machines,
                failures,
            }));
        };
        let (mut progress, _) = store.progress(&module).await?;
        progress.follow(&last, revisions);
        let max_parallel = last.limit(progress.machines.len(), progress.online);
        for (node, machine) in progress.machines {
            failures.extend(machine.reason.map(|reason| (node.clone(), reason)));
            machines.entry(machine.state).or_default().push(node);
        }
        Ok(Some(Self {
            id: last.id,
            module,
            what: last.what,
            state: last.state,
            reason: last.reason,
            max_parallel,
            machines,
            failures,
        }))
    }

    /// A summary, and then the machines that need attention. The lines are not escaped.
    pub fn lines(&self) -> Vec<String> {
        let Self { id, module, what, state, reason, failures, .. } = self;
        let label = |of: MachineState| {
            if of == MachineState::Waiting && reason.is_some() { "untouched" } else { of.name() }
        };
        let counts: Vec<_> =
            self.machines.iter().map(|(state, nodes)| format!("{} {}", nodes.len(), label(*state))).collect();
        let counts = if counts.is_empty() { String::new() } else { format!("; {}", counts.join(", ")) };
        let mut lines = vec![format!("{module} {id} ({what}): {}{counts}", state.name())];
        lines.extend(failures.iter().take(MAX_NAMED).map(|(node, reason)| format!("  {node}: {reason}")));
        lines.extend(reason.iter().filter(|_| failures.is_empty()).map(|reason| format!("  {reason}")));
        if let Some(offline) =
            self.machines.get(&MachineState::Offline).filter(|_| *state == ModuleRolloutState::Running)
        {
            let names = offline.get(..MAX_NAMED).unwrap_or(offline).join(" ");
            lines.push(format!(
                "  offline: {names}; to stop waiting, run `quartermaster-mesh rollout finish {module}`"
            ));
        }
        lines
    }
}
