//! Refuses changes whose effect depends on a plan that this version can't read.
//!
//! Such a plan can still be taken from a machine, or be replaced without a rollout.

use std::collections::BTreeMap;

use super::change::{Change, ModuleChange, Targets};
use crate::control::state::{PLAN, RevisionRole, Snapshot, has_no_plan, read_plan};
use crate::error::MeshError;

impl Change {
    pub(crate) fn check_readable(
        &self,
        before: &Snapshot,
        modules: &BTreeMap<String, ModuleChange>,
    ) -> Result<(), MeshError> {
        for (name, module) in modules {
            if let Err(refusal) = before.check_readable(name)
                && self.depends_on_plans(before, name, module)
            {
                return Err(refusal);
            }

            // Any plan may collect its items, and have a policy for them.
            let has_items = || module.revisions.plans().values().any(|plan| !plan.contents.items.is_empty());
            if !self.at_once && !module.changed.is_empty() && has_items() {
                let mut other_modules = before.modules.keys().filter(|other| *other != name);
                other_modules.try_for_each(|other| before.check_readable(other))?;
            }
        }
        Ok(())
    }

    fn depends_on_plans(&self, before: &Snapshot, name: &str, module: &ModuleChange) -> bool {
        let old_targets = Targets::of(&before.declared());
        let new_targets = Targets::of(&self.after);
        let has_secrets = self.batches.contains_key(name) || self.group_secrets.contains(name);

        module.revisions.machines().into_iter().any(|node| {
            let has_moved = old_targets.get(node) != new_targets.get(node);
            let is_concerned = has_secrets || has_moved || module.named.contains_key(node);

            let roles = [RevisionRole::Before, RevisionRole::Target].into_iter();
            let mut remaining_plans = roles.filter_map(|role| module.revisions.entry(role, node, PLAN));
            let is_replacement =
                |text: &str| self.at_once && (read_plan(text).is_some() || has_no_plan(text));
            is_concerned && remaining_plans.any(|text| !is_replacement(&text))
        })
    }
}
