//! Plans the change that a request asks for, has it carried out, and says what became of each file.
//!
//! New content and the removal of files that have left the plan are one [`Change`], so that a module never
//! has a mix of versions. Start reading at [`FileWriter::write`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure, FileReply, RenderedFile};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::rollout::ShortDigest;

use super::database::{DatabaseBatch, DatabaseError, DatabaseStore, EngineDatabase};
use super::disk::{Accounts, DirectoryCache, FilePath, Roots, sweep};
use super::job::{Change, FileChange, Job};
use super::module_plan::{EnginePlan, EnginePlans};
use super::removal::RemovedFile;
use super::validation::Verdicts;

/// Writes and removes files, and records everything in the database.
pub(super) struct FileWriter {
    pub(super) store: DatabaseStore,
    pub(super) roots: Roots,
    pub(super) accounts: Accounts,
    /// The results of removals, until the service takes them for its log.
    pub(super) removed: Vec<RemovedFile>,
    /// Why files that have left their plan are still there.
    pub(super) failed_removals: BTreeMap<FilePath, FileFailure>,
}

/// What a module's files should become, with what the service has found out for them.
pub(super) struct ModuleRequest {
    /// The engine's copies of all modules' plans.
    pub plans: Arc<EnginePlans>,
    /// The plan of this module.
    pub plan: Arc<EnginePlan>,
    pub kind: RequestKind,
    /// The contents from the client.
    pub files: Vec<RenderedFile>,
    /// It is a rollback or the loss of the whole module, which no `validate` command can refuse.
    pub overrides_validation: bool,
    /// The results of the module's `validate` commands.
    pub verdicts: Verdicts,
    /// Units that the plan newly starts, and that are not running.
    pub stopped_units: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// Writes the client's files, and removes those that have left the plan.
    Write,
    /// Removes the files for which no write is expected.
    Removal,
    /// Brings back the files of the current revision's checkpoint.
    Checkpoint,
}

impl ModuleRequest {
    pub(super) const fn new(
        plans: Arc<EnginePlans>,
        plan: Arc<EnginePlan>,
        files: Vec<RenderedFile>,
    ) -> Self {
        Self {
            plans,
            plan,
            kind: RequestKind::Write,
            files,
            overrides_validation: false,
            verdicts: Verdicts::new(),
            stopped_units: BTreeSet::new(),
        }
    }

    pub(super) fn removal(plans: Arc<EnginePlans>, module: &str) -> Self {
        let plan = plans.get(module).cloned();
        let plan = plan.unwrap_or_else(|| Arc::new(EnginePlan::unassigned(module.to_owned())));

        let overrides_validation = !plan.exists;
        Self { kind: RequestKind::Removal, overrides_validation, ..Self::new(plans, plan, Vec::new()) }
    }

    pub(super) fn checkpoint(plans: Arc<EnginePlans>, plan: Arc<EnginePlan>) -> Self {
        Self {
            kind: RequestKind::Checkpoint,
            overrides_validation: true,
            ..Self::new(plans, plan, Vec::new())
        }
    }
}

impl FileWriter {
    pub(super) const fn new(store: DatabaseStore, roots: Roots, accounts: Accounts) -> Self {
        Self { store, roots, accounts, removed: Vec::new(), failed_removals: BTreeMap::new() }
    }

    pub(super) const fn database(&self) -> &EngineDatabase {
        self.store.database()
    }

    /// Removes temporary files that a killed engine left behind. Returns their number.
    pub(super) fn sweep(&self) -> usize {
        let database = self.database();
        let unfinished = database.changes().flat_map(|(_, record)| &record.steps).map(|step| &step.path);

        let mut swept = 0;
        let mut swept_directories = BTreeSet::new();
        for path in
            database.files().map(|(path, _)| path).chain(database.paths_without_record()).chain(unfinished)
        {
            let is_new_directory = swept_directories.insert(path.directory_parts());
            if !is_new_directory {
                continue;
            }

            match sweep(path) {
                Ok(count) => swept += count,
                Err(error) => tracing::warn!(%path, %error, "could not look for leftover temporary files"),
            }
        }
        swept
    }

    /// Forgets the files that an earlier run staged for validation, after [`Self::sweep`] has removed them.
    pub(crate) fn forget_candidates(&mut self) -> Result<(), DatabaseError> {
        let candidates = self
            .database()
            .paths_without_record()
            .filter(|path| self.database().leftover_original(path).is_none());
        let histories = candidates.map(|path| (path.clone(), None)).collect();
        self.store.write_batch(DatabaseBatch { histories, ..DatabaseBatch::default() })?;
        self.remove_directories()
    }

    /// Carries out a request. Returns the results in its order, followed by those of paths without content, and
    /// of removals that need attention.
    ///
    /// If one file isn't valid or can't be changed, no file gets new content or is removed. Files that were
    /// changed locally are still restored.
    ///
    /// # Errors
    /// [`DatabaseError`]. A change that can't be recorded is undone.
    pub(super) fn write(&mut self, request: &ModuleRequest) -> Result<Vec<FileReply>, DatabaseError> {
        let module = &request.plan.module;
        let settled = self.undo_unfinished(module, &mut DirectoryCache::default());

        let mut change = self.plan_change(request);
        for file in &mut change.files {
            request.apply_verdict(file);
        }
        if let Err(failure) = &settled {
            change.fail_all(failure);
            return Ok(self.replies(request, change));
        }
        self.commit(&mut change)?;

        let has_removals = change.files.iter().any(|file| file.is_removal);
        if change.failure().is_some() {
            self.hold_back(request, &mut change)?;
        } else if request.kind == RequestKind::Write {
            // This version could be written, so a rollback to it needs no saved files.
            self.end_checkpoint(module, ShortDigest::from(&request.plan.digest))?;
            self.store.edit_change(module, |record| record.is_rollback_due = false)?;
        }
        if has_removals {
            self.remove_directories()?;
        }

        self.store.remove_unused_large_copies();
        Ok(self.replies(request, change))
    }

    /// Works out what becomes of each file, without changing any.
    pub(super) fn plan_change(&self, request: &ModuleRequest) -> Change {
        let ModuleRequest { plans, plan, .. } = request;
        let leaving = match request.kind {
            RequestKind::Write => self.leaving_files(plans, &plan.module),
            RequestKind::Removal => {
                self.files_to_remove_without_request(plans).remove(&plan.module).unwrap_or_default()
            }
            RequestKind::Checkpoint => return self.plan_checkpoint(request),
        };

        let mut change = Change::new(&plan.module);
        let mut removals = self.plan_removals(&mut change.directories, request, &leaving);
        let declared = || plan.files.iter().flatten();
        let needing_room = declared().filter(|file| file.write.has_content() || file.write.is_link());
        let freed =
            self.mark_obstacles(&mut removals, &needing_room.map(|file| &file.path).collect::<Vec<_>>());

        for requested in &request.files {
            let job = self.plan(&mut change.directories, request, requested, &freed);
            change.files.push(FileChange::write(&requested.path, job));
        }
        for file in declared().filter(|file| !file.write.has_content() && request.kind == RequestKind::Write)
        {
            let job = self.plan_without_content(&mut change.directories, request, &file.path, &freed);
            change.files.push(FileChange::write(file.path.as_str(), job));
        }
        change.files.extend(removals);
        change
    }

    /// After a change has failed: fails all files that would get new content, and forgets the removals. The
    /// other files aren't part of the change, so each is restored on its own.
    fn hold_back(&mut self, request: &ModuleRequest, change: &mut Change) -> Result<(), DatabaseError> {
        let Some((path, failure)) = change.failure() else { return Ok(()) };
        let reason = format!("not written, because {path} of the same module cannot be changed: {failure}");
        let held_back = FileFailure::new(FileCode::Io, reason);
        let is_new = |job: &Job| matches!(job.action, Action::Written | Action::Seeded);

        change.files.retain(|file| !file.is_removal || file.job.is_err());
        // The requested files come first, in the order of the request.
        let mut requested = request.files.iter();
        for file in &mut change.files {
            let requested = requested.next();
            let Ok(job) = &file.job else { continue };

            let is_drifted_link = request.kind == RequestKind::Write
                && job.action == Action::Restored
                && job.next.as_ref().is_some_and(|entry| entry.record.write.is_link());

            let mut single_file_change = Change::new(&change.module);
            let directories = &mut single_file_change.directories;
            let job = if let Some(requested) = requested.filter(|_| !is_new(job)) {
                self.plan(directories, request, requested, &BTreeSet::new())
            } else if is_drifted_link {
                self.plan_without_content(directories, request, &job.path, &BTreeSet::new())
            } else {
                file.attempt(|job| if job.changes_file() { Err(held_back.clone()) } else { Ok(()) });
                continue;
            };
            let mut restoration = FileChange::write(&file.path, job);
            restoration.attempt(|job| if is_new(job) { Err(held_back.clone()) } else { Ok(()) });
            request.apply_verdict(&mut restoration);

            // The steps of a change that could not be undone must stay in the database.
            let has_no_unfinished_change = self.database().change_of(&change.module).steps.is_empty();
            restoration.attempt(|_| if has_no_unfinished_change { Ok(()) } else { Err(held_back.clone()) });

            single_file_change.files.push(restoration);
            self.commit(&mut single_file_change)?;
            if let Some(result) = single_file_change.files.pop() {
                *file = result;
            }
        }
        Ok(())
    }

    fn replies(&mut self, request: &ModuleRequest, change: Change) -> Vec<FileReply> {
        let mut replies = Vec::new();
        for mut file in change.files {
            if let Ok(job) = &file.job {
                self.failed_removals.remove(&job.path);
            }
            if file.is_removal {
                self.note_removal(&change.module, &mut file);
            }

            let is_plain_removal = file.is_removal && file.job.as_ref().is_ok_and(|job| job.note.is_none());
            if !is_plain_removal || request.kind == RequestKind::Checkpoint {
                replies.push(reply(file));
            }
        }
        replies
    }
}

/// What the client is told about a file.
fn reply(FileChange { path, job, .. }: FileChange) -> FileReply {
    let note = job.as_ref().ok().and_then(|job| job.note.clone());
    let (action, sha256, err) = match job {
        // A seed file only gets its first content from the engine, so one that existed wasn't checked.
        Ok(Job { action: Action::Kept, .. }) => (Some(Action::Kept), None, None),
        Ok(Job { action, sha256, .. }) => (Some(action), (!sha256.is_empty()).then_some(sha256), None),
        Err(failure) => (None, None, Some(failure)),
    };
    FileReply { path, action, sha256, err, note }
}

pub(super) fn digest(content: &[u8]) -> String {
    Digest::of(content).hex()
}
