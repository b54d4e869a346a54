//! Carries out a change whole or not at all, even if the engine is killed in the middle of it.
//!
//! 1. The database gets an [`UndoStep`] for each file.
//! 2. The old files get backups, and the new ones are *staged* as temporary files and then *placed*.
//! 3. One transaction replaces the steps by the files' new entries and the programs to notify.
//! 4. The backups are deleted.
//!
//! The transaction of step 3 decides. Without it, the same code undoes the change after a failure and after a
//! crash, and no program is notified.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::report::Action;

use super::database::{ChangeRecord, DatabaseBatch, DatabaseChange, DatabaseError, UndoStep};
use super::directory::attributes_on_disk;
use super::disk::{
    DirectoryCache, ExistingFile, FilePath, OpenDirectory, backup_path, missing_directories, remove_directory,
};
use super::job::{Change, FileChange, Job, sync_files};
use super::removal::RemovalOutcome;
use super::writer::FileWriter;
use crate::logged::OrLog as _;

/// Number of files that are staged together. Each needs a file descriptor.
const MAX_STAGED_FILES: usize = 256;
const EDIT_SAVED: &str = "a manual edit was overwritten: to see it, run `quartermaster-mesh engine overwritten PATH` on the machine";

impl FileWriter {
    /// Changes all files, unless [`Change::failure`] names one before or afterwards.
    ///
    /// # Errors
    /// [`DatabaseError`]. No file is changed then.
    pub(super) fn commit(&mut self, change: &mut Change) -> Result<(), DatabaseError> {
        if change.failure().is_some() {
            return Ok(());
        }

        self.begin(change)?;
        self.place(change);
        self.end(change)
    }

    /// Records how to undo the change.
    pub(super) fn begin(&mut self, change: &mut Change) -> Result<(), DatabaseError> {
        let mut steps = Vec::new();
        for file in &mut change.files {
            file.attempt(|job| {
                steps.extend(undo_step(job, &mut change.directories)?);
                Ok(())
            });
        }
        if change.failure().is_some() {
            return Ok(());
        }

        // The files that are in the way go first, so they return last. Directories follow, before their files.
        let is_obstacle = |step: &UndoStep| {
            let mut obstacles = change.jobs().filter(|job| job.blocked_new_path.is_some());
            step.sha256.is_none() && obstacles.any(|job| job.path == step.path)
        };
        steps.sort_by_cached_key(|step| {
            (!is_obstacle(step), !step.is_directory, step.is_directory.then(|| step.path.clone()))
        });

        // Save the present files for a rollback to an earlier version that could not be written.
        self.extend_checkpoints(change)?;
        self.store.edit_change(&change.module, |record| record.steps = steps)
    }

    /// Changes the files on disk, and stops at the first failure.
    pub(super) fn place(&self, change: &mut Change) -> Option<()> {
        let Change { files, directories, .. } = change;
        try_each_job(files, |job| self.save_edit(job, directories))?;
        try_each_job(files, |job| back_up(job, directories))?;
        // After a power failure, no new file may be there without the backup of the old one.
        sync_directories(files, directories, |job| job.backup.is_some())?;

        try_each_job(
            files,
            |job| if job.blocked_new_path.is_some() { delete(job, directories) } else { Ok(()) },
        )?;
        for job in files.iter().filter_map(|file| file.job.as_ref().ok()) {
            for directory in self.directories_in_the_way(job) {
                // If it stays, staging says that the path is a directory.
                remove_directory(directory).or_log("remove a directory at the path of a file");
                directories.forget(directory);
            }
        }

        // Parents come first, and all directories before the files that they protect.
        let mut declared: Vec<_> = files
            .iter_mut()
            .filter(|file| file.job.as_ref().is_ok_and(|job| job.directory_attributes.is_some()))
            .collect();
        declared.sort_by(|one, other| one.path.cmp(&other.path));
        for file in declared {
            try_each_job(std::slice::from_mut(file), Job::place_directory)?;
        }

        for batch in files.chunks_mut(MAX_STAGED_FILES) {
            try_each_job(batch, |job| job.stage(&self.store, directories))?;
            sync_files(batch);
            try_each_job(batch, Job::place)?;
        }

        // Other files go last, because the old ones may have included them.
        try_each_job(
            files,
            |job| if job.blocked_new_path.is_none() { delete(job, directories) } else { Ok(()) },
        )?;
        sync_directories(files, directories, Job::changes_file)
    }

    /// Saves a file that is about to be replaced or deleted, if somebody else has edited it.
    fn save_edit(&self, job: &mut Job, directories: &mut DirectoryCache) -> Result<(), FileFailure> {
        let Some(record) = job.previous.as_ref().map(|previous| &previous.record) else { return Ok(()) };
        // In a managed file, edits are only lost if they concern the module's part.
        let may_lose_edit = record.write.is_exclusive() || job.action == Action::Restored;
        if job.backup.is_none() || !may_lose_edit {
            return Ok(());
        }

        let found = directories.fingerprint(&job.path)?;
        let is_edited =
            found.is_some_and(|found| found.sha256 != record.sha256 && found.sha256 != job.sha256);
        if !is_edited {
            return Ok(());
        }

        if let Some(link) = directories.link(&job.path)? {
            let target = String::from_utf8_lossy(&link.target);
            job.note.get_or_insert_with(|| format!("a link to {target:?} that was made manually is gone"));
        } else if let Some(file) = directories.existing(&job.path)? {
            self.store.save_edit(&job.path, file)?;
            job.note.get_or_insert_with(|| EDIT_SAVED.to_owned());
        }
        Ok(())
    }

    /// The engine's own directories that have to go for a new file, deepest first.
    fn directories_in_the_way(&self, job: &Job) -> Vec<&FilePath> {
        if !job.is_blocked_by_old_files {
            return Vec::new();
        }

        let is_in_the_way =
            |directory: &&FilePath| **directory == job.path || directory.is_below(job.path.as_str());
        self.database().directories().filter(is_in_the_way).collect()
    }

    /// Records the change if all its files were placed, and undoes it otherwise.
    pub(super) fn end(&mut self, change: &mut Change) -> Result<(), DatabaseError> {
        let recorded = if change.failure().is_none() { self.record(change) } else { Ok(()) };
        for job in change.files.iter_mut().filter_map(|file| file.job.as_mut().ok()) {
            job.unstage();
        }

        if let Err(failure) = self.undo_unfinished(&change.module, &mut change.directories) {
            for file in change.files.iter_mut().filter(|file| !file.is_optional) {
                if let Err(cause) = &mut file.job {
                    cause.reason = format!("{cause}; {failure}");
                }
            }
        }
        recorded
    }

    /// Records the files and the programs to notify, in one transaction.
    pub(super) fn record(&mut self, change: &Change) -> Result<(), DatabaseError> {
        let mut batch = DatabaseBatch::default();
        let mut new_directories = BTreeSet::new();
        for job in change.jobs() {
            batch.set(self.database(), &job.path, job.next.as_ref(), job.next_leftover_original.as_ref());
            new_directories.extend(job.new_directories());

            let gone = self.directories_in_the_way(job).into_iter().cloned();
            batch.changes.extend(gone.map(|path| DatabaseChange::Directory { path, is_created: false }));

            // A directory that was left with `--keep-files` stays even if it is empty.
            if job.removal == RemovalOutcome::Kept {
                batch.changes.push(DatabaseChange::Directory { path: job.path.clone(), is_created: false });
            }
        }
        batch.changes.extend(
            new_directories.into_iter().map(|path| DatabaseChange::Directory { path, is_created: true }),
        );

        let (unnotified, pending) = self.pending_after(change);
        batch.changes.extend(pending);

        let mut record = ChangeRecord { unnotified, ..self.database().change_of(&change.module) };
        let backups = std::mem::take(&mut record.steps).into_iter().filter_map(|step| step.backup);
        record.obsolete.extend(backups);
        batch.set_change(self.database(), &change.module, record);
        self.store.write_batch(batch)
    }

    /// Undoes the changes that a crash or a failure has left unfinished. Returns whether none is left.
    pub(super) fn undo_all_unfinished(&mut self) -> bool {
        let modules: Vec<_> = self.database().changes().map(|(module, _)| module.clone()).collect();

        let mut has_no_unfinished_change = true;
        for module in modules {
            has_no_unfinished_change &= self.undo_unfinished(&module, &mut DirectoryCache::default()).is_ok();
        }
        has_no_unfinished_change
    }

    /// Undoes a module's unfinished change, and deletes its backups. It can be repeated.
    ///
    /// # Errors If a file can't be restored. The module's files must not change until it is.
    pub(super) fn undo_unfinished(
        &mut self,
        module: &str,
        directories: &mut DirectoryCache,
    ) -> Result<(), FileFailure> {
        let ChangeRecord { steps, mut obsolete, .. } = self.database().change_of(module);
        let mut changed_paths = obsolete.clone();
        obsolete.retain(|backup| directories.unlink(backup).or_log("delete the backup of a file").is_none());

        let mut result = Ok(());
        for step in steps.iter().rev() {
            result = result.and(undo(step, directories));
            changed_paths.push(step.path.clone());
        }

        let mut synced_directories = BTreeSet::new();
        for path in changed_paths.iter().filter(|path| synced_directories.insert(path.directory())) {
            // The directory may have gone with the change.
            if let Ok(Some(directory)) = directories.open(path) {
                directory.sync().or_log("sync a directory");
            }
        }

        if let Err(error) = result {
            tracing::error!(module, %error, "could not roll back an unfinished change to a module's files; will retry");
            let reason =
                format!("an unfinished change to the module's files could not be rolled back: {error}");
            return Err(FileFailure::new(error.code, reason));
        }
        if !steps.is_empty() {
            tracing::info!(module, "rolled back an unfinished change to a module's files");
        }

        let forgotten = self.store.edit_change(module, |record| {
            record.steps.clear();
            record.obsolete = obsolete;
        });
        // What stays in the database is only repeated, which is harmless.
        forgotten.or_log("record the end of a change");
        Ok(())
    }
}

/// Takes a step of each job. Returns `None` as soon as the change has failed.
fn try_each_job(
    files: &mut [FileChange],
    mut step: impl FnMut(&mut Job) -> Result<(), FileFailure>,
) -> Option<()> {
    let is_blocked = |file: &FileChange| file.blocking_failure().is_some();
    if files.iter().any(is_blocked) {
        return None;
    }

    for file in files {
        file.attempt(&mut step);
        if is_blocked(file) {
            return None;
        }
    }
    Some(())
}

/// Syncs the directories of the selected jobs, each once.
fn sync_directories(
    files: &mut [FileChange],
    directories: &mut DirectoryCache,
    is_selected: impl Fn(&Job) -> bool,
) -> Option<()> {
    let mut synced_directories = BTreeSet::new();
    try_each_job(files, |job| {
        // The backup is in the file's directory, unless that has to go.
        let path = job.backup.as_ref().unwrap_or(&job.path);
        if !is_selected(job) || !synced_directories.insert(path.directory().to_owned()) {
            return Ok(());
        }
        directories.open(path)?.map_or(Ok(()), |directory| directory.sync())
    })
}

/// Chooses the backup of a job's file, and says how to undo the job. Returns `None` if it changes nothing.
pub(super) fn undo_step(
    job: &mut Job,
    directories: &mut DirectoryCache,
) -> Result<Option<UndoStep>, FileFailure> {
    if !job.changes_file() {
        return Ok(None);
    }

    if job.directory_attributes.is_some() {
        return directory_step(job).map(Some);
    }

    let may_replace = job.action != Action::Seeded && !job.is_blocked_by_old_files;
    let has_old_link = may_replace && job.may_replace_link() && directories.link(&job.path)?.is_some();
    let old = if may_replace && !has_old_link { directories.existing(&job.path)? } else { None };
    if old.as_ref().is_some_and(ExistingFile::is_locked) {
        let reason = format!("{} is immutable or append-only: unlock it with `chattr -ia`", job.path.name());
        return Err(FileFailure::new(FileCode::Io, reason));
    }

    // A backup can't stay in a directory that has to make room for a file.
    let replaced_directory = job.blocked_new_path.as_ref().filter(|new| job.path.is_below(new.as_str()));
    let old_directory = if replaced_directory.is_some() { directories.open(&job.path)? } else { None };
    let needs_backup = has_old_link || old.is_some();
    job.backup = needs_backup.then(|| backup_path(replaced_directory.unwrap_or(&job.path))).transpose()?;

    let is_deletion = job.action == Action::Removed;
    if is_deletion && job.backup.is_none() {
        return Ok(None);
    }

    let has_directory = is_deletion || job.directory.is_some();
    let mut entries = job.previous.iter().chain(&job.next);
    Ok(Some(UndoStep {
        path: job.path.clone(),
        backup: job.backup.clone(),
        sha256: (!is_deletion).then(|| job.sha256.clone()),
        is_owned: job.next.is_some() && entries.all(|entry| entry.record.write.is_exclusive()),
        is_directory: false,
        old_directory: old_directory.map(|directory| directory.attributes()).transpose()?,
        new_directories: if has_directory { Vec::new() } else { missing_directories(&job.path) },
    }))
}

fn directory_step(job: &Job) -> Result<UndoStep, FileFailure> {
    let old_directory = attributes_on_disk(job)?;
    let missing = || std::iter::once(job.path.clone()).chain(missing_directories(&job.path)).collect();

    Ok(UndoStep {
        path: job.path.clone(),
        backup: None,
        sha256: None,
        is_owned: false,
        is_directory: true,
        old_directory,
        new_directories: if old_directory.is_some() { Vec::new() } else { missing() },
    })
}

fn back_up(job: &Job, directories: &mut DirectoryCache) -> Result<(), FileFailure> {
    match &job.backup {
        Some(backup) if job.action != Action::Removed => directories.back_up(&job.path, backup),
        _ => Ok(()),
    }
}

fn delete(job: &Job, directories: &mut DirectoryCache) -> Result<(), FileFailure> {
    match &job.backup {
        Some(backup) if job.action == Action::Removed => directories.move_to_backup(&job.path, backup),
        _ => Ok(()),
    }
}

/// Gives a path what it had before the change. After a crash, another program may have edited a file that is
/// also its own. Such a file stays.
fn undo(step: &UndoStep, directories: &mut DirectoryCache) -> Result<(), FileFailure> {
    let UndoStep { path, backup, sha256, is_owned, is_directory, old_directory, new_directories } = step;
    if let Some(attributes) = old_directory.filter(|_| *is_directory) {
        return OpenDirectory::at(path)?.map_or(Ok(()), |directory| directory.change_attributes(attributes));
    }

    let found = directories.fingerprint(path)?;
    let is_as_placed = found.as_ref().map(|found| &found.sha256) == sha256.as_ref();

    let Some(backup) = backup else {
        if is_as_placed && !is_directory {
            directories.unlink(path)?;
        }
        for directory in new_directories {
            remove_directory(directory).or_log("remove the directory of an unfinished change");
            directories.forget(directory);
        }
        return Ok(());
    };

    // Without a backup, the file wasn't touched, or is already back.
    let old = directories.fingerprint(backup)?;
    let has_changed = old.is_some() && old != found;
    if has_changed && (is_as_placed || *is_owned) {
        if let Some(attributes) = old_directory {
            directories.open_or_make(path, *attributes)?;
        }
        directories.restore_backup(backup, path)?;
    }
    directories.unlink(backup)
}
