//! The change of one file, from its staging to its place on disk. Writes and removals are both such jobs.
//!
//! *Staging* writes the new content into a temporary file beside the target. The jobs of a request then go
//! through the same steps together: [`sync_files`], a record in the *ledger* (the engine's database),
//! [`Job::place`], and [`sync_folders`].

use std::collections::HashMap;
use std::sync::Arc;

use super::disk::{FilePath, OpenFolder, StagedFile, UnsyncedFile, remove_file, sync_all};
use super::ledger::FileEntry;
use super::removal::RemovalOutcome;
use crate::wire::fill::FileFailure;
use crate::wire::plan::OnChange;
use crate::wire::report::Action;

pub(super) struct Job {
    pub path: FilePath,
    /// What happens to the file. It is `Unchanged` if it is correct already, and `Kept` if it is left alone
    /// whatever its content.
    pub action: Action,
    /// The ledger's entry before the job.
    pub previous: Option<FileEntry>,
    /// The entry while either version may be on disk. With it, the job can be repeated after a crash.
    pub intent: Option<FileEntry>,
    /// The entry after the job.
    pub next: Option<FileEntry>,
    /// The restarts, reloads and commands that follow if the file changes.
    pub notifications: Vec<OnChange>,
    /// A remark for the module's report.
    pub note: Option<String>,
    /// SHA-256 of the whole file, in hexadecimal.
    pub sha256: String,
    /// What becomes of a file that no module declares any more. Writes don't use it.
    pub removal: RemovalOutcome,
    /// The folder and the new content, if the file has to be written.
    pub folder: Option<Arc<OpenFolder>>,
    pub unsynced: Option<UnsyncedFile>,
    /// The new content after it was synced.
    staged: Option<StagedFile>,
}

/// A job, or why it can't be done.
pub(super) type JobResult = Result<Job, FileFailure>;

impl Job {
    /// A job that changes nothing.
    pub fn new(path: FilePath, previous: Option<FileEntry>) -> Self {
        Self {
            path,
            action: Action::Kept,
            intent: previous.clone(),
            next: previous.clone(),
            previous,
            notifications: Vec::new(),
            note: None,
            sha256: String::new(),
            removal: RemovalOutcome::Absent,
            folder: None,
            unsynced: None,
            staged: None,
        }
    }

    pub const fn changes_file(&self) -> bool {
        !matches!(self.action, Action::Unchanged | Action::Kept)
    }

    /// Folders that were created for this file.
    pub fn new_folders(&self) -> impl Iterator<Item = FilePath> {
        let made = self.folder.iter().flat_map(|folder| &folder.made);
        made.filter_map(|made| FilePath::parse(made).ok())
    }

    /// Changes the target. New content is only durable once the folder is synced.
    pub fn place(&mut self) -> Result<(), FileFailure> {
        if self.action == Action::Removed {
            return remove_file(&self.path).map(drop);
        }

        let Some(staged) = self.staged.take() else { return Ok(()) };
        if self.action != Action::Seeded {
            return staged.replace();
        }

        // A seed file is only initial content, and must never replace a file.
        let is_created = staged.create()?;
        if !is_created {
            // Its program has created the file in the meantime.
            *self = Self::new(self.path.clone(), self.previous.take());
        }
        Ok(())
    }
}

/// Syncs all staged files together.
pub(super) fn sync_files(jobs: &mut [JobResult]) {
    let mut files = Vec::new();
    let mut writing = Vec::new();
    for result in jobs {
        let Ok(job) = result.as_mut() else { continue };
        let Some(file) = job.unsynced.take() else { continue };
        files.push(file);
        writing.push(result);
    }

    for (result, synced) in writing.into_iter().zip(sync_all(files)) {
        let Ok(job) = result else { continue };
        match synced {
            Ok(staged) => job.staged = Some(staged),
            Err(failure) => *result = Err(failure),
        }
    }
}

/// Syncs each folder with a placed file once.
pub(super) fn sync_folders(jobs: &mut [JobResult]) {
    let mut synced = HashMap::new();
    for result in jobs {
        let Ok(Job { folder: Some(folder), .. }) = result else { continue };
        let outcome = synced.entry(Arc::as_ptr(folder)).or_insert_with(|| folder.sync());
        if let Err(failure) = outcome {
            *result = Err(failure.clone());
        }
    }
}
