//! What each machine needs to know of a change in order to preview it itself, for `diff --live`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::live_preview::{Blob, ModuleInputs, PreviewInputs, ProposedModule};
use quartermaster_mesh_proto::plan::{Digest, Templates as TemplatesPlan};

use super::view::MachineModule;
use super::{Archives, Preview, is_named};
use crate::control::state::{PLAN, with_node};
use crate::operator::{Change, bundle};

/// Compressed templates by the digest in their plans, or why they are not available.
pub(crate) type PackedArchives = BTreeMap<Digest, Result<Blob, String>>;

/// The part of a change that concerns one machine.
#[derive(Default)]
pub(crate) struct MachineProposal {
    pub modules: BTreeMap<String, ProposedModule>,
    pub inputs: PreviewInputs,
}

impl<'a> Preview<'a> {
    /// The machines on which `apply` would write, check or remove files.
    pub(crate) fn affected_machines(&self) -> BTreeSet<String> {
        let with_removal_choice = self.modules.values().flat_map(|change| &change.removal_choice_machines);
        self.machines.iter().map(|node| (*node).to_owned()).chain(with_removal_choice.cloned()).collect()
    }

    /// The modules that the machine has after the change, and whose files or items it can affect.
    fn affected_modules(&self, node: &'a str) -> impl Iterator<Item = MachineModule<'a>> {
        let (after, _) = &self.after;
        let is_affected = self.machines.contains(node);
        after.on(node).filter(move |one| is_affected && self.plans.loaded(*one).is_some())
    }

    /// The templates of a module, unless the machine is meant to have them already.
    fn new_templates(&self, machine_module: MachineModule<'a>) -> Option<&TemplatesPlan> {
        let (before, _) = &self.before;
        let old = before.get(machine_module.node, machine_module.module).and_then(|old| self.plans.get(old));
        // During a rollout, the machine may still have another revision than the declared one.
        let is_settled = !self.rolling_out.contains(machine_module.module);

        let new = &self.plans.get(machine_module)?.templates;
        Some(new).filter(|new| !is_settled || old.is_none_or(|old| old.templates != **new))
    }

    /// Compresses each archive that one of these machines needs.
    pub(crate) async fn pack_archives(
        &self,
        nodes: &'a BTreeSet<String>,
        archives: Archives<'_>,
    ) -> PackedArchives {
        let mut packed = PackedArchives::new();
        let modules = nodes.iter().flat_map(|node| self.affected_modules(node));
        for plan in modules.filter_map(|machine_module| self.new_templates(machine_module)) {
            if packed.contains_key(&plan.digest) {
                continue;
            }

            let archive = archives.get(plan).await.and_then(|templates| {
                let plain = bundle(&templates).map_err(|error| causes(&error))?;
                let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
                encoder.write_all(&plain).and_then(|()| encoder.finish()).map_err(|error| error.to_string())
            });
            packed.insert(plan.digest, archive.map(Blob));
        }
        packed
    }

    /// Everything but the secrets. The error is the reason why the machine can't be asked.
    pub(crate) fn proposal(
        &self,
        node: &'a str,
        change: &Change,
        archives: &PackedArchives,
    ) -> Result<MachineProposal, String> {
        let (after, _) = &self.after;
        let removal = |module: &str| change.removal_cause(self.modules.get(module)?, node);
        let assignment = |one: MachineModule<'_>| with_node(one.texts.text(one.plan), node);
        let mut proposal = MachineProposal::default();

        for module in self.modules.keys().filter(|module| is_named(self.modules, node, module)) {
            let assignment = after.get(node, module).map(assignment);
            proposal.modules.insert(module.clone(), ProposedModule { assignment, removal: removal(module) });
        }

        for machine_module @ MachineModule { module, inputs, texts, .. } in self.affected_modules(node) {
            let proposed =
                ProposedModule { assignment: Some(assignment(machine_module)), removal: removal(module) };
            proposal.modules.insert(module.to_owned(), proposed);

            let values = inputs.iter().filter(|(name, _)| *name != PLAN);
            let inputs = ModuleInputs {
                values: values.map(|(name, id)| (name.clone(), texts.text(*id).to_owned())).collect(),
                has_other_consumers: self.has_other_consumers(machine_module),
            };
            proposal.inputs.modules.insert(module.to_owned(), inputs);

            if let Some(plan) = self.new_templates(machine_module)
                && let Some(archive) = archives.get(&plan.digest)
            {
                let archive = archive.clone().map_err(|why| format!("the templates of {module}: {why}"))?;
                proposal.inputs.archives.insert(plan.digest.to_string(), archive);
            }
        }
        Ok(proposal)
    }

    fn has_other_consumers(&self, machine_module: MachineModule<'_>) -> bool {
        let ((_, before), (_, after)) = (&self.before, &self.after);
        let mut provisions =
            self.plans.get(machine_module).into_iter().flat_map(|plan| &plan.contents.provides);
        provisions.any(|name| {
            let offer = (machine_module.module.to_owned(), name.clone());
            before.of(machine_module.node, &offer) != after.of(machine_module.node, &offer)
        })
    }
}
