//! Which module may write a path, and when a file is no longer anybody's.
//!
//! A module whose plan lists a path is a *claimant*, and the one that last wrote it is its *holder*. When a
//! path moves between modules, their new assignments arrive one after the other. Each comes with a handover
//! that names the other module, so that the file is neither removed nor refused in between.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::transition::{ChangeCause, Handover};

use super::disk::FilePath;
use super::module_plan::{DeclaredFile, EnginePlan, EnginePlans};

/// What a module may do with a path of its plan.
pub(super) enum PathAccess<'a> {
    Write(&'a DeclaredFile),
    /// The path has moved to this module, and the plan that says so is still on its way.
    MovedTo(&'a str),
}

impl EnginePlans {
    /// Why a module has its present assignment, or none.
    pub(super) fn cause(&self, module: &str) -> ChangeCause {
        self.arrivals.get(module).map_or_default(|arrival| arrival.transition.cause)
    }

    pub(super) fn exists(&self, module: &str) -> bool {
        self.get(module).is_some_and(|plan| plan.exists)
    }

    /// Whether the programs of a module are notified. They are left alone if the whole module leaves with
    /// `--keep-files`.
    pub(super) fn notifies(&self, module: &str) -> bool {
        self.exists(module) || self.cause(module) != ChangeCause::Keep
    }

    /// Whether this path has left the module with `--keep-files`.
    pub(super) fn is_kept_by_operator(&self, module: &str, path: &FilePath) -> bool {
        self.arrivals.get(module).is_some_and(|arrival| arrival.transition.keeps(self.planned_path(path)))
    }

    /// Whether a rollback takes this path away from the module.
    pub(super) fn is_path_rolled_back(&self, module: &str, path: &FilePath) -> bool {
        self.arrivals.get(module).is_some_and(|arrival| arrival.transition.undoes(self.planned_path(path)))
    }

    pub(super) fn starts_unit(&self, unit: &str) -> bool {
        self.iter().flat_map(|module| module.actions()).any(|action| action.started_unit() == Some(unit))
    }

    /// The module that may write a path: one that it was handed to, or else the `holder` that has written it,
    /// or else the first by name.
    pub(super) fn owner(
        &self,
        path: &FilePath,
        holder: Option<&str>,
    ) -> Option<(&EnginePlan, &DeclaredFile)> {
        self.claimants(path).min_by_key(|(claimant, _)| {
            let is_displaced =
                self.claimants(path).any(|(other, _)| self.is_taking_over(other, claimant, path));
            let is_holder = holder == Some(claimant.module.as_str());
            // `false` sorts first, and the claimants are already in the order of their names.
            (is_displaced, !is_holder)
        })
    }

    /// Finds a requested file in its plan.
    ///
    /// # Errors
    /// [`FileCode::NotDeclared`] and [`FileCode::PathTaken`].
    pub(super) fn access(
        &self,
        plan: &EnginePlan,
        path: &FilePath,
        holder: Option<&str>,
    ) -> Result<PathAccess<'_>, FileFailure> {
        let not_declared = |reason: &str| FileFailure::new(FileCode::NotDeclared, reason);
        let taken =
            |by| FileFailure::new(FileCode::PathTaken, format!("the path belongs to the module {by}"));

        let (owner, file) =
            self.owner(path, holder).ok_or_else(|| not_declared("no module's plan lists this path"))?;
        if !self.lists_path(&plan.module, path) {
            return Err(not_declared("the module's plan does not list this path"));
        }

        // A plan that can't be read may still list the path.
        if let Some(holder) = holder
            && self.is_unreadable(holder)
        {
            return Err(taken(holder));
        }
        if owner.module == plan.module {
            return Ok(PathAccess::Write(file));
        }

        // After a rollback, no further plan is on its way that would drop the path. So this is a lasting
        // conflict, which must be reported.
        let is_moving =
            self.is_taking_over(owner, plan, path) && self.cause(&owner.module) != ChangeCause::Rollback;
        if is_moving { Ok(PathAccess::MovedTo(&owner.module)) } else { Err(taken(&owner.module)) }
    }

    /// Whether the module certainly no longer declares the path.
    pub(super) fn has_dropped(&self, module: &str, path: &FilePath) -> bool {
        !self.is_unreadable(module) && !self.lists_path(module, path)
    }

    /// Whether a file of this module must stay, because some module declares it or is about to.
    pub(super) fn must_keep_file(&self, module: &str, path: &FilePath) -> bool {
        self.is_awaited(module, path) || self.is_unreadable(module) || self.claimants(path).next().is_some()
    }

    /// Whether a handover of the path is still open. A receiver may have passed the path on before it wrote
    /// the file, so the handovers of receivers count too.
    fn is_awaited(&self, holder: &str, path: &FilePath) -> bool {
        let mut givers = vec![holder];
        let mut visited = BTreeSet::from([holder]);

        while let Some(giver) = givers.pop() {
            let given = self.arrivals.get(giver).into_iter().flat_map(|arrival| &arrival.transition.gives);
            for handover in given.filter(|handover| handover.covers(self.planned_path(path))) {
                if self.is_handover_open(handover) {
                    return true;
                }
                if visited.insert(&handover.module) {
                    givers.push(&handover.module);
                }
            }
        }
        false
    }

    /// A handover is open while it isn't known whether the receiver wants the path, and if the receiver was
    /// rolled back, because the move is then being undone.
    fn is_handover_open(&self, handover: &Handover) -> bool {
        !self.has_arrived(handover)
            || self.is_unreadable(&handover.module)
            || self.cause(&handover.module) == ChangeCause::Rollback
    }

    /// Whether `taker` was handed the path by `from`, whose own new assignment hasn't arrived yet.
    fn is_taking_over(&self, taker: &EnginePlan, from: &EnginePlan, path: &FilePath) -> bool {
        let Some(arrival) = self.arrivals.get(&taker.module) else { return false };
        let mut handovers = arrival.transition.takes.iter().filter(|handover| handover.module == from.module);
        handovers.any(|handover| !self.has_arrived(handover) && handover.covers(self.planned_path(path)))
    }

    /// Whether the other module's side of a handover has reached this machine.
    fn has_arrived(&self, handover: &Handover) -> bool {
        self.arrivals.get(&handover.module).is_some_and(|arrival| arrival.serial >= handover.serial)
    }

    fn lists_path(&self, module: &str, path: &FilePath) -> bool {
        self.claimants(path).any(|(claimant, _)| claimant.module == module)
    }

    fn is_unreadable(&self, module: &str) -> bool {
        self.get(module).is_some_and(|plan| plan.files.is_none())
    }

    /// The path as plans have it, without the directory that `--prefix` puts in front of all paths.
    pub(super) fn planned_path<'a>(&self, path: &'a FilePath) -> &'a str {
        path.as_str().strip_prefix(&self.prefix).unwrap_or(path.as_str())
    }
}
