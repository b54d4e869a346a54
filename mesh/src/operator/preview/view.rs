//! What each machine is meant to have, before or after a change.
//!
//! A module has two revisions during a rollout. The preview only looks at the declared one, which machines
//! will have when the rollout has ended.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::rollout::ShortDigest;

use crate::control::state::{Inputs, ModuleRevisions, PLAN, Revision, Snapshot};
use crate::operator::ModuleChange;

/// The declared revision of each module.
#[derive(Clone, Default)]
pub(super) struct MeshView<'a>(BTreeMap<&'a str, (&'a ModuleRevisions, &'a Revision)>);

/// A module on a machine.
#[derive(Clone, Copy)]
pub(super) struct MachineModule<'a> {
    pub node: &'a str,
    pub module: &'a str,
    /// The ID of the description of the module's files. A machine with values but no plan lacks the module.
    pub plan: ShortDigest,
    /// The IDs of the machine's plan and values, by name.
    pub inputs: &'a Inputs,
    /// Has the text for each ID.
    pub texts: &'a ModuleRevisions,
}

impl<'a> MeshView<'a> {
    pub(super) fn of(snapshot: &'a Snapshot) -> Self {
        let mut view = Self::default();
        for (name, part) in &snapshot.modules {
            let revisions: &ModuleRevisions = part;
            view.0.insert(name, (revisions, revisions.revision(snapshot.rollouts(name).declared_role())));
        }
        view
    }

    /// Returns the view after these changes.
    pub(super) fn with(mut self, modules: &'a BTreeMap<String, ModuleChange>) -> Self {
        for (name, ModuleChange { revisions, rollouts, .. }) in modules {
            self.0.insert(name, (revisions, revisions.revision(rollouts.declared_role())));
        }
        self
    }

    pub(super) fn revision(&self, module: &str) -> Option<&'a Revision> {
        self.0.get(module).map(|(_, revision)| *revision)
    }

    pub(super) fn get(&self, node: &'a str, module: &'a str) -> Option<MachineModule<'a>> {
        let (texts, revision) = self.0.get(module)?;
        let inputs = revision.machines.get(node)?;
        Some(MachineModule { node, module, plan: *inputs.get(PLAN)?, inputs, texts })
    }

    /// The modules of a machine, by name.
    pub(super) fn on(&self, node: &'a str) -> impl Iterator<Item = MachineModule<'a>> {
        self.0.keys().filter_map(move |module| self.get(node, module))
    }

    /// The plans that machines have, with their texts. Some may be repeated.
    pub(super) fn plans(&self) -> impl Iterator<Item = (ShortDigest, &'a str)> {
        self.0
            .values()
            .flat_map(|(texts, revision)| revision.assigned_plans().map(|id| (*id, texts.text(*id))))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = MachineModule<'a>> {
        self.0.iter().flat_map(|(module, (texts, revision))| {
            revision.machines.iter().filter_map(|(node, inputs)| {
                Some(MachineModule { node, module, plan: *inputs.get(PLAN)?, inputs, texts })
            })
        })
    }
}
