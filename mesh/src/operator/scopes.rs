//! Writes each machine's groups into its plan, so that they are signed, staged and rolled back with it.
//!
//! The declared plan is the same for a whole group; a machine gets it with a scope, which lists its groups if
//! the plan needs them. Plans are stored as texts and passed by ID.
//!
//! Groups matter if the plan has secrets, which can be set for a group, or templates that can read them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::revision::AssignmentScope;
use quartermaster_mesh_proto::rollout::ShortDigest;

use super::change::Targets;
use crate::control::state::{Inputs, ModuleRevisions, PLAN, Revision, Values, read_plan};

#[derive(Debug, Clone, Copy)]
struct PlanFacts {
    /// False for a declared plan, and for a machine's plan that an earlier release has stored.
    has_scope: bool,
    needs_groups: bool,
    /// Other groups may mean other files, so they wait for a rollout.
    stages_groups: bool,
}

/// The plans of one module during a change of groups. Machines with the same groups share a text.
pub(super) struct ScopedPlans<'a> {
    revisions: &'a mut ModuleRevisions,
    /// Which machine is in which groups, before and after the change.
    before: &'a Targets,
    after: &'a Targets,
    facts: BTreeMap<ShortDigest, PlanFacts>,
    /// Caches the ID that a plan gets with a scope.
    scoped: BTreeMap<(ShortDigest, AssignmentScope), ShortDigest>,
}

impl<'a> ScopedPlans<'a> {
    pub(super) const fn new(
        revisions: &'a mut ModuleRevisions,
        before: &'a Targets,
        after: &'a Targets,
    ) -> Self {
        Self { revisions, before, after, facts: BTreeMap::new(), scoped: BTreeMap::new() }
    }

    fn facts(&mut self, id: ShortDigest) -> PlanFacts {
        *self.facts.entry(id).or_insert_with(|| {
            let text = self.revisions.text(id);
            let plan = read_plan(text);
            let shows_groups = plan.as_ref().is_some_and(AssignmentScope::shows_groups);

            PlanFacts {
                has_scope: AssignmentScope::read(text.as_bytes()).is_some(),
                needs_groups: plan.as_ref().is_some_and(AssignmentScope::needs_groups),
                stages_groups: shows_groups || self.revisions.has_group_secrets,
            }
        })
    }

    fn with_groups(&mut self, id: ShortDigest, targets: &Targets, node: &str) -> ShortDigest {
        let scope = AssignmentScope { groups: self.facts(id).needs_groups.then(|| targets.groups(node)) };

        *self.scoped.entry((id, scope)).or_insert_with_key(|(_, scope)| {
            let text = scope.written_into(self.revisions.text(id));
            self.revisions.intern(&text)
        })
    }

    /// The plan with the groups that a machine has until its turn in a rollout.
    fn plan_before_turn(&mut self, id: ShortDigest, node: &str) -> ShortDigest {
        let targets = if self.facts(id).stages_groups { self.before } else { self.after };
        self.with_groups(id, targets, node)
    }

    /// Gives the declared plan among a machine's inputs the new groups.
    pub(crate) fn add_scope(&mut self, node: &str, inputs: &mut Inputs) {
        if let Some(plan) = inputs.get_mut(PLAN) {
            *plan = self.with_groups(*plan, self.after, node);
        }
    }

    /// Adds scopes to the inputs that the `old` and the `new` declaration give a machine. A `current` plan
    /// without one stays as it is until it changes, so that an upgrade is no change.
    pub(crate) fn add_scopes(
        &mut self,
        node: &str,
        current: Option<ShortDigest>,
        old: &mut Inputs,
        new: &mut Inputs,
    ) {
        let is_unchanged = old.get(PLAN) == current.as_ref() && new.get(PLAN) == current.as_ref();
        if is_unchanged {
            return;
        }

        // The caller treats a difference between `old` and `new` as a change. So `old` only gets the previous
        // groups if new ones need a rollout.
        if let Some(plan) = old.get_mut(PLAN) {
            *plan = self.plan_before_turn(*plan, node);
        }
        self.add_scope(node, new);
    }

    /// Whether a machine's `current` plan is the `new` one, except for its groups.
    pub(crate) fn is_same_plan(&mut self, node: &str, current: &Inputs, new: &Inputs) -> bool {
        current.get(PLAN).map(|id| self.with_groups(*id, self.after, node)).as_ref() == new.get(PLAN)
    }

    /// Updates the groups in both revisions where that needs no rollout. Returns the machines concerned.
    pub(crate) fn regroup(&mut self) -> BTreeSet<String> {
        let mut target = std::mem::take(&mut self.revisions.target);
        let mut base = self.revisions.base.take();
        let mut moved = BTreeSet::new();

        for Revision { values, machines, .. } in base.iter_mut().chain([&mut target]) {
            for (node, inputs) in machines {
                if let Some(plan) = self.regrouped_plan(values, node, inputs) {
                    Arc::make_mut(inputs).insert(PLAN.to_owned(), plan);
                    moved.insert(node.clone());
                }
            }
        }

        self.revisions.target = target;
        self.revisions.base = base;
        moved
    }

    /// A machine's plan with other groups, if it gets them without a rollout.
    fn regrouped_plan(&mut self, values: &Values, node: &str, inputs: &Inputs) -> Option<ShortDigest> {
        let plan = *inputs.get(PLAN)?;
        let facts = self.facts(plan);
        // A scope is updated at once if that can't change files. A plan of an earlier release only gets one
        // when a group has a secret, because the vault then chooses the value by it.
        let is_due = if facts.has_scope { !facts.stages_groups } else { self.revisions.has_group_secrets };
        if !facts.needs_groups || !is_due {
            return None;
        }

        let regrouped = self.plan_before_turn(plan, node);
        if regrouped == plan {
            return None;
        }

        // While a machine has the values of its former groups, it keeps these groups. Otherwise a secret that
        // is set for a new one later would be combined with those values.
        let mut inputs_with_new_groups = self.after.resolve(values, node);
        inputs_with_new_groups.insert(PLAN.to_owned(), plan);
        (!facts.has_scope || inputs_with_new_groups == *inputs).then_some(regrouped)
    }
}
