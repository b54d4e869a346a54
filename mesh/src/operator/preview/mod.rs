//! Renders the files of machines before a change is applied, with the code that the machines use.
//!
//! A [`Preview`] has two views of the mesh, before and after. It works out a [`MachinePreview`] in both for each
//! machine that the change concerns, and compares their problems and their files. A template is rendered once for
//! each combination of the values that it reads, however many machines have it.
//!
//! A change *names* a module on a machine if it alters its plan or values there, or if the operator has set them
//! again.

mod changes;
mod collectors;
mod computed;
mod dummy_values;
mod guard;
mod machine;
mod names;
mod pitfalls;
mod plans;
mod problems;
mod proposal;
mod secrets;
mod view;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use changes::{FileAction, FileChange, Ownership, notification};
pub(crate) use guard::{check_direct_write, check_rendered_files};
pub(crate) use machine::MachinePreview;
pub(crate) use names::machine_name_warnings;
pub(crate) use plans::Archives;
pub(crate) use problems::{PreviewFindings, machine_names};
pub(crate) use proposal::MachineProposal;
use quartermaster_mesh_proto::plan::{Contents, FilePlan};
use quartermaster_mesh_render::render::Consumers;
pub(crate) use secrets::{SecretPreview, SecretReaders};

use self::changes::ChangeList;
use self::plans::Plans;
use self::problems::{Locate, Problem, ProblemList};
use self::view::{MachineModule, MeshView};
use super::{Change, ModuleChange, Removal};
use crate::control::state::{DeclaredState, Snapshot};

pub(crate) struct Preview<'a> {
    modules: &'a BTreeMap<String, ModuleChange>,
    machines: BTreeSet<&'a str>,
    /// The modules with a rollout under way before the change.
    rolling_out: BTreeSet<&'a str>,
    plans: Plans,
    before: (MeshView<'a>, Consumers),
    after: (MeshView<'a>, Consumers),
}

/// What a declaration means for a mesh that has nothing else.
pub(crate) fn plan_for_empty_mesh(declared: DeclaredState) -> BTreeMap<String, ModuleChange> {
    Change { after: declared, at_once: true, ..Change::default() }.plan(&Snapshot::default())
}

impl<'a> Preview<'a> {
    pub(crate) async fn new(
        snapshot: &'a Snapshot,
        modules: &'a BTreeMap<String, ModuleChange>,
        archives: Archives<'_>,
    ) -> Self {
        let names = snapshot.modules.keys().map(String::as_str);
        let rolling_out = names.filter(|name| snapshot.rollouts(name).active().is_some()).collect();
        Self { rolling_out, ..Self::between(MeshView::of(snapshot), modules, archives).await }
    }

    async fn between(
        before: MeshView<'a>,
        modules: &'a BTreeMap<String, ModuleChange>,
        archives: Archives<'_>,
    ) -> Self {
        let after = before.clone().with(modules);
        let views = [&before, &after];
        let mut plans = Plans::read(views.into_iter().flat_map(MeshView::plans));
        let plan_matches = |machine_module, test: fn(&Contents) -> bool| {
            plans.get(machine_module).is_some_and(|plan| test(&plan.contents))
        };

        // Templates are only loaded for modules whose files can change. Besides the named ones, these are the
        // *providers* of services, if a named module is a *consumer*, which lists the services that it uses
        // as `provisions`: a provider's files can list its consumers.
        let mut concerned: Vec<MachineModule<'a>> = Vec::new();
        for (module, change) in modules {
            for view in views {
                concerned.extend(change.named.keys().filter_map(|node| view.get(node, module)));
            }
        }
        if concerned
            .iter()
            .any(|machine_module| plan_matches(*machine_module, |plan| !plan.provisions.is_empty()))
        {
            let all = views.into_iter().flat_map(MeshView::all);
            concerned.extend(
                all.filter(|machine_module| plan_matches(*machine_module, |plan| !plan.provides.is_empty())),
            );
        }

        let machines: BTreeSet<_> = concerned.iter().map(|machine_module| machine_module.node).collect();
        // Modules on one machine also affect each other: one contributes texts, its `items`, to a
        // *collection* that another's template inserts.
        let neighbours = views.into_iter().flat_map(|view| machines.iter().flat_map(|node| view.on(node)));
        let sharing_items = neighbours.filter(|machine_module| {
            plan_matches(*machine_module, |plan| !plan.items.is_empty() || !plan.collections.is_empty())
        });

        let wanted = concerned
            .into_iter()
            .chain(sharing_items)
            .map(|machine_module| (machine_module.plan, machine_module.module))
            .collect();
        plans.load(wanted, archives).await;

        let [before, after] = [before, after].map(|view| {
            let consumers = plans.consumers(&view);
            (view, consumers)
        });
        Self { modules, machines, rolling_out: BTreeSet::new(), plans, before, after }
    }

    /// Leaves out all other machines.
    pub(crate) fn narrow(&mut self, nodes: &[String]) {
        self.machines.retain(|other| nodes.iter().any(|node| node == other));
    }

    fn machine_before<'p>(&'p self, node: &'p str) -> MachinePreview<'p> {
        let (view, consumers) = &self.before;
        MachinePreview::new(node, view, &self.plans, consumers)
    }

    /// A machine after the change.
    pub(crate) fn machine<'p>(&'p self, node: &'p str) -> MachinePreview<'p> {
        let (view, consumers) = &self.after;
        MachinePreview::new(node, view, &self.plans, consumers)
    }

    /// The problems that machines have after the change, compared with those that they had before.
    pub(crate) fn findings(&self, locate: Locate<'_>) -> PreviewFindings {
        let mut problems = ProblemList::default();
        for node in &self.machines {
            let mut after = self.machine(node);
            after.problems.extend(self.untyped_values(node));
            if !after.problems.is_empty() {
                problems.add(node, &self.machine_before(node), after, |module| {
                    is_named(self.modules, node, module)
                });
            }
        }
        problems.describe(locate)
    }

    /// Version 0.2.0 stored YAML's `no` as the text `"no"`, which counts as true where Ansible has false.
    /// This warns of such stored values once: when their module gets its first templates with Ansible's
    /// rules.
    fn untyped_values(&self, node: &'a str) -> Vec<(&'a str, Problem)> {
        let (before, _) = &self.before;
        let (after, _) = &self.after;
        let follows_ansible = |machine_module: MachineModule<'_>| {
            self.plans
                .get(machine_module)
                .is_some_and(|plan| plan.contents.files.iter().any(FilePlan::follows_ansible))
        };

        let mut problems = Vec::new();
        for machine_module in after.on(node).filter(|machine_module| follows_ansible(*machine_module)) {
            let Some(old) = before.revision(machine_module.module) else { continue };

            // For a machine that is new to the module, another machine's old plan shows whether the module
            // followed Ansible's rules before.
            let has_module = |other: &&String| old.plan_of(other).is_some();
            let earlier = old.plan_of(node).or_else(|| old.plan_of(old.machines.keys().find(has_module)?));
            if earlier.is_some_and(|plan| follows_ansible(MachineModule { plan, ..machine_module })) {
                continue;
            }

            let is_stored_already = |name: &str| {
                let mut stored = old.values.get(name).into_iter().flat_map(BTreeMap::values);
                stored.any(|id| machine_module.inputs.get(name) == Some(id))
            };
            let warnings = pitfalls::of_kept_values(machine_module, is_stored_already);
            problems.extend(
                warnings.into_iter().map(|warning| (machine_module.module, Problem::Pitfall(warning))),
            );
        }
        problems
    }

    pub(crate) fn changes(&self, removal: Removal) -> Vec<FileChange<'_>> {
        let mut changes = ChangeList::default();
        for node in &self.machines {
            changes.add(node, &self.machine_before(node), &self.machine(node), removal);
        }
        changes.grouped()
    }
}

fn is_named(modules: &BTreeMap<String, ModuleChange>, node: &str, module: &str) -> bool {
    modules.get(module).is_some_and(|change| change.named.contains_key(node))
}
