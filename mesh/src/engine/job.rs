//! A change of a module's files, as a job for each file. Writes and removals are both such jobs.
//!
//! A job is *planned* without a change in the target's directory, so that it can be validated first. `placement`
//! then carries out all jobs of a change, or none.

use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::plan::OnChange;
use quartermaster_mesh_proto::report::Action;

use super::database::{DatabaseStore, EngineDatabase, FileEntry, FileHistory, FileState};
use super::disk::{
    DirectoryCache, FileAttributes, FilePath, OpenDirectory, StagedFile, UnsyncedFile, sync_all,
};
use super::removal::RemovalOutcome;

/// The files of one module that change together.
pub(super) struct Change {
    pub module: String,
    pub files: Vec<FileChange>,
    /// The directories stay open from planning to the end, so that no other user can exchange them in
    /// between.
    pub directories: DirectoryCache,
}

pub(super) struct FileChange {
    /// As it was requested, so it may not be valid.
    pub path: String,
    pub job: JobResult,
    /// The module gives the file up.
    pub is_removal: bool,
    /// If it fails, the other files still change.
    pub is_optional: bool,
}

/// A job, or why it can't be done.
pub(super) type JobResult = Result<Job, FileFailure>;

pub(super) struct Job {
    pub path: FilePath,
    /// What happens to the file. It is `Unchanged` if it is correct already, and `Kept` if it is left alone
    /// whatever its content.
    pub action: Action,
    /// The database's entry before the job.
    pub previous: Option<FileEntry>,
    /// The entry after the job.
    pub next: Option<FileEntry>,
    /// The original that the database keeps for the path while that has no entry: before the job, and after
    /// it.
    pub leftover_original: Option<FileHistory>,
    pub next_leftover_original: Option<FileHistory>,
    /// The file's `validate` command; may be empty.
    pub validate: Vec<String>,
    /// The restarts, reloads and commands that follow if the file changes.
    pub notifications: Vec<OnChange>,
    /// The `on-change` action that the current plan has for the path.
    pub planned: Option<OnChange>,
    /// A remark for the module's report.
    pub note: Option<String>,
    /// SHA-256 of the whole file, in hexadecimal.
    pub sha256: String,
    /// What becomes of a file that no module declares any more. Writes don't use it.
    pub removal: RemovalOutcome,
    /// For an old file: the new path that can only be written once this file is gone.
    pub blocked_new_path: Option<FilePath>,
    pub is_blocked_by_old_files: bool,
    /// What the file becomes, until it is staged.
    pub content: Option<FileState>,
    /// For a declared directory that changes: the attributes that it gets.
    pub directory_attributes: Option<FileAttributes>,
    /// The directory in which the file was found or staged, if it has to be written.
    pub directory: Option<Arc<OpenDirectory>>,
    /// Where the old file is kept during the change.
    pub backup: Option<FilePath>,
    unsynced: Option<UnsyncedFile>,
    /// The new content after it was synced.
    staged: Option<StagedFile>,
}

impl Change {
    pub(super) fn new(module: &str) -> Self {
        Self { module: module.to_owned(), files: Vec::new(), directories: DirectoryCache::default() }
    }

    /// The jobs that haven't failed.
    pub(super) fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.files.iter().filter_map(|file| file.job.as_ref().ok())
    }

    /// The first file that keeps the change from happening.
    pub(super) fn failure(&self) -> Option<(&str, &FileFailure)> {
        self.files.iter().find_map(|file| Some((file.path.as_str(), file.blocking_failure()?)))
    }

    pub(crate) fn fail_all(&mut self, failure: &FileFailure) {
        for file in &mut self.files {
            file.job = Err(failure.clone());
        }
    }
}

impl FileChange {
    pub(super) fn write(path: &str, job: JobResult) -> Self {
        Self { path: path.to_owned(), job, is_removal: false, is_optional: false }
    }

    /// Whether the file leaves its module, or is deleted because it must be absent.
    pub(super) fn is_removal_or_deletion(&self) -> bool {
        self.job
            .as_ref()
            .is_ok_and(|job| job.changes_content() && (self.is_removal || job.action == Action::Removed))
    }

    pub(crate) fn blocking_failure(&self) -> Option<&FileFailure> {
        self.job.as_ref().err().filter(|_| !self.is_optional)
    }

    /// Takes the next step of the job, unless it has failed.
    pub(super) fn attempt(&mut self, step: impl FnOnce(&mut Job) -> Result<(), FileFailure>) {
        if let Ok(job) = &mut self.job
            && let Err(failure) = step(job)
        {
            self.job = Err(failure);
        }
    }
}

impl Job {
    /// A job that changes nothing.
    pub(super) fn new(database: &EngineDatabase, path: FilePath) -> Self {
        let previous = database.entry(&path);
        let leftover_original = database.leftover_original(&path).cloned();

        Self {
            path,
            action: Action::Kept,
            next: previous.clone(),
            previous,
            next_leftover_original: leftover_original.clone(),
            leftover_original,
            validate: Vec::new(),
            notifications: Vec::new(),
            planned: None,
            note: None,
            sha256: String::new(),
            removal: RemovalOutcome::Absent,
            blocked_new_path: None,
            is_blocked_by_old_files: false,
            content: None,
            directory_attributes: None,
            directory: None,
            backup: None,
            unsynced: None,
            staged: None,
        }
    }

    pub(crate) const fn changes_file(&self) -> bool {
        !matches!(self.action, Action::Unchanged | Action::Kept)
    }

    /// Whether a regular file or a link is written or deleted.
    pub(super) const fn changes_content(&self) -> bool {
        self.changes_file() && self.directory_attributes.is_none()
    }

    /// Whether the job may replace or delete a symbolic link at its path. Other jobs refuse to touch one.
    pub(super) fn may_replace_link(&self) -> bool {
        self.previous.iter().chain(&self.next).any(|entry| entry.record.has_no_regular_file())
    }

    /// Directories that were created for this file.
    pub(crate) fn new_directories(&self) -> impl Iterator<Item = FilePath> {
        let made = self.directory.iter().flat_map(|directory| &directory.created_directories);
        made.filter_map(|made| FilePath::parse(made).ok())
    }

    /// Writes the new content into a temporary file, and creates the directories that it needs.
    pub(super) fn stage(
        &mut self,
        store: &DatabaseStore,
        directories: &mut DirectoryCache,
    ) -> Result<(), FileFailure> {
        let Some(file) = self.content.take() else { return Ok(()) };

        let directory = match self.directory.take() {
            Some(directory) => directory,
            None => directories.open_or_make(&self.path, FileAttributes::of_new_directory())?,
        };

        self.unsynced = Some(store.stage_file(&directory, &self.path, &file)?);
        self.directory = Some(directory);
        Ok(())
    }

    /// Deletes the temporary file, if it wasn't placed.
    pub(crate) fn unstage(&mut self) {
        self.unsynced = None;
        self.staged = None;
    }

    /// Moves the staged content into place. It is only durable once the directory is synced.
    pub(super) fn place(&mut self) -> Result<(), FileFailure> {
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
            self.next_leftover_original.clone_from(&self.leftover_original);
            self.notifications.clear();
            self.note = None;
        }
        Ok(())
    }
}

/// Syncs all staged files together.
pub(super) fn sync_files(files: &mut [FileChange]) {
    let mut unsynced = Vec::new();
    let mut writing = Vec::new();
    for file in files {
        let Some(staged) = file.job.as_mut().ok().and_then(|job| job.unsynced.take()) else { continue };
        unsynced.push(staged);
        writing.push(file);
    }

    for (file, synced) in writing.into_iter().zip(sync_all(unsynced)) {
        file.attempt(|job| {
            job.staged = Some(synced?);
            Ok(())
        });
    }
}
