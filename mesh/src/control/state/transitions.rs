//! Works out and signs the [`Transition`] of each assignment that a change has signed.
//!
//! A transition tells a machine why its assignment changes, and which files move between modules: a module
//! *gives* the paths that it drops to the module that has them next, which *takes* them. It is sent as a
//! signed header of the assignment.
//!
//! Assignments arrive in any order, so without this a moving file could be deleted or refused in between.
//! Each is signed for up to three roles: the new revision (`Target`), and the old one before the machine's
//! turn in a rollout (`Before`) and in a rollback (`Rollback`).

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::signature::restoring;
use quartermaster_mesh_proto::transition::{ChangeCause, Handover, Transition};
use serde::{Deserialize, Serialize};

use super::{ModuleRevisions, ModuleRollouts, PLAN, RevisionRole, Snapshot};
use crate::signer::SigningNkey;

/// Digests of paths.
type Paths = BTreeSet<ShortDigest>;

/// The headers that go with the signatures of a machine's assignment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SignedTransitions {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
}

impl SignedTransitions {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A transition that is worked out, but not signed yet.
struct UnsignedTransition {
    module: String,
    node: String,
    role: RevisionRole,
    transition: Transition,
}

/// A module before and after a change, each with the role that its machines will have once its rollout ends.
struct ModuleView<'a> {
    name: &'a str,
    old: Option<(&'a ModuleRevisions, RevisionRole)>,
    /// A rollout was under way before the change.
    was_active: bool,
    new: &'a ModuleRevisions,
    role: RevisionRole,
    /// The paths of each plan, old and new.
    plans: BTreeMap<ShortDigest, Paths>,
    /// All paths that it may have on any machine.
    all_paths: Paths,
    /// The modules to which its active rollout is linked.
    linked: BTreeSet<String>,
}

impl<'a> ModuleView<'a> {
    fn new(name: &'a str, before: &'a Snapshot, new: &'a ModuleRevisions, rollouts: &ModuleRollouts) -> Self {
        let old = before.modules.get(name).map(|old| (&***old, before.rollouts(name).declared_role()));
        let plans = old.into_iter().flat_map(|(old, _)| old.plans()).chain(new.plans());
        let plans = plans.map(|(id, plan)| (id, plan.paths().map(ShortDigest::of).collect())).collect();
        let linked = rollouts.active().map_or_default(|active| active.linked.clone());
        let was_active = before.rollouts(name).active().is_some();
        let role = rollouts.declared_role();
        let mut view = Self { name, old, was_active, new, role, plans, all_paths: Paths::new(), linked };

        let paths_given_away = new.signatures.keys().flat_map(|node| view.paths_given_away(node));
        view.all_paths = view.plans.values().flatten().copied().chain(paths_given_away).collect();
        view
    }

    fn paths_in(&self, revisions: &ModuleRevisions, role: RevisionRole, node: &str) -> Option<&Paths> {
        self.plans.get(&revisions.revision(role).plan_of(node)?)
    }

    fn paths(&self, role: RevisionRole, node: &str) -> Paths {
        self.paths_in(self.new, role, node).cloned().unwrap_or_default()
    }

    fn old_transition(&self, node: &str) -> Transition {
        let header = self.old.and_then(|(old, role)| old.transition(role, node));
        header.and_then(Transition::read).unwrap_or_default()
    }

    /// The paths that an earlier change gave to other modules, which may not have arrived yet.
    fn paths_given_away(&self, node: &str) -> Paths {
        self.old_transition(node).gives.into_iter().filter_map(|handover| handover.paths).flatten().collect()
    }

    /// The paths that a machine may have from this module.
    fn possible_paths(&self, node: &str) -> Paths {
        let mut paths = self.paths_given_away(node);
        for revisions in self.old.map(|(old, _)| old).into_iter().chain([self.new]) {
            for role in [RevisionRole::Before, RevisionRole::Target] {
                paths.extend(self.paths_in(revisions, role, node).into_iter().flatten());
            }
        }
        paths
    }

    /// Why the assignment changes, and what that means for the files that leave it.
    fn reason(&self, role: RevisionRole, node: &str, removal_choice: Option<ChangeCause>) -> Transition {
        let old = self.old_transition(node);
        let old_plan = self.old.and_then(|(old, role)| old.revision(role).plan_of(node));
        let old_paths = old_plan.and_then(|id| self.plans.get(&id));
        let drops_files = role == RevisionRole::Target
            && old_paths.is_some_and(|old| !old.is_subset(&self.paths(role, node)));
        let mut reason =
            Transition { has_dropped_files: old.has_dropped_files || drops_files, ..Transition::default() };

        if role == RevisionRole::Rollback {
            reason.cause = ChangeCause::Rollback;
            reason.undone = self.paths_removed_by_rollback(node);
        } else if old_plan == self.new.revision(role).plan_of(node) {
            // It is only signed again, and the machine may not have it yet.
            reason.cause = old.cause;
            reason.undone.clone_from(&old.undone);
        }
        if let Some(cause) = removal_choice.filter(|_| role == RevisionRole::Target) {
            reason.cause = cause;
        }
        reason.inherit_choices(&old, old_paths.unwrap_or(&Paths::new()), &self.paths(role, node));
        reason
    }

    /// The paths that the target adds, or that the targets which it has replaced have added.
    fn paths_removed_by_rollback(&self, node: &str) -> Option<Paths> {
        let mut added = self.paths(RevisionRole::Target, node);

        let replaced = self
            .old
            .filter(|_| self.was_active)
            .and_then(|(old, _)| old.transition(RevisionRole::Rollback, node));
        if let Some(earlier) = replaced.and_then(Transition::read)
            && earlier.cause == ChangeCause::Rollback
        {
            added.extend(earlier.undone?);
        }
        Some(&added - &self.paths(RevisionRole::Rollback, node))
    }

    /// Adds the paths that move between this module and the `other_modules` on a machine.
    fn transition(
        &self,
        role: RevisionRole,
        node: &str,
        mut transition: Transition,
        other_modules: &[&Self],
    ) -> Transition {
        for other in other_modules {
            let Some((_, serial)) = other.new.signature(other.role, node) else { continue };
            // A handover lasts until the machine has the other module's assignment with this serial number.
            let handover = |paths: Paths, serial| {
                (!paths.is_empty()).then(|| Handover {
                    module: other.name.to_owned(),
                    serial,
                    paths: Some(paths),
                })
            };

            let own_paths = self.paths(role, node);
            let other_paths = other.paths(other.role, node);

            let dropped = &self.possible_paths(node) - &own_paths;
            // A module is removed at once, but a linked one that takes its place only arrives in the machine's
            // turn. All files stay until then, or the service would have those of neither.
            let is_replaced = role == RevisionRole::Target
                && self.new.target.plan_of(node).is_none()
                && self.linked.contains(other.name)
                && other.new.is_newly_assigned(node);
            let paths_given_away = if is_replaced { dropped } else { &dropped & &other_paths };
            transition.gives.extend(handover(paths_given_away, serial));

            let released = &other.possible_paths(node) - &other_paths;
            transition.takes.extend(handover(&released & &own_paths, serial));

            // A rollback also takes back what the other module has already got. With `serial + 1`, that holds
            // until the other module's next change.
            if role == RevisionRole::Rollback {
                let regained = &own_paths - &self.paths(RevisionRole::Target, node);
                transition.takes.extend(handover(&regained & &other_paths, serial + 1));
            }
        }
        transition
    }
}

/// Adds the transitions to the assignments in `changed` that were just signed with `serial`. `removal_choice`
/// takes a module and a machine.
pub(crate) fn sign_transitions(
    before: &Snapshot,
    changed: &mut BTreeMap<String, (ModuleRevisions, ModuleRollouts)>,
    signer: &SigningNkey,
    serial: u64,
    removal_choice: impl Fn(&str, &str) -> Option<ChangeCause>,
) {
    if changed.values().all(|(module, _)| module.signed_with(serial).next().is_none()) {
        return;
    }

    let mut views = Vec::new();
    for (name, (module, rollouts)) in &*changed {
        views.push(ModuleView::new(name, before, module, rollouts));
    }
    // Unchanged modules get no new transition, but can be the other end of a handover.
    for (name, module) in before.modules.iter().filter(|(name, _)| !changed.contains_key(*name)) {
        views.push(ModuleView::new(name, before, module, &before.rollouts(name)));
    }

    let mut found = Vec::new();
    for view in &views {
        let other_modules = views.iter().filter(|other| other.name != view.name);
        let is_related = |other: &&ModuleView<'_>| {
            view.linked.contains(other.name) || !other.all_paths.is_disjoint(&view.all_paths)
        };
        let other_modules: Vec<_> = other_modules.filter(is_related).collect();

        for (node, role) in view.new.signed_with(serial) {
            let reason = view.reason(role, node, removal_choice(view.name, node));
            found.push(UnsignedTransition {
                module: view.name.to_owned(),
                node: node.clone(),
                role,
                transition: view.transition(role, node, reason, &other_modules),
            });
        }
    }

    for UnsignedTransition { module: name, node, role, transition } in found {
        let Some((module, _)) = changed.get_mut(&name) else { continue };
        let Ok(key) = key::module_key(&node, &name) else { continue };
        module.attach(role, &node, transition, &key::kv_subject(key::ASSIGNMENTS, &key), signer);
    }
}

impl ModuleRevisions {
    /// The header that goes with [`Self::signature`]. A role without a signature of its own uses the
    /// target's.
    pub(crate) fn transition(&self, role: RevisionRole, node: &str) -> Option<&str> {
        let signatures = self.signatures.get(node)?;
        match role {
            RevisionRole::Before if signatures.before.is_some() => signatures.transitions.before.as_deref(),
            RevisionRole::Rollback if signatures.undo.is_some() => signatures.transitions.undo.as_deref(),
            _ => signatures.transitions.target.as_deref(),
        }
    }

    /// The transition of a machine's assignment or removal in the target revision.
    pub(crate) fn target_transition(&self, node: &str) -> Transition {
        self.transition(RevisionRole::Target, node).and_then(Transition::read).unwrap_or_default()
    }

    /// Whether files have left the module on a machine, which has not been given this `choice` for them.
    pub(crate) fn lacks_removal_choice(&self, node: &str, choice: ChangeCause) -> bool {
        let is_assigned = [RevisionRole::Before, RevisionRole::Target]
            .iter()
            .any(|role| self.revision(*role).plan_of(node).is_some());
        let is_removed = self.signatures.contains_key(node) && !is_assigned;

        let transition = self.target_transition(node);
        (is_removed || transition.has_dropped_files) && transition.cause != choice
    }

    /// The machines and roles that have a signature from the change with this serial number.
    fn signed_with(&self, serial: u64) -> impl Iterator<Item = (&String, RevisionRole)> {
        let signed = self.signatures.iter().filter(move |(_, signatures)| signatures.serial == serial);
        signed.flat_map(|(node, signatures)| {
            let before = signatures.before.is_some().then_some(RevisionRole::Before);
            let undo = signatures.undo.is_some().then_some(RevisionRole::Rollback);
            [before, Some(RevisionRole::Target), undo].into_iter().flatten().map(move |role| (node, role))
        })
    }

    /// Signs a transition, and stores it beside the signature of its assignment.
    fn attach(
        &mut self,
        role: RevisionRole,
        node: &str,
        transition: Transition,
        subject: &str,
        signer: &SigningNkey,
    ) {
        let Some((_, serial)) = self.signature(role, node) else { return };
        let body = self.entry(role, node, PLAN).unwrap_or_default();
        let Some(signatures) = self.signatures.get_mut(node) else { return };

        // A removal with `--restore` is signed for another subject, so that earlier releases, which would
        // delete the files instead of putting the originals back, refuse it.
        if role == RevisionRole::Target && transition.cause == ChangeCause::Restore {
            signatures.target = signer.sign(serial, &restoring(subject), body.as_bytes());
        }

        let header = transition.header(signer.expose(), serial, subject);
        match role {
            RevisionRole::Before => signatures.transitions.before = header,
            RevisionRole::Target => signatures.transitions.target = header,
            RevisionRole::Rollback => signatures.transitions.undo = header,
        }
    }
}
