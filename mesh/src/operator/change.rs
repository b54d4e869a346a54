//! Works out what a change of the declaration means for each module and machine. It needs no broker.
//!
//! A machine's inputs are the settings that apply to it, and a [`Revision`] has those of all machines. During
//! a rollout, machines move from the module's `base` revision to its `target` revision, or back in a
//! rollback. A change either begins a rollout, or is made *at once*, in both revisions.
//!
//! The *declared* revision is the target, or the base after a rollback.

mod patch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::revision::SecretBatchId;
use quartermaster_mesh_proto::rollout::{RolloutPolicy, StagedSecret};
use quartermaster_mesh_proto::transition::ChangeCause;

use self::patch::Patched;
use super::Removal;
use super::links::RolloutLink;
use super::scopes::ScopedPlans;
use crate::control::state::{
    ALL, DeclaredState, Groups, Inputs, ModuleRevisions, ModuleRolloutState, ModuleRollouts, ModuleSetting,
    PLAN, Revision, RevisionRole, Snapshot, Values, read_plan,
};

pub(crate) type SettingsByMachine = BTreeMap<String, BTreeSet<String>>;

/// The kind of command that makes a change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ChangeOrigin {
    /// It edits one setting or one group.
    #[default]
    Edit,
    Unassign,
    /// It applies a directory.
    Directory,
}

/// What an operator wants.
#[derive(Debug, Clone, Default)]
pub(crate) struct Change {
    pub origin: ChangeOrigin,
    pub after: DeclaredState,
    /// The settings and targets that the operator has named. Their machines get them even if the declaration
    /// had them before.
    pub named: BTreeSet<(ModuleSetting, String)>,
    /// All machines get all that is declared for these modules.
    pub modules_given_in_full: BTreeSet<String>,
    /// Without a rollout.
    pub at_once: bool,
    pub removal: Removal,
    /// The machines that have joined the mesh. Only these need a rollout to get a module, so this is only
    /// filled if the change assigns one.
    pub joined: BTreeSet<String>,
    /// For each module whose items change, the policy of their collector. It applies if the module declares none.
    pub collector_policies: BTreeMap<String, RolloutPolicy>,
    /// The modules whose rollouts are linked, because they notify the same program.
    pub links: BTreeMap<String, RolloutLink>,
    /// The description of the change, which its rollouts show.
    pub what: String,
    /// The names of all secrets that the command sets, whether or not their values are new.
    pub given_secrets: BTreeSet<String>,
    /// New secrets that the vault holds back, so that this change's rollout gives them out machine by
    /// machine.
    pub secrets: Vec<StagedSecret>,
    /// By module, the IDs of sets of secrets that the vault only puts into effect once this change is stored.
    pub batches: BTreeMap<String, SecretBatchId>,
    /// The same IDs by the names of their secrets.
    pub secret_batches: BTreeMap<String, SecretBatchId>,
    /// The modules that get a secret for a group.
    pub group_secrets: BTreeSet<String>,
}

/// The result for a module.
#[derive(Debug)]
pub(crate) struct ModuleChange {
    /// Not signed yet.
    pub revisions: ModuleRevisions,
    pub rollouts: ModuleRollouts,
    /// The inputs that change.
    pub changed: SettingsByMachine,
    /// The inputs that change, and those that the operator has named.
    pub named: SettingsByMachine,
    /// The machines that wait for their turn.
    pub staged: BTreeSet<String>,
    /// The machines that get the module, and didn't have it.
    pub assigned: BTreeSet<String>,
    /// The machines that lose the module at once, although it declares a policy.
    pub removed_at_once: BTreeSet<String>,
    /// The machines that only get the operator's choice for files that were removed earlier.
    pub removal_choice_machines: BTreeSet<String>,
    /// The machines on which its items change the files of other modules, by those modules.
    pub collectors: BTreeMap<String, BTreeSet<String>>,
    pub starts_rollout: bool,
    pub needs_storing: bool,
    /// This change, or one with the same result, was rolled back before. `apply` refuses it without
    /// `--retry`.
    pub was_rolled_back: bool,
}

/// The targets that apply to each machine, the most specific first.
pub(super) struct Targets(BTreeMap<String, Vec<String>>);

impl Targets {
    pub(super) fn of(declared: &DeclaredState) -> Self {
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

    pub(super) fn machines(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    pub(super) fn get(&self, node: &str) -> &[String] {
        self.0.get(node).map_or(&[], Vec::as_slice)
    }

    /// A machine's groups in their order of precedence, without `@all`.
    pub(super) fn groups(&self, node: &str) -> Vec<String> {
        self.get(node).iter().skip(1).filter(|target| *target != ALL).cloned().collect()
    }

    /// Returns a machine's inputs. Each comes from the most specific target that has the setting.
    pub(super) fn resolve(&self, values: &Values, node: &str) -> Inputs {
        let mut inputs = Inputs::new();
        for (name, by_target) in values {
            if let Some(id) = self.get(node).iter().find_map(|target| by_target.get(target)) {
                inputs.insert(name.clone(), *id);
            }
        }
        inputs
    }

    /// Whether a setting for `target` reaches a machine, because no more specific target has a value.
    fn reaches(&self, values: &Values, setting: &str, target: &str, node: &str) -> bool {
        if target == node {
            return true;
        }

        for candidate in self.get(node) {
            if candidate == target {
                return true;
            }
            if values.get(setting).is_some_and(|by_target| by_target.contains_key(candidate)) {
                return false;
            }
        }
        false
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

pub(super) fn set_inputs(revision: &mut Revision, node: &str, inputs: Arc<Inputs>) {
    if inputs.is_empty() {
        revision.machines.remove(node);
    } else {
        revision.machines.insert(node.to_owned(), inputs);
    }
}

fn add_settings(settings: &mut SettingsByMachine, more: &SettingsByMachine) {
    for (node, names) in more {
        settings.entry(node.clone()).or_default().extend(names.iter().cloned());
    }
}

fn set_revisions(
    next: &mut ModuleRevisions,
    declared: Revision,
    undeclared: Option<Revision>,
    is_rollback: bool,
) {
    match undeclared {
        Some(undeclared) if is_rollback => {
            next.target = undeclared;
            next.base = Some(declared);
        }
        undeclared => {
            next.target = declared;
            next.base = undeclared;
        }
    }
}

/// Whether the last rollout had neither new values nor secrets, so that only groups can have made it fail.
fn is_only_regrouping(module: &ModuleRevisions, rollouts: &ModuleRollouts) -> bool {
    let has_secrets = rollouts.last.as_ref().is_some_and(|last| !last.secrets.is_empty());
    !has_secrets && module.base.as_ref().is_some_and(|base| base.values == module.target.values)
}

/// Applies a change to one module at a time.
struct Planner<'a> {
    change: &'a Change,
    before: Targets,
    after: Targets,
    removed_groups: Groups,
}

impl Change {
    /// What becomes of the files that leave the module on a machine, if the operator has chosen that.
    pub(crate) fn removal_cause(&self, module: &ModuleChange, node: &str) -> Option<ChangeCause> {
        self.removal.cause().filter(|_| module.named.get(node).is_some_and(|names| names.contains(PLAN)))
    }

    /// Whether the operator's choice applies to the earlier removals of all modules, and not only the named ones.
    fn has_removal_choice_for_all(&self) -> bool {
        self.origin == ChangeOrigin::Directory && self.removal != Removal::Undecided
    }

    /// Returns the modules that the change concerns.
    pub(crate) fn plan(&self, snapshot: &Snapshot) -> BTreeMap<String, ModuleChange> {
        let declared = snapshot.declared();
        let mut removed_groups = declared.groups.clone();
        removed_groups.retain(|name, _| !self.after.groups.contains_key(name));
        let planner = Planner {
            change: self,
            before: Targets::of(&declared),
            after: Targets::of(&self.after),
            removed_groups,
        };

        // A change of the groups may concern any module.
        let has_moved = planner.before.0 != planner.after.0;
        let settings = declared.values.keys().chain(self.after.values.keys());
        let edited = settings
            .filter(|setting| has_moved || declared.values.get(setting) != self.after.values.get(setting));
        let named = self.named.iter().map(|(setting, _)| setting);
        let modules: BTreeSet<_> = edited
            .chain(named)
            .map(|setting| &setting.module)
            .chain(&self.modules_given_in_full)
            .chain(&self.group_secrets)
            .chain(self.batches.keys())
            .chain(snapshot.modules.keys().filter(|_| self.has_removal_choice_for_all()))
            .collect();
        modules.into_iter().map(|module| (module.clone(), planner.plan_module(snapshot, module))).collect()
    }
}

impl Planner<'_> {
    /// Applies the edits that lead from `old` to `new` to the values of the other revision of a rollout.
    fn with_same_edits(&self, module: &str, mut values: Values, old: &Values, new: &Values) -> Values {
        let settings_and_targets = |values: &Values| -> Vec<(String, String)> {
            values
                .iter()
                .flat_map(|(name, values)| values.keys().map(move |target| (name.clone(), target.clone())))
                .collect()
        };

        for (name, target) in
            [settings_and_targets(&values), settings_and_targets(old), settings_and_targets(new)].concat()
        {
            let get = |values: &Values| values.get(&name)?.get(&target).copied();
            let is_named = self.change.modules_given_in_full.contains(module)
                || self.change.named.contains(&(ModuleSetting::new(module, &name), target.clone()));
            if get(old) != get(new) || (self.change.at_once && is_named) {
                let by_target = values.entry(name.clone()).or_default();
                match get(new) {
                    Some(id) => by_target.insert(target, id),
                    None => by_target.remove(&target),
                };
            }
        }

        values.retain(|_, values| !values.is_empty());
        values
    }

    /// Works out the next revisions of a module, and whether they need a rollout.
    fn plan_module(&self, snapshot: &Snapshot, module: &str) -> ModuleChange {
        let change = self.change;
        let mut rollouts = snapshot.rollouts(module);
        let mut next: ModuleRevisions =
            snapshot.modules.get(module).map_or_default(|part| ModuleRevisions::clone(part));

        let is_active = rollouts.active().is_some();
        let is_rollback = rollouts.declared_role() == RevisionRole::Rollback;
        let was_regrouping_rolled_back = is_rollback && is_only_regrouping(&next, &rollouts);
        let lacked_removal_choice = is_rollback && self.lacks_removal_choice(&next);
        if !is_active {
            // The last rollout is over, so only the revision that machines ended up with is kept. `earlier`
            // and `at_once` are notes for that rollout's writes.
            next.settle(is_rollback);
            next.replaced_settings.clear();
            next.at_once.clear();
        }

        let gets_group_secrets = !next.has_group_secrets && change.group_secrets.contains(module);
        let regrouped = self.regroup(&mut next, gets_group_secrets);
        let batch = change.batches.get(module).copied();

        let current = next.revision(rollouts.declared_role()).clone();
        let values = values_of(&change.after, module, &mut next);
        let patched = self.patch(module, &mut next, &current, values, true);

        // The revision of an active rollout that isn't the declared one. It gets the same edits, so that a
        // change without a rollout of its own holds whichever way the active one ends.
        let undeclared =
            next.base.as_ref().map(|base| if is_rollback { &next.target } else { base }).cloned();
        let patched_other = undeclared.as_ref().map(|undeclared| {
            let values = self.with_same_edits(
                module,
                undeclared.values.clone(),
                &current.values,
                &patched.revision.values,
            );
            self.patch(module, &mut next, undeclared, values, change.at_once)
        });

        let is_assigned =
            |node: &&String| current.plan_of(node).is_none() && patched.revision.plan_of(node).is_some();
        let assigned: BTreeSet<_> = patched.changed.keys().filter(is_assigned).cloned().collect();
        // A machine that only joins a group during a rollout takes part in it, and starts from its base.
        let joins_rollout = is_active && !is_rollback && patched.revision.values == current.values;
        let first_assigned = if joins_rollout { BTreeSet::new() } else { &assigned & &change.joined };

        // A rollout begins if a rollout policy applies to the machines that change, in either revision.
        let policy = self.policy_of(module, &next, &current, &patched, &first_assigned).or_else(|| {
            self.policy_of(module, &next, undeclared.as_ref()?, patched_other.as_ref()?, &first_assigned)
        });
        let policy = self.linked_policy(module, &rollouts, &current, &patched, policy);

        let removal_choice_machines = self.machines_needing_removal_choice(&next, &patched);
        let removed_at_once = self.removed_at_once(&next, &current, &patched);
        let needs_storing = patched.revision != current
            || !removal_choice_machines.is_empty()
            || gets_group_secrets
            || batch.is_some()
            || !regrouped.is_empty()
            || patched_other.as_ref().map(|patched| &patched.revision) != undeclared.as_ref();
        let has_new_values = patched.revision.values != current.values;

        // New values repeat a rollback if they give a rejected revision. With the same values, the change
        // repeats one if it only gives machines what was already declared for them. Every rollback also
        // reverts the groups in plans, so a difference in groups alone only counts if that rollout changed
        // nothing else.
        let repeats_rollback = if has_new_values {
            rollouts.rejected.contains(&patched.revision.id())
        } else {
            !patched.is_declared && (was_regrouping_rolled_back || patched.has_new_inputs)
        };

        let Patched { revision, changed, mut named, .. } = patched;
        for node in regrouped.into_iter().chain(removal_choice_machines.iter().cloned()) {
            named.entry(node).or_default().insert(PLAN.to_owned());
        }

        let policy = if change.at_once { None } else { policy };
        let starts_rollout = policy.is_some();
        if let Some(policy) = policy {
            self.set_rollout_target(&mut next, &current, revision);
            self.start_rollout(module, policy, &mut rollouts, &mut next);
        } else {
            if let Some(patched) = &patched_other {
                add_settings(&mut named, &patched.changed);
            }
            set_revisions(&mut next, revision, patched_other.map(|patched| patched.revision), is_rollback);

            // A machine that still has the target of a replaced rollout is left alone until its turn, except
            // for the settings in `at_once`.
            if is_active && needs_storing {
                add_settings(&mut next.at_once, &named);
            }
            self.record_change_without_rollout(&mut rollouts, &next, needs_storing, has_new_values);
        }
        if let Some(batch) = batch {
            next.add_batch(batch, starts_rollout);
            next.add_secrets(&change.secret_batches);
        }

        let staged = match rollouts.active() {
            Some(active) if !change.at_once && needs_storing => next.machines_needing_turn(&active.secrets),
            _ => BTreeSet::new(),
        };
        // With the same values, `repeats_rollback` can hold although no input changes, and only counts if a
        // rollout begins. Rejected values also count if the operator skips the rollout.
        let was_rolled_back = repeats_rollback
            && !lacked_removal_choice
            && (starts_rollout || (change.at_once && has_new_values));
        ModuleChange {
            revisions: next,
            rollouts,
            changed,
            named,
            staged,
            assigned,
            removed_at_once,
            removal_choice_machines,
            collectors: BTreeMap::new(),
            starts_rollout,
            needs_storing,
            was_rolled_back,
        }
    }

    /// The policy of the machines that change, or of the collectors of their items. Of the machines that get
    /// the module, only the `first_assigned` count.
    fn policy_of(
        &self,
        module: &str,
        revisions: &ModuleRevisions,
        from: &Revision,
        patched: &Patched,
        first_assigned: &BTreeSet<String>,
    ) -> Option<RolloutPolicy> {
        let mut candidate = revisions.clone();
        candidate.base = Some(from.clone());
        candidate.target = patched.revision.clone();
        candidate.stages_assignments = !first_assigned.is_empty();

        let nodes = patched
            .changed
            .keys()
            .filter(|node| from.plan_of(node).is_some() || first_assigned.contains(*node));
        let collector_policy = self
            .change
            .collector_policies
            .get(module)
            .filter(|_| !candidate.machines_needing_turn(&[]).is_empty());
        candidate
            .policy_for(nodes)
            .into_iter()
            .chain(collector_policy.cloned())
            .min_by_key(|policy| policy.is_default)
    }

    /// A policy that the module declares comes first, then that of a linked rollout, and then the default.
    fn linked_policy(
        &self,
        module: &str,
        rollouts: &ModuleRollouts,
        current: &Revision,
        patched: &Patched,
        own_policy: Option<RolloutPolicy>,
    ) -> Option<RolloutPolicy> {
        let declared = own_policy.clone().filter(|policy| !policy.is_default);
        let linked = self.change.links.get(module).map(|link| link.policy.clone());
        declared.or(linked).or_else(|| Self::running_linked_policy(rollouts, current, patched)).or(own_policy)
    }

    /// The policy of a linked rollout that a later change of the module replaces.
    fn running_linked_policy(
        rollouts: &ModuleRollouts,
        current: &Revision,
        patched: &Patched,
    ) -> Option<RolloutPolicy> {
        // A change at once would also become part of the old revision, and so outlast the rollback of the
        // linked modules.
        let running =
            rollouts.active().filter(|active| !active.linked.is_empty() && !active.state.is_rollback())?;
        let keeps_module =
            |node: &String| current.plan_of(node).and(patched.revision.plan_of(node)).is_some();
        patched.changed.keys().any(keeps_module).then(|| running.policy.clone())
    }

    /// Starts the module's rollout, with the secrets and links of this change.
    fn start_rollout(
        &self,
        module: &str,
        policy: RolloutPolicy,
        rollouts: &mut ModuleRollouts,
        next: &mut ModuleRevisions,
    ) {
        let rollout = rollouts.start(self.change.what.clone(), policy);
        for secret in self.change.secrets.iter().filter(|secret| secret.parts().0 == module) {
            rollout.secrets.retain(|known| known.name != secret.name);
            rollout.secrets.push(secret.clone());
        }

        if let Some(link) = self.change.links.get(module) {
            rollout.linked.extend(link.others.iter().cloned());
        }
        next.is_linked = !rollout.linked.is_empty();
    }

    /// Whether the target revision removes files without the `--restore` or `--keep-files` that the operator
    /// has now given. With that option, the change differs from the one that was rolled back.
    fn lacks_removal_choice(&self, revisions: &ModuleRevisions) -> bool {
        let Some(choice) = self.change.removal.cause() else { return false };
        revisions.target.machines.keys().any(|node| revisions.lacks_removal_choice(node, choice))
    }

    /// The machines whose assignment or removal stays the same, but is sent again with the operator's choice.
    fn machines_needing_removal_choice(
        &self,
        revisions: &ModuleRevisions,
        patched: &Patched,
    ) -> BTreeSet<String> {
        let Some(choice) = self.change.removal.cause() else { return BTreeSet::new() };
        let has_plan = |settings: &SettingsByMachine, node: &str| {
            settings.get(node).is_some_and(|names| names.contains(PLAN))
        };

        let mut machines = revisions.machines();
        machines.retain(|node| self.change.has_removal_choice_for_all() || has_plan(&patched.named, node));
        machines
            .retain(|node| !has_plan(&patched.changed, node) && revisions.lacks_removal_choice(node, choice));
        machines.into_iter().cloned().collect()
    }

    /// The machines that lose a module which has a policy. No rollout could revert that.
    fn removed_at_once(
        &self,
        revisions: &ModuleRevisions,
        current: &Revision,
        patched: &Patched,
    ) -> BTreeSet<String> {
        let mut removed_at_once = BTreeSet::new();
        let mut has_policy = BTreeMap::new();

        for node in patched.changed.keys().filter(|_| !self.change.at_once) {
            let (Some(id), None) = (current.plan_of(node), patched.revision.plan_of(node)) else { continue };
            let read =
                || read_plan(revisions.text(id)).is_some_and(|plan| plan.contents.rollout_policy().is_some());
            if *has_policy.entry(id).or_insert_with(read) {
                removed_at_once.insert(node.clone());
            }
        }
        removed_at_once
    }

    /// Updates the groups in the plans where that needs no rollout. Returns the machines that must get them
    /// now.
    fn regroup(&self, next: &mut ModuleRevisions, gets_group_secrets: bool) -> BTreeSet<String> {
        let mut regrouped = ScopedPlans::new(next, &self.before, &self.after).regroup();

        if gets_group_secrets {
            // From now on, the vault chooses secrets by the groups in a machine's plan, so changes of groups
            // wait for a rollout. The first pass has updated the plans that list groups while that was still
            // allowed. The second adds the list to plans that an earlier release stored without one.
            next.has_group_secrets = true;
            regrouped.extend(ScopedPlans::new(next, &self.before, &self.after).regroup());
        } else {
            // A group that a rollback has brought back is no reason for a change.
            regrouped.retain(|node| self.before.get(node) != self.after.get(node));
        }
        regrouped
    }

    /// Makes a revision the target of a rollout. A machine that gets the module waits for its turn. If it has
    /// yet to join the mesh, it has the old revision of its groups until then.
    fn set_rollout_target(&self, next: &mut ModuleRevisions, current: &Revision, target: Revision) {
        let mut base = next.base.take().unwrap_or_else(|| current.clone());
        let were_staged = next.is_linked || next.stages_assignments;
        let mut plans = ScopedPlans::new(next, &self.before, &self.after);
        let nodes: BTreeSet<_> = base.machines.keys().chain(target.machines.keys()).cloned().collect();
        for node in nodes {
            let will_have_module = target.plan_of(&node).is_some();
            if will_have_module && base.plan_of(&node).is_some() {
                continue;
            }

            let mut inputs = self.after.resolve(&base.values, &node);
            plans.add_scope(&node, &mut inputs);
            let is_new_member = will_have_module && !self.change.joined.contains(&node);
            if base.plan_of(&node).is_none() && !is_new_member {
                inputs.remove(PLAN);
            }

            let mut inputs = Arc::new(inputs);
            // The machine got the module at once from the target revision that is now replaced.
            if will_have_module && !were_staged && current.plan_of(&node).is_some() {
                inputs = current.machines.get(&node).cloned().unwrap_or_default();
            }
            set_inputs(&mut base, &node, inputs);
        }

        // Machines may still have the values that only the replaced target revision had.
        let replaced = std::mem::replace(&mut next.target, target);
        for (node, inputs) in replaced.machines {
            let is_only_in_replaced = |name: &&String| {
                *name != PLAN && base.machines.get(&node).is_none_or(|old| !old.contains_key(*name))
            };
            next.replaced_settings.extend(inputs.keys().filter(is_only_in_replaced).cloned());
        }

        // A rollback needs the removed groups that the base has values for.
        let used: BTreeSet<_> = base.values.values().flat_map(BTreeMap::keys).collect();
        next.former_groups.extend(self.removed_groups.clone());
        next.former_groups
            .retain(|name, _| used.contains(name) && !self.change.after.groups.contains_key(name));

        next.base = Some(base);
        next.stages_assignments = true;
        next.at_once = SettingsByMachine::new();
    }

    /// Records a change without a rollout. If it leaves nothing for the running one to do, that ends.
    fn record_change_without_rollout(
        &self,
        rollouts: &mut ModuleRollouts,
        next: &ModuleRevisions,
        needs_storing: bool,
        has_new_values: bool,
    ) {
        let Some(last) = &mut rollouts.last else { return };
        if needs_storing && !last.state.is_active() {
            // The last rollout can no longer be undone.
            last.is_superseded = true;
        }

        if self.change.at_once
            && last.state.phase() == ModuleRolloutState::Running
            && next.machines_needing_turn(&last.secrets).is_empty()
        {
            let policy = last.policy.clone();
            // With other values, the running rollout never reaches its own target. Starting another records
            // it as replaced instead of done. `Finishing` only stores the change for machines that are
            // offline.
            let last = if has_new_values {
                rollouts.start(format!("{}, at once", self.change.what), policy)
            } else {
                last
            };
            last.state = ModuleRolloutState::Finishing;
        }
    }
}
