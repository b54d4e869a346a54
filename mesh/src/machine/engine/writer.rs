//! Writes files to disk and records them in the ledger.
//!
//! Each file is a [`Job`]. It is first *staged* as a temporary file beside its target, then recorded together
//! with the programs to notify, and only then *placed*. So after a crash, the ledger knows of every file that
//! may have changed. Start reading at [`FileWriter::write`].
//!
//! All files of a request are staged before any target is replaced, so that a module never has a mix of
//! versions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::declaration::{Declaration, Declarations};
use super::disk::{Accounts, FilePath, FolderCache, Roots, sweep};
use super::job::{Job, JobResult, sync_files, sync_folders};
use super::ledger::{EngineLedger, LedgerBatch, LedgerChange, LedgerError, LedgerStore, PendingAction};
use super::obstacles::Obstacles;
use super::program::stop;
use super::removal::RemovedFile;
use super::validation::Verdicts;
use crate::wire::fill::{FileCode, FileFailure, FileReply, FillFile};
use crate::wire::plan::{Digest, OnChange};
use crate::wire::report::Action;
use crate::wire::rollout::TextId;

/// Writes and removes files, and records everything in the ledger.
pub struct FileWriter {
    pub(super) store: LedgerStore,
    pub(super) roots: Roots,
    pub(super) accounts: Accounts,
    /// The results of removals, until the service takes them for its log.
    pub(super) removed: Vec<RemovedFile>,
    /// Why files that have left their plan are still there.
    pub(super) failed_removals: BTreeMap<FilePath, FileFailure>,
}

/// The requested files of one module, with what the service has found out for them.
pub(super) struct ModuleRequest {
    /// The engine's copies of all modules' plans.
    pub declarations: Arc<Declarations>,
    /// The plan of this module.
    pub declaration: Arc<Declaration>,
    pub files: Vec<FillFile>,
    /// The results of the module's `validate` commands.
    pub verdicts: Verdicts,
    /// Units that the plan newly starts, and that are not running.
    pub stopped_units: BTreeSet<String>,
}

impl ModuleRequest {
    pub const fn new(
        declarations: Arc<Declarations>,
        declaration: Arc<Declaration>,
        files: Vec<FillFile>,
    ) -> Self {
        Self { declarations, declaration, files, verdicts: Verdicts::new(), stopped_units: BTreeSet::new() }
    }
}

impl FileWriter {
    pub const fn new(store: LedgerStore, roots: Roots, accounts: Accounts) -> Self {
        Self { store, roots, accounts, removed: Vec::new(), failed_removals: BTreeMap::new() }
    }

    pub const fn ledger(&self) -> &EngineLedger {
        self.store.ledger()
    }

    /// Removes temporary files that a killed engine left behind. Returns their number.
    pub fn sweep(&self) -> usize {
        let mut swept = 0;
        let mut seen = BTreeSet::new();
        for path in self.ledger().files().map(|(path, _)| path).chain(self.ledger().unrecorded()) {
            let is_new_folder = seen.insert(path.folder_parts());
            if !is_new_folder {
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
    pub fn forget_candidates(&mut self) -> Result<(), LedgerError> {
        let candidates =
            self.ledger().unrecorded().filter(|path| self.ledger().kept_original(path).is_none());
        let histories = candidates.map(|path| (path.clone(), None)).collect();
        self.store.write_batch(LedgerBatch { histories, ..LedgerBatch::default() })?;
        self.remove_folders()
    }

    /// Writes the requested files of one module, and removes those that have left its plan. Returns the
    /// results in the order of the request, followed by those of removals that need attention.
    ///
    /// All files are staged before any target is replaced. If one can't be staged or isn't valid, no file
    /// gets new content or is removed, so that a module never has a mix of versions. Files that were changed
    /// locally are still restored.
    ///
    /// # Errors
    /// [`LedgerError`]. Every file is recorded before it is placed.
    pub(super) fn write(&mut self, request: &ModuleRequest) -> Result<Vec<FileReply>, LedgerError> {
        let module = &request.declaration.module;
        let mut folders = FolderCache::default();

        let obstacles = self.obstacles(request);
        let mut jobs = self.plan_valid(&mut folders, request, &obstacles);
        if !obstacles.files.is_empty() && jobs.iter().all(Result::is_ok) {
            self.remove(&request.declarations, module, &obstacles.files)?;
            folders = FolderCache::default();
            jobs = self.plan_valid(&mut folders, request, &Obstacles::default());
        }

        let stage = |job: JobResult| job?.stage(&self.store, &mut folders);
        let mut jobs: Vec<_> = jobs.into_iter().map(stage).collect();
        drop(folders);
        let new_folders = jobs.iter().flatten().flat_map(Job::new_folders).collect();

        sync_files(&mut jobs);
        hold_back_after_failure(&mut jobs, &request.files);
        self.commit(module, &mut jobs, new_folders)?;

        let results = request.files.iter().zip(jobs);
        let mut replies: Vec<_> = results.map(|(requested, job)| reply(&requested.path, job)).collect();
        if replies.iter().all(|reply| reply.err.is_none()) {
            // This version could be written, so a rollback to it needs no saved files.
            self.end_checkpoint(module, TextId::from(&request.declaration.plan))?;
            let leaving = self.leaving(&request.declarations, module);
            replies.extend(self.remove(&request.declarations, module, &leaving)?);
        } else {
            // Staging may have created folders that now stay empty.
            self.remove_folders()?;
        }

        // Deletes the saved copies of large files that the ledger no longer refers to.
        self.store.sweep_large();
        Ok(replies)
    }

    /// Plans the requested files. If one fails or wasn't accepted, so do all that would get new content.
    fn plan_valid(
        &self,
        folders: &mut FolderCache,
        request: &ModuleRequest,
        obstacles: &Obstacles,
    ) -> Vec<JobResult> {
        let plan = |requested| {
            let job = self.plan(folders, request, requested, obstacles)?;
            request.check_verdict(&job)?;
            Ok(job)
        };

        let mut jobs: Vec<_> = request.files.iter().map(plan).collect();
        hold_back_after_failure(&mut jobs, &request.files);
        jobs
    }

    /// Records the jobs, changes their files, and then records what has really happened.
    pub(super) fn commit(
        &mut self,
        module: &str,
        jobs: &mut [JobResult],
        new_folders: BTreeSet<FilePath>,
    ) -> Result<(), LedgerError> {
        // Save the present files for a rollback to an earlier version that could not be written.
        self.extend_checkpoints(module, jobs)?;
        let new_actions = self.record(module, jobs, new_folders)?;

        let mut corrections = LedgerBatch::default();
        let mut needed = BTreeSet::new();
        for result in &mut *jobs {
            let Ok(job) = result else { continue };
            if let Err(failure) = job.place() {
                corrections.set(self.ledger(), &job.path, job.previous.as_ref(), job.kept.as_ref());
                *result = Err(failure);
            } else {
                // Notify the program even if the folder can't be synced: it already sees the new file.
                needed.extend(job.notifications.iter().cloned());
                corrections.set(self.ledger(), &job.path, job.next.as_ref(), job.kept_next.as_ref());
                self.failed_removals.remove(&job.path);
            }
        }
        sync_folders(jobs);

        // A program needn't be notified if none of its files was placed after all.
        let needless = new_actions.into_iter().filter(|pending| !needed.contains(&pending.action));
        corrections.changes.extend(needless.map(LedgerChange::Done));
        self.store.write_batch(corrections)
    }

    /// Records the files to be placed and the programs to notify, in one transaction. Returns the actions
    /// that weren't already pending.
    pub(super) fn record(
        &mut self,
        module: &str,
        jobs: &[JobResult],
        new_folders: BTreeSet<FilePath>,
    ) -> Result<Vec<PendingAction>, LedgerError> {
        let mut batch = LedgerBatch::default();
        let mut actions = BTreeSet::new();
        for job in jobs.iter().flatten() {
            // A crash may come before or after the file is placed. The intent is an entry that is right in
            // both cases; `commit` replaces it with `next`, or after a failure with `previous`.
            batch.set(self.ledger(), &job.path, job.intent.as_ref(), job.kept.as_ref());
            actions.extend(job.notifications.iter().cloned());
        }
        batch.changes.extend(new_folders.into_iter().map(new_folder));

        let number = self.ledger().next_number();
        let pending = |action| PendingAction { module: module.to_owned(), action, number };
        // An action that starts a unit cancels a stop that is still pending.
        let outdated_stops = actions.iter().filter_map(OnChange::started_unit).map(stop);
        batch.changes.extend(outdated_stops.map(pending).map(LedgerChange::Done));
        batch.changes.extend(actions.iter().cloned().map(pending).map(LedgerChange::Pending));

        // `commit` may cancel the returned actions, which must not happen to those of an earlier write.
        for known in self.ledger().pending_of(module) {
            actions.remove(&known.action);
        }
        self.store.write_batch(batch)?;
        Ok(actions.into_iter().map(pending).collect())
    }

    /// Marks actions as done.
    ///
    /// # Errors
    /// [`LedgerError`]. The programs are then notified again.
    pub fn complete(&mut self, done: Vec<PendingAction>) -> Result<(), LedgerError> {
        self.store.write(done.into_iter().map(LedgerChange::Done).collect())
    }
}

/// If a file has failed, fails all that would get new content.
fn hold_back_after_failure(jobs: &mut [JobResult], request: &[FillFile]) {
    let failed = request.iter().zip(&*jobs).find_map(|(file, job)| Some((&file.path, job.as_ref().err()?)));
    let Some((path, failure)) = failed else { return };

    let reason = format!("not written, because {path} of the same module cannot be written: {failure}");
    for result in jobs {
        if let Ok(Job { action: Action::Written | Action::Seeded, .. }) = result {
            *result = Err(FileFailure::new(FileCode::Io, reason.clone()));
        }
    }
}

/// What the client is told about a file.
pub(super) fn reply(path: &str, result: JobResult) -> FileReply {
    let note = result.as_ref().ok().and_then(|job| job.note.clone());
    let (action, sha256, err) = match result {
        // A seed file only gets its first content from the engine, so one that existed wasn't checked.
        Ok(Job { action: Action::Kept, .. }) => (Some(Action::Kept), None, None),
        Ok(Job { action, sha256, .. }) => (Some(action), Some(sha256), None),
        Err(failure) => (None, None, Some(failure)),
    };
    FileReply { path: path.to_owned(), action, sha256, err, note }
}

/// Records a folder as created by the engine.
const fn new_folder(path: FilePath) -> LedgerChange {
    LedgerChange::Folder { path, is_ours: true }
}

pub(super) fn digest(content: &[u8]) -> String {
    Digest::of(content).hex()
}
