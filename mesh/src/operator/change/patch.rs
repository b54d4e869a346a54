//! Gives a revision of a module new values or groups, and notes what that changes for each machine.
//!
//! Machines with the same groups and inputs get the same result, unless the declaration or the operator names
//! them. It is worked out once for all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Planner, SettingsByMachine, set_inputs};
use crate::control::state::{Inputs, ModuleRevisions, PLAN, Revision, Values};
use crate::operator::scopes::ScopedPlans;

/// A revision with new values or groups.
#[derive(Default)]
pub(super) struct Patched {
    pub revision: Revision,
    pub changed: SettingsByMachine,
    pub named: SettingsByMachine,
    /// An input has changed because of new values or groups, and not just because the operator has named it.
    pub is_declared: bool,
    /// More has changed than the groups in machines' plans.
    pub has_new_inputs: bool,
}

/// The fields of [`Patched`] for one machine.
#[derive(Default)]
struct PatchedMachine {
    inputs: Arc<Inputs>,
    changed: BTreeSet<String>,
    named: BTreeSet<String>,
    is_declared: bool,
    has_new_inputs: bool,
}

impl Patched {
    fn add(&mut self, node: &str, machine: &PatchedMachine) {
        set_inputs(&mut self.revision, node, Arc::clone(&machine.inputs));
        self.is_declared |= machine.is_declared;
        self.has_new_inputs |= machine.has_new_inputs;

        for (settings, names) in [(&mut self.changed, &machine.changed), (&mut self.named, &machine.named)] {
            if !names.is_empty() {
                settings.insert(node.to_owned(), names.clone());
            }
        }
    }
}

struct Edit<'a> {
    from: &'a Revision,
    values: &'a Values,
    /// The settings that the operator has named, each with its target.
    named: Vec<(&'a str, &'a String)>,
    names_all_settings: bool,
}

/// All that the result for a machine depends on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MachineCacheKey<'a> {
    Named(&'a str),
    Member { groups: [Option<&'a [String]>; 2], inputs: Option<*const Inputs> },
}

impl Planner<'_> {
    /// Gives a revision new values. A machine's inputs only change if something that is declared for it
    /// changes, so a rolled-back change of groups has no effect until then. Named settings can be given out
    /// even if they are unchanged.
    pub(super) fn patch(
        &self,
        module: &str,
        next: &mut ModuleRevisions,
        from: &Revision,
        values: Values,
        gives_named_settings: bool,
    ) -> Patched {
        let names_all_settings = gives_named_settings && self.change.modules_given_in_full.contains(module);
        let named =
            self.change.named.iter().filter(|(setting, _)| {
                gives_named_settings && !names_all_settings && setting.module == module
            });
        let named = named.map(|(setting, target)| (setting.name(), target)).collect();
        let edit = Edit { from, values: &values, named, names_all_settings };

        let named_targets = || edit.named.iter().map(|(_, target)| *target);
        let declared_targets = from.values.values().chain(values.values()).flat_map(BTreeMap::keys);
        let targets: BTreeSet<&String> = declared_targets.chain(named_targets()).collect();

        let named_machines = named_targets().filter(|target| !target.starts_with('@'));
        let nodes = self
            .before
            .machines()
            .chain(self.after.machines())
            .chain(from.machines.keys())
            .chain(named_machines);

        let mut result = Patched::default();
        let mut plans = ScopedPlans::new(next, &self.before, &self.after);
        let mut cache = BTreeMap::new();
        for node in nodes.collect::<BTreeSet<_>>() {
            let cache_key = if targets.contains(node) {
                MachineCacheKey::Named(node)
            } else {
                // A machine's first target is the machine itself.
                let groups = [&self.before, &self.after].map(|targets| targets.get(node).get(1..));
                MachineCacheKey::Member { groups, inputs: from.machines.get(node).map(Arc::as_ptr) }
            };
            let machine =
                cache.entry(cache_key).or_insert_with(|| self.patch_machine(&edit, &mut plans, node));
            result.add(node, machine);
        }

        result.revision.values = values;
        result.revision.batch = from.batch;
        result
    }

    fn patch_machine(&self, edit: &Edit<'_>, plans: &mut ScopedPlans<'_>, node: &str) -> PatchedMachine {
        let mut old = self.before.resolve(&edit.from.values, node);
        let mut new = self.after.resolve(edit.values, node);
        // A machine's plan may list its groups, so other groups can make it another plan.
        plans.add_scopes(node, edit.from.plan_of(node), &mut old, &mut new);

        let current = edit.from.machines.get(node).cloned().unwrap_or_default();
        let reaching =
            edit.named.iter().filter(|(name, target)| self.after.reaches(edit.values, name, target, node));
        let named_settings: BTreeSet<&str> = reaching.map(|(name, _)| *name).collect();
        let known = old.keys().chain(new.keys()).chain(current.keys()).map(String::as_str);
        let settings: BTreeSet<&str> = known.chain(named_settings.iter().copied()).collect();

        let is_given = |name: &str| {
            edit.names_all_settings || named_settings.contains(name) || old.get(name) != new.get(name)
        };
        // After the rollback of a move, the machine has the values of its former groups, and its plan selects
        // their secrets. So whatever changes it brings all its inputs from the present groups.
        let has_module = current.contains_key(PLAN) || is_given(PLAN);
        let gets_all_inputs =
            has_module && settings.iter().any(|name| is_given(name) && current.get(*name) != new.get(*name));

        let mut result = PatchedMachine { inputs: Arc::clone(&current), ..PatchedMachine::default() };
        for name in settings {
            let is_declared = old.get(name) != new.get(name);
            let differs = current.get(name) != new.get(name);
            if !(is_given(name) || (gets_all_inputs && differs)) {
                continue;
            }

            if differs {
                result.has_new_inputs |= name != PLAN || !plans.is_same_plan(node, &current, &new);
                result.is_declared |= is_declared;
                result.changed.insert(name.to_owned());

                let inputs = Arc::make_mut(&mut result.inputs);
                match new.get(name) {
                    Some(id) => inputs.insert(name.to_owned(), *id),
                    None => inputs.remove(name),
                };
            }
            result.named.insert(name.to_owned());
        }
        result
    }
}
