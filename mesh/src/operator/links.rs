//! Finds the modules of one `apply` that notify the same program, or between which a file moves, and whose
//! rollouts must therefore be linked.
//!
//! A program reads the files of all these modules, so one's old revision may not work with another's new one.
//! If any of them is rolled out, each gets a rollout that can be rolled back, even if it has no policy or is only
//! added or removed. `control/state/linked.rs` keeps these rollouts together.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::plan::{OnChange, Plan, ProgramName, WriteMode};
use quartermaster_mesh_proto::rollout::{RolloutPolicy, ShortDigest};

use super::preview::Archives;
use super::{Change, ChangeOrigin, ModuleChange};
use crate::control::state::{ALL, ModuleRevisions, RevisionRole, Snapshot};

#[derive(Debug, Clone)]
pub(crate) struct RolloutLink {
    pub others: BTreeSet<String>,
    /// The policy that the module declares, or else the strictest of the others.
    pub policy: RolloutPolicy,
}

/// What two modules of a machine can have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Program(ProgramName),
    File(String),
}

/// The programs that a module notifies and the files that it writes, before and after a change.
struct ModuleResources<'a> {
    revisions: Vec<&'a ModuleRevisions>,
    by_plan: BTreeMap<ShortDigest, BTreeSet<Resource>>,
    /// The revision that counts in each of `revisions`.
    roles: Vec<RevisionRole>,
}

impl<'a> ModuleResources<'a> {
    fn new(snapshot: &'a Snapshot, planned: &'a BTreeMap<String, ModuleChange>, name: &str) -> Self {
        let old = snapshot.modules.get(name).map(|old| (&***old, snapshot.rollouts(name).declared_role()));
        let new = planned.get(name).map(|new| (&new.revisions, new.rollouts.declared_role()));
        let (revisions, roles): (Vec<&ModuleRevisions>, _) = old.into_iter().chain(new).unzip();

        let plans = revisions.iter().flat_map(|revisions| revisions.plans());
        let by_plan = plans.map(|(id, plan)| (id, resources(&plan))).collect();
        Self { revisions, by_plan, roles }
    }

    fn machines(&self) -> BTreeSet<&'a String> {
        self.revisions.iter().flat_map(|revisions| revisions.machines()).collect()
    }

    fn on(&self, node: &str) -> impl Iterator<Item = &Resource> {
        let declared = self.revisions.iter().zip(&self.roles);
        let plans = declared.filter_map(move |(revisions, role)| revisions.revision(*role).plan_of(node));
        plans.filter_map(|id| self.by_plan.get(&id)).flatten()
    }
}

fn resources(plan: &Plan) -> BTreeSet<Resource> {
    let programs = plan.contents.actions().filter_map(OnChange::program);

    // Several modules can each manage their part of one file.
    let is_shared = |path: &&str| {
        plan.contents
            .files
            .iter()
            .any(|file| file.path == *path && matches!(file.write, WriteMode::Managed(_)))
    };
    let paths = plan.paths().filter(|path| !is_shared(path)).map(|path| Resource::File(path.to_owned()));
    programs.map(Resource::Program).chain(paths).collect()
}

/// The groups of `changed` modules that have a resource in common on some machine, also through a third module.
fn sharing_groups<'a>(
    snapshot: &Snapshot,
    planned: &BTreeMap<String, ModuleChange>,
    changed: &BTreeMap<&'a String, &ModuleChange>,
) -> Vec<BTreeSet<&'a String>> {
    let collectors = changed.values().flat_map(|module| module.collectors.keys());
    let names: BTreeSet<&String> = changed.keys().copied().chain(collectors).collect();
    let resources_by_module: BTreeMap<_, _> =
        names.into_iter().map(|name| (name, ModuleResources::new(snapshot, planned, name))).collect();

    let machines: BTreeSet<_> = resources_by_module.values().flat_map(ModuleResources::machines).collect();
    let mut sharing = BTreeSet::new();
    for node in machines {
        let mut modules_by_resource = BTreeMap::<&Resource, BTreeSet<&String>>::new();
        for (name, module) in changed {
            // A changed item notifies the programs of the modules that collect it.
            let collectors = module.collectors.iter().filter(|(_, nodes)| nodes.contains(node));
            let writers = collectors.map(|(collector, _)| collector).chain([*name]);
            for resource in
                writers.filter_map(|writer| resources_by_module.get(writer)).flat_map(|one| one.on(node))
            {
                modules_by_resource.entry(resource).or_default().insert(*name);
            }
        }
        sharing.extend(modules_by_resource.into_values().filter(|modules| modules.len() > 1));
    }

    let mut groups = Vec::<BTreeSet<&String>>::new();
    for modules in sharing {
        let overlapping: Vec<_> = groups.extract_if(.., |group| !group.is_disjoint(&modules)).collect();
        groups.push(overlapping.into_iter().flatten().chain(modules).collect());
    }
    groups
}

/// The policy with which a module is rolled out if it is not linked.
fn own_policy(module: &ModuleChange, has_secrets: bool) -> Option<RolloutPolicy> {
    if module.starts_rollout {
        return module.rollouts.last.as_ref().map(|rollout| rollout.policy.clone());
    }
    if !has_secrets {
        return None;
    }

    // Machines that only now get the module have no secret to go back to.
    let machines = module.revisions.target.machines.keys();
    module.revisions.policy_for(machines.filter(|node| !module.changed.contains_key(*node)))
}

impl Change {
    /// Like [`Self::plan_with_items`], with linked rollouts.
    pub(super) async fn plan_with_links(
        &mut self,
        snapshot: &Snapshot,
        archives: Archives<'_>,
    ) -> BTreeMap<String, ModuleChange> {
        self.links.clear();
        let planned = self.plan_with_items(snapshot, archives).await;

        let with_secrets = self.batches.keys().map(String::as_str).collect();
        self.links = self.find_links(snapshot, &planned, &with_secrets);
        if self.links.is_empty() { planned } else { self.plan_with_items(snapshot, archives).await }
    }

    /// The links by module. The modules in `with_secrets` get new secrets, and so change in any case.
    pub(crate) fn find_links(
        &self,
        snapshot: &Snapshot,
        planned: &BTreeMap<String, ModuleChange>,
        with_secrets: &BTreeSet<&str>,
    ) -> BTreeMap<String, RolloutLink> {
        let has_secrets = |name: &String| with_secrets.contains(name.as_str());
        let changed: BTreeMap<_, _> =
            planned.iter().filter(|(name, module)| !module.changed.is_empty() || has_secrets(name)).collect();
        if self.origin != ChangeOrigin::Directory || self.at_once || changed.len() < 2 {
            return BTreeMap::new();
        }

        let policies: BTreeMap<_, _> = changed
            .iter()
            .filter_map(|(name, module)| Some((*name, own_policy(module, has_secrets(name))?)))
            .collect();
        if policies.is_empty() {
            return BTreeMap::new();
        }

        let machines = self.after.machines(ALL).len();
        let mut links = BTreeMap::new();
        for group in sharing_groups(snapshot, planned, &changed) {
            let candidates = group.iter().filter_map(|name| policies.get(name));
            let Some(policy) = candidates.min_by_key(|policy| policy.precedence(machines)) else {
                continue;
            };

            for name in &group {
                let others =
                    group.iter().filter(|other| *other != name).map(|other| (*other).clone()).collect();
                let policy = policies.get(name).filter(|own| !own.is_default).unwrap_or(policy).clone();
                links.insert((*name).clone(), RolloutLink { others, policy });
            }
        }
        links
    }
}
