//! Finds the modules whose files a change alters through items, so that their safeguards apply to it.
//!
//! A *collector* inserts the items that other modules of its machine contribute. A change of an item follows
//! the collector's rollout policy if its own module declares none, and `--wait` also waits for the collector.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::rollout::RolloutPolicy;

use super::machine::MachinePreview;
use super::{Archives, Preview};
use crate::control::state::Snapshot;
use crate::operator::{Change, ModuleChange};

/// What the items of one module change.
#[derive(Default)]
struct ItemEffects {
    /// Machines by collector.
    collectors: BTreeMap<String, BTreeSet<String>>,
    /// The most careful policy of a collector on a machine that keeps or gets the module.
    policy: Option<RolloutPolicy>,
    /// The machines that lose the module, and have a collector that declares a policy.
    removed_at_once: BTreeSet<String>,
}

impl Change {
    /// Like [`Self::plan`], with the effects of items.
    pub(crate) async fn plan_with_items(
        &mut self,
        snapshot: &Snapshot,
        archives: Archives<'_>,
    ) -> BTreeMap<String, ModuleChange> {
        let mut modules = self.plan(snapshot);
        let contributors: Vec<_> =
            modules.iter().filter(|(name, module)| may_change_items(snapshot, name, module)).collect();
        if contributors.is_empty() {
            return modules;
        }

        let preview = Preview::new(snapshot, &modules, archives).await;
        let mut collectors = Vec::new();
        for (name, module) in contributors {
            let effects = preview.item_effects(name, module);
            let removed_at_once = if self.at_once { BTreeSet::new() } else { effects.removed_at_once };
            collectors.push((name.clone(), effects.collectors, removed_at_once));

            // A change at once would also give out the items that a running rollout has yet to prove.
            let running_policy = snapshot.rollouts(name).active().map(|rollout| rollout.policy.clone());
            let own_policy =
                module.rollouts.last.as_ref().filter(|_| module.starts_rollout).map(|last| &last.policy);
            let is_needed = |policy: &RolloutPolicy| {
                own_policy.is_none_or(|own_policy| own_policy.is_default && !policy.is_default)
            };
            if let Some(policy) = effects.policy.or(running_policy).filter(is_needed) {
                self.collector_policies.insert(name.clone(), policy);
            }
        }

        drop(preview);
        if !self.collector_policies.is_empty() {
            modules = self.plan(snapshot);
        }
        for (name, collectors, removed_at_once) in collectors {
            let Some(module) = modules.get_mut(&name) else { continue };
            module.collectors = collectors;
            module.removed_at_once.extend(removed_at_once);
        }
        modules
    }
}

fn may_change_items(snapshot: &Snapshot, name: &str, module: &ModuleChange) -> bool {
    let earlier = snapshot.modules.get(name).into_iter().flat_map(|revisions| revisions.plans());
    !module.changed.is_empty()
        && module
            .revisions
            .plans()
            .into_iter()
            .chain(earlier)
            .any(|(_, plan)| !plan.contents.items.is_empty())
}

impl Preview<'_> {
    fn item_effects(&self, contributor: &str, module: &ModuleChange) -> ItemEffects {
        let (view, _) = &self.after;
        let precedence = |policy: &RolloutPolicy| policy.precedence(module.changed.len());
        let mut effects = ItemEffects::default();

        for node in module.changed.keys() {
            let before = self.machine_before(node);
            let after = self.machine(node);
            let changed = changed_items(contributor, &before, &after);
            let had_module = before.modules.contains(contributor);

            for machine_module in view.on(node).filter(|machine_module| machine_module.module != contributor)
            {
                let Some(plan) = self.plans.get(machine_module) else { continue };
                if !plan.contents.collections.iter().any(|read| changed.contains(read.collection.as_str())) {
                    continue;
                }

                effects.collectors.entry(machine_module.module.to_owned()).or_default().insert(node.clone());
                let Some(policy) = plan.contents.rollout_policy().cloned() else { continue };
                let had_collector = before.modules.contains(machine_module.module);
                if after.modules.contains(contributor) && (had_module || had_collector) {
                    effects.policy = effects.policy.into_iter().chain([policy]).min_by_key(precedence);
                } else if had_collector && !policy.is_default {
                    effects.removed_at_once.insert(node.clone());
                }
            }
        }
        effects
    }
}

/// The collections in which a module's item differs, or may differ because its text isn't known.
fn changed_items<'a>(
    module: &str,
    before: &MachinePreview<'a>,
    after: &MachinePreview<'a>,
) -> BTreeSet<&'a str> {
    let keys =
        before.items.keys().chain(after.items.keys()).filter(|(contributor, _)| *contributor == module);

    let is_same = |key| {
        let [old, new] = [before, after].map(|machine| machine.items.get(key)?.as_ref()?.content.as_ref());
        old.is_some() && old == new
    };
    keys.filter(|key| !is_same(*key)).map(|(_, collection)| *collection).collect()
}
