//! Tracks which files have changed without their programs having been notified.
//!
//! The database has a pending action for each program, and lists the files that wait for it. The action of such a
//! file follows the module's current plan, so correcting `on-change` takes effect without another change of the
//! file. A file that has left the plan keeps its last action.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::plan::{OnChange, ProgramName};

use super::database::{
    DatabaseBatch, DatabaseChange, DatabaseError, EngineDatabase, PendingAction, UnitRecord, UnnotifiedFile,
};
use super::job::Change;
use super::module_plan::{EnginePlan, EnginePlans};
use super::program::daemon_reload;
use super::writer::FileWriter;

/// By path.
type UnnotifiedFiles = BTreeMap<String, UnnotifiedFile>;

/// Whether a plan can name the action. The engine's own, such as `daemon-reload`, belong to no file.
fn can_be_in_plan(action: &OnChange) -> bool {
    action.unit().is_some() || action.planned_command().is_some()
}

fn concerns(action: &OnChange, unit: &str) -> bool {
    action.program() == Some(ProgramName::of_unit(unit))
}

fn actions_of(files: &UnnotifiedFiles) -> BTreeSet<&OnChange> {
    files.values().flat_map(|file| &file.actions).collect()
}

fn retain_pending(files: &mut UnnotifiedFiles, pending: &[PendingAction]) {
    files.retain(|_, file| {
        file.actions.retain(|action| pending.iter().any(|one| one.action == *action));
        !file.actions.is_empty()
    });
}

/// The files of a module whose programs have not been notified. Earlier releases stored only the action, which
/// then counts for all files that have it.
fn unnotified(database: &EngineDatabase, module: &str) -> UnnotifiedFiles {
    let pending = database.pending_of(module);
    let mut files = database.change_of(module).unnotified;
    retain_pending(&mut files, &pending);

    for PendingAction { action, .. } in pending {
        if actions_of(&files).contains(&action) {
            continue;
        }

        let planned = Some(action.clone());
        for (path, _) in database.files().filter(|(_, record)| record.module == module) {
            if database.history(path).is_some_and(|history| history.on_change == planned) {
                let new = || UnnotifiedFile { planned: planned.clone(), actions: BTreeSet::new() };
                files.entry(path.to_string()).or_insert_with(new).actions.insert(action.clone());
            }
        }
    }
    files
}

impl FileWriter {
    /// The module's unnotified files after a change, with the database's changes that make their actions
    /// pending.
    pub(super) fn pending_after(&self, change: &Change) -> (UnnotifiedFiles, Vec<DatabaseChange>) {
        let before = unnotified(self.database(), &change.module);
        let mut files = before.clone();
        let mut added = BTreeSet::new();

        for file in &change.files {
            let Ok(job) = &file.job else { continue };
            let mut actions: BTreeSet<_> = job.notifications.iter().cloned().collect();
            if actions.is_empty() && !job.changes_file() {
                continue;
            }

            let mut waiting = files.remove(job.path.as_str()).unwrap_or_default().actions;
            if !file.is_removal {
                // A rollback has nothing to tell a command that never accepted the change. A unit may be down.
                actions.retain(|action| {
                    let is_dropped =
                        action.planned_command().is_some() && job.planned.as_ref() != Some(action);
                    !(is_dropped && waiting.contains(action))
                });
                waiting.clear();
            }

            waiting.extend(actions.iter().filter(|action| can_be_in_plan(action)).cloned());
            if !waiting.is_empty() {
                let file = UnnotifiedFile { planned: job.planned.clone(), actions: waiting };
                files.insert(job.path.to_string(), file);
            }
            added.extend(actions);
        }

        let changes = self.pending_changes(&change.module, &before, &files, added);
        (files, changes)
    }

    /// Gives each unnotified file the action that the plan has for it now.
    pub(super) fn follow_plan(&mut self, plan: &EnginePlan) -> Result<(), DatabaseError> {
        let module = &plan.module;
        let before = unnotified(self.database(), module);
        let mut files = before.clone();
        let mut added = BTreeSet::new();

        for declared in plan.files.iter().flatten() {
            if let Some(file) = files.get_mut(declared.path.as_str())
                && file.planned != declared.on_change
            {
                file.planned.clone_from(&declared.on_change);
                file.actions = declared.on_change.iter().cloned().collect();
                added.extend(declared.on_change.clone());
            }
        }
        files.retain(|_, file| !file.actions.is_empty());

        let changes = self.pending_changes(module, &before, &files, added);
        let mut record = self.database().change_of(module);
        record.unnotified = files;

        let mut batch = DatabaseBatch { changes, ..DatabaseBatch::default() };
        batch.set_change(self.database(), module, record);
        self.store.write_batch(batch)
    }

    /// Makes the `added` actions pending, and drops those for which no file waits any more.
    fn pending_changes(
        &self,
        module: &str,
        before: &UnnotifiedFiles,
        after: &UnnotifiedFiles,
        added: BTreeSet<OnChange>,
    ) -> Vec<DatabaseChange> {
        let number = self.database().next_number();
        let pending = |action| PendingAction { module: module.to_owned(), action, number };

        let mut dropped: Vec<_> =
            actions_of(before).difference(&actions_of(after)).copied().cloned().collect();
        // An action that starts a unit cancels a stop that is still pending.
        dropped.extend(added.iter().filter_map(OnChange::started_unit).map(OnChange::stop));

        let done = dropped.into_iter().map(pending).map(DatabaseChange::Done);
        done.chain(added.into_iter().map(pending).map(DatabaseChange::Pending)).collect()
    }

    /// Makes actions of a module pending, although none of their files has changed.
    pub(super) fn add_pending(&mut self, module: &str, actions: Vec<OnChange>) -> Result<(), DatabaseError> {
        let number = self.database().next_number();
        let pending =
            |action| DatabaseChange::Pending(PendingAction { module: module.to_owned(), action, number });
        self.store.write(actions.into_iter().map(pending).collect())
    }

    /// Marks actions as done.
    ///
    /// # Errors
    /// [`DatabaseError`]. Commands then run again.
    pub(super) fn complete(&mut self, done: Vec<PendingAction>) -> Result<(), DatabaseError> {
        let mut by_module = BTreeMap::<_, Vec<_>>::new();
        for one in done {
            by_module.entry(one.module.clone()).or_default().push(one);
        }

        for (module, done) in by_module {
            let database = self.database();
            let mut left = database.pending_of(&module);
            left.retain(|one| {
                !done.iter().any(|done| done.action == one.action && done.number >= one.number)
            });

            let changes = done.into_iter().map(DatabaseChange::Done).collect();
            let mut batch = DatabaseBatch { changes, ..DatabaseBatch::default() };
            let mut record = database.change_of(&module);
            retain_pending(&mut record.unnotified, &left);
            record.started.retain(|started| {
                left.iter().any(|one| one.action.planned_command() == Some(started.words.as_slice()))
            });
            batch.set_change(database, &module, record);

            for (unit, record) in database.units() {
                if !left.iter().any(|one| concerns(&one.action, unit)) {
                    let mut record = record.clone();
                    record.delivered.remove(&module);
                    record.job.take_if(|job| job.module == module);
                    batch.set_unit(database, unit, record);
                }
            }
            self.store.write_batch(batch)?;
        }
        Ok(())
    }

    /// Forgets the pending actions of modules that were unassigned with `--keep-files`, and the records of
    /// units that no action names. systemd must still learn that unit files have changed.
    pub(super) fn drop_notifications(&mut self, plans: &EnginePlans) -> Result<(), DatabaseError> {
        let (kept, dropped): (Vec<_>, Vec<_>) = self
            .database()
            .all_pending()
            .partition(|pending| plans.notifies(&pending.module) || pending.action == daemon_reload());
        self.complete(dropped)?;

        // A plan that can't be read may name any unit.
        if plans.iter().any(|plan| plan.files.is_none()) {
            return Ok(());
        }

        let planned = plans.iter().flat_map(|plan| plan.actions());
        let named: BTreeSet<_> =
            planned.chain(kept.iter().map(|one| &one.action)).filter_map(OnChange::program).collect();

        let mut batch = DatabaseBatch::default();
        for (unit, _) in
            self.database().units().filter(|(unit, _)| !named.contains(&ProgramName::of_unit(unit)))
        {
            batch.set_unit(self.database(), unit, UnitRecord::default());
        }
        self.store.write_batch(batch)
    }
}
