//! Keeps the replies to a status poll of the machines short.
//!
//! The request has a digest of what is declared for each of the machine's modules. The machine only
//! *confirms* those that it has applied, and describes the others. A confirmation only holds for that
//! declaration, so it is turned into a description when the declaration changes.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::rollout::{
    HealthRequest, ModuleAnswer, ModuleHealth, ProgramHealth, ShortDigest,
};
use quartermaster_mesh_proto::status_poll::{StatusPollReply, inputs_id};

use crate::control::state::{Inputs, ModuleRevisions, PLAN, RevisionRole, Snapshot};

/// What was declared when a status poll began, by module.
pub(super) struct PolledDeclaration<'a>(pub BTreeMap<&'a str, (&'a ModuleRevisions, RevisionRole)>);

impl<'a> PolledDeclaration<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Self {
        let mut modules = BTreeMap::new();
        for (name, part) in &snapshot.modules {
            let revisions: &ModuleRevisions = part;
            modules.insert(name.as_str(), (revisions, snapshot.rollouts(name).declared_role()));
        }
        Self(modules)
    }

    /// The digests of a machine's assignment and config values.
    fn inputs(
        &self,
        module: &str,
        node: &str,
    ) -> Option<(ShortDigest, impl Iterator<Item = (&'a String, &'a ShortDigest)>)> {
        let (revisions, role) = *self.0.get(module)?;
        let plan = ShortDigest::of(revisions.entry(role, node, PLAN)?);
        let inputs = revisions.revision(role).machines.get(node)?;
        Some((plan, inputs.iter().filter(|(name, _)| *name != PLAN)))
    }

    pub(super) fn request(&self, node: &str) -> HealthRequest {
        let id =
            |module: &&str| self.inputs(module, node).map(|(plan, values)| inputs_id(module, plan, values));
        HealthRequest {
            status_poll: true,
            declared: self.0.keys().filter_map(id).collect(),
            ..HealthRequest::default()
        }
    }

    fn declared(&self, module: &str, node: &str) -> Option<&'a Inputs> {
        let (revisions, role) = *self.0.get(module)?;
        revisions.revision(role).machines.get(node).map(AsRef::as_ref)
    }

    /// Adapts a reply to a `later` declaration, by describing the confirmed modules that differ.
    pub(crate) fn carry_over(&self, later: &PolledDeclaration<'_>, node: &str, reply: &mut StatusPollReply) {
        let is_outdated = |module: &String, _: &mut _| {
            let both = self.declared(module, node).zip(later.declared(module, node));
            !both.is_some_and(|(old, new)| std::ptr::eq(old, new) || old == new)
        };

        for (module, secrets) in reply.confirmed.extract_if(.., is_outdated) {
            let health = ModuleHealth::Applied(ProgramHealth::default());
            // If the machine confirms a module that it wasn't asked about, the digest stays 0 and matches no
            // plan.
            let mut answer = ModuleAnswer { plan: ShortDigest(0), values: BTreeMap::new(), secrets, health };

            if let Some((plan, values)) = self.inputs(&module, node) {
                answer.plan = plan;
                answer.values = values.map(|(name, id)| (name.clone(), *id)).collect();
            }
            reply.modules.entry(module).or_insert(answer);
        }
    }
}
