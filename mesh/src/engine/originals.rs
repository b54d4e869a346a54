//! Keeps the original of a file that was deleted with its module, and brings it back on request.
//!
//! The database keeps such an original until it is back in its place, or until a module finds another file there,
//! which is then the machine's own. A module that finds none inherits it.

use quartermaster_mesh_proto::plan::WriteMode;
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::transition::ChangeCause;

use super::database::{FileEntry, FileHistory, Original};
use super::disk::{ExistingFile, FilePath, OpenDirectory};
use super::job::{Job, JobResult};
use super::module_plan::EnginePlans;
use super::program::daemon_reload_for;
use super::removal::RemovalOutcome;
use super::writer::FileWriter;

/// What stays in the database if a file goes without getting its original back.
pub(super) fn leftover_original(FileEntry { record, history }: &FileEntry) -> Option<FileHistory> {
    matches!(history.original, Original::Saved(_)).then(|| FileHistory {
        original: history.original.clone(),
        on_change: history.on_change.clone(),
        validate: history.validate.clone(),
        // A file that was declared absent was deleted on purpose, so no later command brings it back.
        left_by: (record.write != WriteMode::Absent).then(|| record.module.clone()),
        ..FileHistory::default()
    })
}

impl FileWriter {
    /// The module that has deleted this file, if an operator has asked for its originals since.
    pub(super) fn module_awaiting_original(&self, plans: &EnginePlans, path: &FilePath) -> Option<&String> {
        let module = self.database().leftover_original(path)?.left_by.as_ref()?;

        let is_asked = plans.cause(module) == ChangeCause::Restore && !plans.exists(module);
        let is_free = plans.claimants(path).next().is_none();
        (is_asked && is_free).then_some(module)
    }

    /// Makes the job put the kept original back. It never replaces a file.
    pub(super) fn plan_restore_original(&self, mut job: Job) -> JobResult {
        let Some(FileHistory { original: Original::Saved(saved), on_change, validate, .. }) =
            &job.leftover_original
        else {
            return Ok(job);
        };

        let is_taken = match OpenDirectory::open(&job.path)? {
            // Whatever is not a regular file takes the place too.
            Some(directory) => !matches!(ExistingFile::open(&directory, job.path.name()), Ok(None)),
            None => false,
        };
        if is_taken {
            job.removal = RemovalOutcome::Left;
            job.next_leftover_original =
                job.leftover_original.clone().map(|kept| FileHistory { left_by: None, ..kept });
            return Ok(job);
        }

        let file = self.store.load(saved)?;
        job.notifications = on_change.iter().cloned().chain(daemon_reload_for(job.path.as_str())).collect();
        job.validate.clone_from(validate);
        job.action = Action::Seeded;
        job.removal = RemovalOutcome::Restored;
        job.sha256 = file.sha256();
        job.content = Some(file);
        job.next_leftover_original = None;
        Ok(job)
    }
}
