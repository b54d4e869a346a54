//! What an operator chooses for the files that leave a module, and which peers can carry that out.
//!
//! The engine of 0.6.0 deletes or restores such files without asking, and that release can't read a plan with
//! absent files, directories or links. A change that depends on either is refused while such a peer would get it.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::plan::{Plan, WriteMode};
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::transition::ChangeCause;
use quartermaster_mesh_proto::version::Release;

use super::old_peers::old_machines;
use super::preview::machine_names;
use super::{Change, ModuleChange, Operator};
use crate::broker::BrokerConnection;
use crate::control::state::{ModuleRevisions, PLAN, RevisionRole, Snapshot};
use crate::control::versions::reported_releases;
use crate::error::MeshError;

/// What becomes of the owned files that leave a module.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Removal {
    /// They are deleted if the mesh has created them all. Otherwise they stay, and the module fails.
    #[default]
    Undecided,
    /// They get their originals back.
    Restore,
    /// They stay as they are.
    KeepFiles,
}

impl Removal {
    /// How machines are told of the choice; `None` if there is none.
    pub(crate) const fn cause(self) -> Option<ChangeCause> {
        match self {
            Self::Undecided => None,
            Self::Restore => Some(ChangeCause::Restore),
            Self::KeepFiles => Some(ChangeCause::Keep),
        }
    }
}

/// Why a change needs a newer release than 0.6.0 on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Requirement {
    PathsWithoutContent,
    KeepFiles,
    SafeRemoval,
}

impl Requirement {
    /// A path that another module of the machine has after the change is not removed.
    fn of(
        old: Option<&Plan>,
        new: Option<&Plan>,
        removal: Removal,
        is_in_other_module: impl Fn(&str) -> bool,
    ) -> Option<Self> {
        if new.is_some_and(|plan| !plan.contents.paths.is_empty()) {
            return Some(Self::PathsWithoutContent);
        }

        match removal {
            Removal::Restore => None,
            Removal::KeepFiles => Some(Self::KeepFiles),
            Removal::Undecided => {
                let old = old?;
                let kept: BTreeSet<_> = new.into_iter().flat_map(Plan::paths).collect();
                // 0.6.0 notifies no program when a whole module leaves.
                let skips_action = new.is_none() && old.contents.actions().next().is_some();
                let mut differing =
                    old.write_modes().filter(|(_, write)| skips_action || **write == WriteMode::Owned);
                differing
                    .any(|(path, _)| !kept.contains(path) && !is_in_other_module(path))
                    .then_some(Self::SafeRemoval)
            }
        }
    }

    fn refusal(self, module: &str, peers: &str) -> String {
        let (limit, alternative) = match self {
            Self::PathsWithoutContent => ("cannot read a plan with absent files, directories or links", ""),
            Self::KeepFiles => ("does not support --keep-files", ""),
            Self::SafeRemoval => (
                "would remove the files without the checks and actions of this version",
                ", or pass --restore to get the original files back",
            ),
        };
        format!(
            "{module}: version 0.6.0 or older runs on {peers}, and {limit}: upgrade quartermaster-mesh there to {} and \
             restart its services{alternative}",
            env!("CARGO_PKG_VERSION")
        )
    }
}

/// The machines that a change concerns, by module and by what it requires of them.
type Requirements<'a> = BTreeMap<(&'a str, Requirement), BTreeSet<String>>;

fn refuse_old_machines(
    required: &Requirements<'_>,
    releases: &BTreeMap<String, Release>,
) -> Result<(), MeshError> {
    let mut faults = Vec::new();
    for ((module, requirement), nodes) in required {
        let old = old_machines(nodes, releases);
        if !old.is_empty() {
            faults.push(requirement.refusal(module, &machine_names(&old)));
        }
    }
    if faults.is_empty() { Ok(()) } else { Err(MeshError::Refused(faults)) }
}

/// The declared plans of a module, each parsed once.
struct ModulePlans<'a> {
    revisions: &'a ModuleRevisions,
    role: RevisionRole,
    plans: BTreeMap<ShortDigest, Plan>,
}

impl<'a> ModulePlans<'a> {
    fn new(revisions: &'a ModuleRevisions, role: RevisionRole) -> Self {
        Self { revisions, role, plans: revisions.plans() }
    }

    fn on(&self, node: &str) -> Option<&Plan> {
        self.plans.get(&self.revisions.revision(self.role).plan_of(node)?)
    }
}

/// The machines whose assignments a change sends, by what each needs for that.
fn requirements<'a>(
    before: &Snapshot,
    change: &Change,
    modules: &'a BTreeMap<String, ModuleChange>,
) -> Requirements<'a> {
    let after = modules
        .iter()
        .map(|(name, module)| (name, ModulePlans::new(&module.revisions, module.rollouts.declared_role())));
    let after: BTreeMap<_, _> = after.collect();

    let mut required = Requirements::new();
    for (name, module) in modules {
        let old =
            before.modules.get(name).map(|old| ModulePlans::new(old, before.rollouts(name).declared_role()));
        let sent = if change.at_once { &module.named } else { &module.changed };
        let with_plan = sent.iter().filter(|(_, settings)| settings.contains(PLAN)).map(|(node, _)| node);

        for node in with_plan.chain(&module.removal_choice_machines) {
            let is_in_other_module = |path: &str| {
                after
                    .values()
                    .filter_map(|plans| plans.on(node))
                    .flat_map(Plan::paths)
                    .any(|other_path| other_path == path)
            };
            let old = old.as_ref().and_then(|plans| plans.on(node));
            let new = after.get(name).and_then(|plans| plans.on(node));

            if let Some(requirement) = Requirement::of(old, new, change.removal, is_in_other_module) {
                required.entry((name, requirement)).or_default().insert(node.clone());
            }
        }
    }
    required
}

impl Operator {
    /// Refuses a change of files that a machine, `serve` or the vault would get wrong.
    pub(crate) async fn check_file_support(
        &self,
        before: &Snapshot,
        change: &Change,
        modules: &BTreeMap<String, ModuleChange>,
    ) -> Result<(), MeshError> {
        let required = requirements(before, change, modules);
        if required.is_empty() {
            return Ok(());
        }

        let nodes = required.values().flatten().cloned().collect();
        refuse_old_machines(&required, &self.connections.machine_releases(&nodes).await?)?;

        // `serve` reads the policies in plans, and the vault their secrets.
        let requirement = Requirement::PathsWithoutContent;
        let unreadable: Vec<_> =
            required.keys().filter(|(_, own)| *own == requirement).map(|(name, _)| *name).collect();
        if let Some(module) = unreadable.first()
            && self.connections.oldest_serve_version().await?.is_some_and(|version| version.is_unstated())
        {
            return Err(MeshError::refused(requirement.refusal(module, "an instance of `serve`")));
        }

        let needs_vault = |name: &&&str| {
            modules.get(**name).is_some_and(|module| module.revisions.plans().values().any(Plan::needs_vault))
        };
        if let Some(module) = unreadable.iter().find(needs_vault)
            && self.connections.vault_version().await.is_some_and(|version| version.is_unstated())
        {
            return Err(MeshError::refused(requirement.refusal(module, "the vault")));
        }
        Ok(())
    }
}

/// Refuses an assignment that the machine would get wrong, in a mesh with a fixed list of users, where only
/// reports show its release.
pub(super) async fn check_reported_support(
    connection: &BrokerConnection,
    node: &str,
    module: &str,
    [old, new]: [Option<&Plan>; 2],
    removal: Removal,
) -> Result<(), MeshError> {
    let Some(requirement) = Requirement::of(old, new, removal, |_| false) else { return Ok(()) };

    let nodes = BTreeSet::from([node.to_owned()]);
    let releases = reported_releases(connection, &nodes).await?;
    refuse_old_machines(&[((module, requirement), nodes)].into(), &releases)
}
