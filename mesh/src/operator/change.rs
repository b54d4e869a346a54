//! Works out what a change of the declaration means for each module and machine. It needs no broker.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{
    ALL, DeclaredState, Groups, Inputs, ModuleRevisions, ModuleRolloutState, ModuleRollouts, ModuleSetting,
    PLAN, Revision, Side, Snapshot, Values,
};
use crate::wire::rollout::StagedSecret;

/// Settings by machine.
pub(crate) type Touched = BTreeMap<String, BTreeSet<String>>;

/// What an operator wants.
#[derive(Debug, Clone, Default)]
pub(crate) struct Change {
    pub after: DeclaredState,
    /// The settings and targets that the operator has named. Their machines get them even if the declaration had them before.
    pub named: BTreeSet<(ModuleSetting, String)>,
    /// All machines get all that is declared for these modules.
    pub whole: BTreeSet<String>,
    /// Without a rollout.
    pub at_once: bool,
    /// For people.
    pub what: String,
    /// Secrets that the vault has staged for this change.
    pub secrets: Vec<StagedSecret>,
}

/// The result for a module.
#[derive(Debug)]
pub(crate) struct ModuleChange {
    /// Not signed yet.
    pub revisions: ModuleRevisions,
    pub rollouts: ModuleRollouts,
    /// The inputs that change.
    pub changed: Touched,
    /// Those, and the inputs that were named.
    pub named: Touched,
    /// The machines that wait for their turn.
    pub staged: BTreeSet<String>,
    /// A rollout begins.
    pub is_started: bool,
    /// There is something to store.
    pub is_new: bool,
    /// This change, or one with the same result, was rolled back before.
    pub was_rolled_back: bool,
}

/// The targets that apply to each machine, the most specific first.
pub(super) struct Targets(BTreeMap<String, Vec<String>>);

impl Targets {
    pub fn of(declared: &DeclaredState) -> Self {
        let own = |node: String| (node.clone(), vec![node]);
        let mut targets: BTreeMap<_, _> = declared.machines(ALL).into_iter().map(own).collect();
        for (name, group) in declared.ordered_groups().into_iter().filter(|(name, _)| *name != ALL) {
            for node in &group.machines {
                targets.entry(node.clone()).or_default().push(name.clone());
            }
        }
        for targets in targets.values_mut() {
            targets.push(ALL.to_owned());
        }
        Self(targets)
    }

    pub fn machines(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    fn get(&self, node: &str) -> &[String] {
        self.0.get(node).map_or(&[], Vec::as_slice)
    }

    pub fn resolve(&self, values: &Values, node: &str) -> Inputs {
        let value = |(name, values): (&String, &BTreeMap<_, _>)| {
            Some((name.clone(), *self.get(node).iter().find_map(|target| values.get(target))?))
        };
        values.iter().filter_map(value).collect()
    }
}

/// What is declared for a module, with its texts added to the revisions.
pub(super) fn values_of(declared: &DeclaredState, module: &str, revisions: &mut ModuleRevisions) -> Values {
    let mut values = Values::new();
    for (setting, texts) in declared.values.iter().filter(|(setting, _)| setting.module == module) {
        let texts = texts.iter().map(|(target, text)| (target.clone(), revisions.intern(text)));
        values.insert(setting.name().to_owned(), texts.collect());
    }
    values
}

pub(super) fn set_inputs(revision: &mut Revision, node: &str, inputs: Inputs) {
    if inputs.is_empty() {
        revision.machines.remove(node);
    } else {
        revision.machines.insert(node.to_owned(), inputs);
    }
}

/// A revision with new values or groups.
#[derive(Default)]
struct Patched {
    revision: Revision,
    changed: Touched,
    named: Touched,
    /// The new values or groups have changed an input, rather than only the naming.
    is_declared: bool,
}

struct Planner<'a> {
    change: &'a Change,
    before: Targets,
    after: Targets,
    removed_groups: Groups,
}

impl Change {
    /// Returns the modules that the change concerns.
    pub fn plan(&self, snapshot: &Snapshot) -> BTreeMap<String, ModuleChange> {
        let declared = snapshot.declared();
        let mut removed_groups = declared.groups.clone();
        removed_groups.retain(|name, _| !self.after.groups.contains_key(name));
        let planner = Planner {
            change: self,
            before: Targets::of(&declared),
            after: Targets::of(&self.after),
            removed_groups,
        };
        let has_moved = planner.before.0 != planner.after.0;
        let settings = declared.values.keys().chain(self.after.values.keys());
        let edited = settings
            .filter(|setting| has_moved || declared.values.get(setting) != self.after.values.get(setting));
        let named = self.named.iter().map(|(setting, _)| setting);
        let modules: BTreeSet<_> =
            edited.chain(named).map(|setting| &setting.module).chain(&self.whole).collect();
        modules.into_iter().map(|module| (module.clone(), planner.module(snapshot, module))).collect()
    }
}

impl Planner<'_> {
    /// Gives a revision new values. A machine's input only changes if its source does, or if it `is_named`. So a change of a group
    /// that was rolled back stays so.
    fn patch(&self, module: &str, from: &Revision, values: Values, is_named: bool) -> Patched {
        let mut result =
            Patched { revision: Revision { values, machines: from.machines.clone() }, ..Patched::default() };
        let is_whole = is_named && self.change.whole.contains(module);
        let named =
            self.change.named.iter().filter(|(setting, _)| is_named && !is_whole && setting.module == module);
        let named: Vec<_> = named.map(|(setting, target)| (setting.name(), target)).collect();
        let single = named.iter().map(|(_, target)| *target).filter(|target| !target.starts_with('@'));
        let nodes =
            self.before.machines().chain(self.after.machines()).chain(from.machines.keys()).chain(single);
        for node in nodes.collect::<BTreeSet<_>>() {
            let (old, new) =
                (self.before.resolve(&from.values, node), self.after.resolve(&result.revision.values, node));
            let mut inputs = from.machines.get(node).cloned().unwrap_or_default();
            // A target is named for a machine unless a more specific one has a value.
            let is_for_it = |(name, target): &&(&str, &String)| {
                let has = |its: &&String| {
                    its == target
                        || result.revision.values.get(*name).is_some_and(|values| values.contains_key(*its))
                };
                *target == node || self.after.get(node).iter().find(has) == Some(*target)
            };
            let wanted: BTreeSet<&str> = named.iter().filter(is_for_it).map(|(name, _)| *name).collect();
            let settings: BTreeSet<String> = old
                .keys()
                .chain(new.keys())
                .chain(inputs.keys())
                .cloned()
                .chain(wanted.iter().map(|name| (*name).to_owned()))
                .collect();
            for name in settings {
                let is_declared = old.get(&name) != new.get(&name);
                if !is_declared && !is_whole && !wanted.contains(name.as_str()) {
                    continue;
                }
                if inputs.get(&name) != new.get(&name) {
                    inputs.remove(&name);
                    inputs.extend(new.get(&name).map(|id| (name.clone(), *id)));
                    result.changed.entry(node.clone()).or_default().insert(name.clone());
                    result.is_declared |= is_declared;
                }
                result.named.entry(node.clone()).or_default().insert(name);
            }
            set_inputs(&mut result.revision, node, inputs);
        }
        result
    }

    /// Applies the edits that lead from `old` to `new` to the values of the other revision of a rollout.
    fn same_edits(&self, module: &str, mut values: Values, old: &Values, new: &Values) -> Values {
        let places = |values: &Values| -> Vec<(String, String)> {
            values
                .iter()
                .flat_map(|(name, values)| values.keys().map(move |target| (name.clone(), target.clone())))
                .collect()
        };
        for (name, target) in [places(&values), places(old), places(new)].concat() {
            let get = |values: &Values| values.get(&name)?.get(&target).copied();
            let is_named = self.change.whole.contains(module)
                || self.change.named.contains(&(ModuleSetting::new(module, &name), target.clone()));
            if get(old) != get(new) || self.change.at_once && is_named {
                let its = values.entry(name.clone()).or_default();
                its.remove(&target);
                its.extend(get(new).map(|id| (target, id)));
            }
        }
        values.retain(|_, values| !values.is_empty());
        values
    }

    fn module(&self, snapshot: &Snapshot, module: &str) -> ModuleChange {
        let (change, mut rollouts) = (self.change, snapshot.rollouts(module));
        let mut next: ModuleRevisions =
            snapshot.modules.get(module).map(|part| ModuleRevisions::clone(part)).unwrap_or_default();
        let (is_active, is_undone) = (rollouts.active().is_some(), rollouts.side() == Side::Undo);
        if !is_active {
            next.settle(is_undone);
            (next.earlier, next.at_once) = Default::default();
        }
        let current = next.revision(rollouts.side()).clone();
        let values = values_of(&change.after, module, &mut next);
        let own = self.patch(module, &current, values, true);
        // The revision of an active rollout that isn't the declared one.
        let other = next.base.as_ref().map(|base| if is_undone { &next.target } else { base }).cloned();
        let patched_other = other.as_ref().map(|other| {
            let values = self.same_edits(module, other.values.clone(), &current.values, &own.revision.values);
            self.patch(module, other, values, change.at_once)
        });
        let policy_of = |from: &Revision, patched: &Patched| {
            let mut both = next.clone();
            (both.base, both.target) = (Some(from.clone()), patched.revision.clone());
            both.policy_for(patched.changed.keys())
        };
        let policy =
            policy_of(&current, &own).or_else(|| policy_of(other.as_ref()?, patched_other.as_ref()?));
        let is_new = own.revision != current
            || patched_other.as_ref().map(|patched| &patched.revision) != other.as_ref();
        let is_replaced = own.revision.values != current.values;
        let is_repeated =
            if is_replaced { rollouts.rejected.contains(&own.revision.id()) } else { !own.is_declared };
        let Patched { revision, changed, mut named, .. } = own;
        let policy = policy.filter(|_| !change.at_once);
        let is_started = policy.is_some();
        if let Some(policy) = policy {
            self.begin(&mut next, &current, revision);
            let rollout = rollouts.start(change.what.clone(), policy);
            for secret in change.secrets.iter().filter(|secret| secret.parts().0 == module) {
                rollout.secrets.retain(|known| known.name != secret.name);
                rollout.secrets.push(secret.clone());
            }
        } else {
            let other = patched_other.map(|Patched { revision, changed, .. }| {
                for (node, names) in changed {
                    named.entry(node).or_default().extend(names);
                }
                revision
            });
            (next.target, next.base) = match other {
                Some(other) if is_undone => (other, Some(revision)),
                other => (revision, other),
            };
            for (node, names) in named.iter().filter(|_| is_active && is_new) {
                next.at_once.entry(node.clone()).or_default().extend(names.iter().cloned());
            }
            self.note_at_once(&mut rollouts, &next, is_new, is_replaced);
        }
        let staged = rollouts
            .active()
            .filter(|_| !change.at_once && is_new)
            .map(|active| next.staged(&active.secrets));
        let staged = staged.unwrap_or_default();
        let was_rolled_back = (is_started || change.at_once && is_replaced) && is_repeated;
        ModuleChange {
            revisions: next,
            rollouts,
            changed,
            named,
            staged,
            is_started,
            is_new,
            was_rolled_back,
        }
    }

    /// Makes a revision the target of a rollout. A machine that gets the module now has the old values first.
    fn begin(&self, next: &mut ModuleRevisions, current: &Revision, target: Revision) {
        let mut base = next.base.take().unwrap_or_else(|| current.clone());
        for node in base.machines.keys().chain(target.machines.keys()).cloned().collect::<BTreeSet<_>>() {
            if base.plan_of(&node).and(target.plan_of(&node)).is_none() {
                let mut inputs = self.after.resolve(&base.values, &node);
                // It got the module from a target that is now replaced.
                if !inputs.contains_key(PLAN) && current.plan_of(&node).and(target.plan_of(&node)).is_some() {
                    inputs = current.machines.get(&node).cloned().unwrap_or_default();
                }
                set_inputs(&mut base, &node, inputs);
            }
        }
        let replaced = std::mem::replace(&mut next.target, target);
        for (node, inputs) in replaced.machines {
            let is_new = |name: &String| {
                name != PLAN && base.machines.get(&node).is_none_or(|old| !old.contains_key(name))
            };
            next.earlier.extend(inputs.into_keys().filter(is_new));
        }
        let used: BTreeSet<_> = base.values.values().flat_map(BTreeMap::keys).collect();
        next.former_groups.extend(self.removed_groups.clone());
        next.former_groups
            .retain(|name, _| used.contains(name) && !self.change.after.groups.contains_key(name));
        (next.base, next.at_once) = (Some(base), Touched::new());
    }

    /// Records a change without a rollout. If it leaves nothing for the running one to do, that ends.
    fn note_at_once(
        &self,
        rollouts: &mut ModuleRollouts,
        next: &ModuleRevisions,
        is_new: bool,
        is_replaced: bool,
    ) {
        let Some(last) = &mut rollouts.last else { return };
        last.is_superseded |= is_new && !last.state.is_active();
        if self.change.at_once
            && last.state.phase() == ModuleRolloutState::Running
            && next.staged(&last.secrets).is_empty()
        {
            let policy = last.policy.clone();
            let last = if is_replaced {
                rollouts.start(format!("{}, at once", self.change.what), policy)
            } else {
                last
            };
            last.state = ModuleRolloutState::Finishing;
        }
    }
}
