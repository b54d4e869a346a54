//! The change of one file, from its staging to its place on disk. Writes and removals are both such jobs.
//!
//! A job is *planned* without a change in the target's folder, so that it can be validated first. The jobs of
//! a request then go through the same steps together: [`Job::stage`], which writes the new content into a
//! temporary file, [`sync_files`], a record in the ledger, [`Job::place`], and [`sync_folders`].

use std::collections::HashMap;
use std::sync::Arc;

use super::disk::{
    FileAttributes, FilePath, FolderCache, OpenFolder, StagedFile, UnsyncedFile, remove_file, sync_all,
};
use super::ledger::{EngineLedger, FileEntry, FileHistory, FileState, LedgerStore};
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
    /// The original that the ledger keeps for the path while that has no entry: before the job, and after it.
    pub kept: Option<FileHistory>,
    pub kept_next: Option<FileHistory>,
    /// The restarts, reloads and commands that follow if the file changes.
    pub notifications: Vec<OnChange>,
    /// A remark for the module's report.
    pub note: Option<String>,
    /// SHA-256 of the whole file, in hexadecimal.
    pub sha256: String,
    /// What becomes of a file that no module declares any more. Writes don't use it.
    pub removal: RemovalOutcome,
    /// What the file becomes, until it is staged.
    pub content: Option<NewContent>,
    /// The folder in which the file was found or staged, if it has to be written.
    pub folder: Option<Arc<OpenFolder>>,
    unsynced: Option<UnsyncedFile>,
    /// The new content after it was synced.
    staged: Option<StagedFile>,
}

pub(super) struct NewContent {
    pub file: FileState,
    /// Decides the mode of folders that are created for it.
    pub is_private: bool,
}

/// A job, or why it can't be done.
pub(super) type JobResult = Result<Job, FileFailure>;

impl Job {
    /// A job that changes nothing.
    pub fn new(ledger: &EngineLedger, path: FilePath) -> Self {
        let previous = ledger.entry(&path);
        let kept = ledger.kept_original(&path).cloned();

        Self {
            path,
            action: Action::Kept,
            intent: previous.clone(),
            next: previous.clone(),
            previous,
            kept_next: kept.clone(),
            kept,
            notifications: Vec::new(),
            note: None,
            sha256: String::new(),
            removal: RemovalOutcome::Absent,
            content: None,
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

    /// Writes the new content into a temporary file, and creates the folders that it needs.
    pub fn stage(mut self, store: &LedgerStore, folders: &mut FolderCache) -> JobResult {
        let Some(NewContent { file, is_private }) = self.content.take() else { return Ok(self) };

        // Programs must be able to reach the file, but other users can't list the folder of a secret.
        let mode = if is_private { 0o711 } else { 0o755 };
        let folder = match self.folder.take() {
            Some(folder) => folder,
            None => folders.open_or_make(&self.path, FileAttributes { mode, ..file.attributes })?,
        };

        self.unsynced = Some(store.stage_any(&folder, &self.path, &file)?);
        self.folder = Some(folder);
        Ok(self)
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
            self.action = Action::Kept;
            self.next.clone_from(&self.previous);
            self.kept_next.clone_from(&self.kept);
            self.notifications.clear();
            self.note = None;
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
