//! Rolls a module back to a revision that could not be written, because it waited for a value or failed.
//!
//! The client can't produce the files of such a revision, so the engine must remember what the machine had at that
//! time. The revision gets an empty [`Checkpoint`] in the database, and later revisions add each file to it,
//! encrypted, before they change it.
//!
//! Secrets and items change within a revision. So files that were refused also get a checkpoint for exactly
//! their inputs, which is still there when the revision has been written with others.
//!
//! A checkpoint is deleted when its revision is written, when the module leaves, or after 16 other revisions.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure, RevisionId};
use quartermaster_mesh_proto::plan::{OnChange, WriteMode};
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::rollout::ShortDigest;

use super::absent::deletion_job;
use super::database::{Checkpoint, DatabaseError, DisplacedFile, EarlierFile, FileEntry, FileState};
use super::directory::{attributes_on_disk, directory_job};
use super::disk::{DirectoryCache, ExistingFile, FilePath, OpenDirectory};
use super::job::{Change, FileChange, Job, JobResult};
use super::link::link_job;
use super::module_plan::EnginePlans;
use super::program::daemon_reload_for;
use super::writer::{FileWriter, ModuleRequest};

/// A checkpoint outlives this many revisions. One isn't enough: operators can replace the new revision while
/// it is rolled out, and a rollback still returns to the one before the rollout.
const MAX_LATER: usize = 16;
/// Leaves room for two checkpoints of each of these revisions, and of the present one.
const MAX_CHECKPOINTS: usize = 2 * (MAX_LATER + 1);

impl FileWriter {
    /// Notes the revision that a module has now.
    pub(super) fn note_current_revision(
        &mut self,
        module: &str,
        revision: RevisionId,
        inputs: Option<RevisionId>,
    ) -> Result<(), DatabaseError> {
        let mut checkpoints = self.database().checkpoints(module).to_vec();
        for checkpoint in &mut checkpoints {
            if checkpoint.revision == revision || Some(checkpoint.revision) == inputs {
                checkpoint.later.clear();
            } else if checkpoint.later.last() != Some(&revision) {
                checkpoint.later.push(revision);
            }
        }

        checkpoints.retain(|checkpoint| checkpoint.later.len() <= MAX_LATER);
        self.store.set_checkpoints(module, checkpoints)
    }

    /// Makes the present files those that a rollback to this revision brings back.
    pub(super) fn begin_checkpoint(
        &mut self,
        module: &str,
        revision: RevisionId,
    ) -> Result<(), DatabaseError> {
        let mut checkpoints = self.database().checkpoints(module).to_vec();
        checkpoints.retain(|checkpoint| checkpoint.revision != revision);
        checkpoints.push(Checkpoint { revision, later: Vec::new(), files: BTreeMap::new() });
        checkpoints.drain(..checkpoints.len().saturating_sub(MAX_CHECKPOINTS));
        self.store.set_checkpoints(module, checkpoints)
    }

    /// Call this when inputs that were refused earlier return as a new change. Their old files must not return
    /// with them.
    pub(super) fn drop_superseded_checkpoint(
        &mut self,
        module: &str,
        inputs: RevisionId,
    ) -> Result<(), DatabaseError> {
        let mut checkpoints = self.database().checkpoints(module).to_vec();
        checkpoints.retain(|checkpoint| checkpoint.revision != inputs || checkpoint.is_current());
        self.store.set_checkpoints(module, checkpoints)
    }

    /// The current revision was written with this plan, so neither needs a checkpoint.
    pub(super) fn end_checkpoint(&mut self, module: &str, plan: ShortDigest) -> Result<(), DatabaseError> {
        // A plan that was blocked before any value was read has a checkpoint without values.
        let whole_plan = RevisionId { plan, values: None };
        let mut checkpoints = self.database().checkpoints(module).to_vec();
        checkpoints.retain(|checkpoint| !checkpoint.is_current() && checkpoint.revision != whole_plan);
        self.store.set_checkpoints(module, checkpoints)
    }

    /// Forgets the checkpoints of modules that have left the machine.
    pub(super) fn drop_checkpoints(&mut self, plans: &EnginePlans) -> Result<(), DatabaseError> {
        for module in self.database().modules_with_checkpoints() {
            if !plans.exists(&module) {
                self.store.set_checkpoints(&module, Vec::new())?;
            }
        }
        Ok(())
    }

    /// Adds the files that are about to change to the checkpoints of earlier revisions.
    pub(super) fn extend_checkpoints(&mut self, change: &Change) -> Result<(), DatabaseError> {
        let module = &change.module;
        let mut checkpoints = self.database().checkpoints(module).to_vec();
        for checkpoint in checkpoints.iter_mut().filter(|checkpoint| !checkpoint.is_current()) {
            for job in change.jobs().filter(|job| job.changes_file() || job.previous != job.next) {
                let already_saved = checkpoint.files.remove(job.path.as_str());
                // A file that can't be saved doesn't stop this change. A rollback reports the failure.
                let earlier = self.earlier_file(module, job, already_saved).unwrap_or_else(EarlierFile::Lost);
                checkpoint.files.insert(job.path.to_string(), earlier);
            }
        }
        self.store.set_checkpoints(module, checkpoints)
    }

    /// What a checkpoint must have of a file before `job` changes it.
    fn earlier_file(
        &self,
        module: &str,
        job: &Job,
        already_saved: Option<EarlierFile>,
    ) -> Result<EarlierFile, FileFailure> {
        if let Some(mut already_saved) = already_saved {
            // The saved content stays. The hashes follow the engine's writes until somebody else edits the
            // file.
            if let EarlierFile::Saved { unedited, .. } = &mut already_saved {
                let found = self.read_replaced(job)?;
                let sha256 = found.as_ref().map_or_default(FileState::sha256);
                if unedited.contains(&sha256) {
                    *unedited = hashes_around(job, sha256);
                }
            }
            return Ok(already_saved);
        }

        let own = job.previous.as_ref().filter(|entry| entry.record.module == module);
        let Some(entry) = own else { return Ok(EarlierFile::Foreign) };
        if !entry.record.write.has_content() {
            return Ok(EarlierFile::Empty(Box::new(entry.clone())));
        }
        let Some(found) = self.read_file(&job.path)? else { return Ok(EarlierFile::Foreign) };

        let mut file = Box::new(self.store.save_with_entry(entry.clone(), &found)?);
        // `save_with_entry` leaves out the entry's displaced state, but a rollback must bring back the whole
        // entry.
        file.entry.history.displaced.clone_from(&entry.history.displaced);
        Ok(EarlierFile::Saved { file, unedited: hashes_around(job, found.sha256()) })
    }

    pub(super) fn read_file(&self, path: &FilePath) -> Result<Option<FileState>, FileFailure> {
        let Some(directory) = OpenDirectory::open(path)? else { return Ok(None) };
        let existing = ExistingFile::open(&directory, path.name())?;
        existing.map(|file| self.store.read_or_copy(file, path.name())).transpose()
    }

    /// What a job would replace or delete.
    fn read_replaced(&self, job: &Job) -> Result<Option<FileState>, FileFailure> {
        if job.is_blocked_by_old_files {
            Ok(None)
        } else if job.may_replace_link() {
            Ok(self.read_file_or_link(&mut DirectoryCache::default(), &job.path)?.0)
        } else {
            self.read_file(&job.path)
        }
    }

    /// Plans the return of the files in the current revision's checkpoint. One that can't return is reported,
    /// and doesn't keep the others from it.
    pub(super) fn plan_checkpoint(&self, request: &ModuleRequest) -> Change {
        let mut change = Change::new(&request.plan.module);
        let files = self.files_to_restore(&change.module);
        let stop_action = |(path, earlier): &(_, _)| self.stop_action_for(&request.plans, path, earlier);
        let stops: BTreeSet<_> = files.iter().filter_map(stop_action).collect();

        let (new_paths, own): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(_, earlier)| *earlier == EarlierFile::Foreign);
        let new_paths: Vec<_> = new_paths.into_iter().map(|(path, _)| path).collect();
        let mut removals = self.plan_removals(&mut change.directories, request, &new_paths);
        let needing_room = own.iter().filter(|(_, earlier)| match earlier {
            EarlierFile::Empty(entry) => entry.record.write.is_link(),
            _ => true,
        });
        let freed =
            self.mark_obstacles(&mut removals, &needing_room.map(|(path, _)| path).collect::<Vec<_>>());

        for (path, earlier) in own {
            let job = match earlier {
                EarlierFile::Saved { file, unedited } => {
                    self.plan_earlier(&path, &file, &unedited, freed.contains(&path))
                }
                EarlierFile::Empty(entry) => self.plan_empty(&path, *entry, freed.contains(&path)),
                EarlierFile::Lost(failure) => Err(failure),
                EarlierFile::Foreign => continue,
            };
            change
                .files
                .push(FileChange { is_optional: job.is_err(), ..FileChange::write(path.as_str(), job) });
        }
        change.files.extend(removals);

        let jobs = change.files.iter_mut().filter_map(|file| file.job.as_mut().ok());
        for job in jobs.filter(|job| job.changes_file()) {
            job.notifications.extend(stops.iter().cloned());
            let declared = request.plan.files.iter().flatten().find(|file| file.path == job.path);
            job.planned = declared.and_then(|file| file.on_change.clone());
        }
        change
    }

    /// The files of the current checkpoint, without those that another module has taken since. If the
    /// inputs have their own, it comes before that of their revision.
    fn files_to_restore(&self, module: &str) -> Vec<(FilePath, EarlierFile)> {
        let current = self.database().checkpoints(module).iter().find(|checkpoint| checkpoint.is_current());
        let files = current.into_iter().flat_map(|checkpoint| &checkpoint.files);
        files
            .filter_map(|(path, earlier)| Some((FilePath::parse(path).ok()?, earlier.clone())))
            .filter(|(path, _)| self.database().file(path).is_none_or(|record| record.module == module))
            .collect()
    }

    /// The action that stops the file's systemd unit, if it has only run since the checkpoint and no other
    /// module starts it.
    fn stop_action_for(
        &self,
        plans: &EnginePlans,
        path: &FilePath,
        earlier: &EarlierFile,
    ) -> Option<OnChange> {
        let entry = self.database().entry(path)?;
        let unit = entry.history.on_change.as_ref()?.started_unit()?;

        let is_new = match earlier {
            EarlierFile::Saved { file, .. } => file.entry.history.on_change != entry.history.on_change,
            EarlierFile::Empty(earlier) => earlier.history.on_change != entry.history.on_change,
            EarlierFile::Foreign | EarlierFile::Lost(_) => true,
        };
        let other_plans = plans.iter().filter(|other| other.module != entry.record.module);
        let is_needed =
            other_plans.flat_map(|other| other.actions()).any(|action| action.started_unit() == Some(unit));
        (is_new && entry.history.was_stopped && !is_needed).then(|| OnChange::stop(unit))
    }

    /// Plans the return of a directory, a link, or the absence of a file.
    fn plan_empty(&self, path: &FilePath, entry: FileEntry, is_blocked_by_old_files: bool) -> JobResult {
        self.roots.admit(path)?;
        let mut job = Job::new(self.database(), path.clone());

        if entry.record.write == WriteMode::Directory {
            let found = attributes_on_disk(&job)?;
            return Ok(directory_job(job, entry, found));
        }

        job.is_blocked_by_old_files = is_blocked_by_old_files;
        job.next = Some(entry.clone());
        let found = self.read_replaced(&job)?;
        let WriteMode::Link(target) = entry.record.write.clone() else {
            return Ok(deletion_job(job, entry, found.is_some()));
        };

        let mut job = link_job(job, entry, &target, found.as_ref());
        if job.changes_file() {
            // The program of the present plan must learn of the change too.
            let present = job.previous.as_ref().and_then(|previous| previous.history.on_change.clone());
            job.notifications.extend(present);
        }
        Ok(job)
    }

    /// Plans the return of a file's saved state. `unedited` has the hashes that it can have if nobody else
    /// changed it.
    fn plan_earlier(
        &self,
        path: &FilePath,
        saved: &DisplacedFile,
        unedited: &[String],
        is_blocked_by_old_files: bool,
    ) -> JobResult {
        self.roots.admit(path)?;
        let (entry, file) = self.store.load_with_entry(saved)?;

        let mut job = Job::new(self.database(), path.clone());
        job.is_blocked_by_old_files = is_blocked_by_old_files;
        let found = self.read_replaced(&job)?;
        job.validate.clone_from(&entry.history.validate);
        job.next = Some(entry.clone());
        if found.as_ref() == Some(&file) {
            return Ok(job);
        }

        // What others have written into a file that is also theirs must not be lost. Only an owned file or
        // a link is the engine's alone.
        let present = job.previous.as_ref().map(|previous| &previous.record);
        let is_owned =
            present.is_some_and(|record| matches!(record.write, WriteMode::Owned | WriteMode::Link(_)));
        let is_edited = found.is_some_and(|found| !unedited.contains(&found.sha256()));
        if is_edited && !is_owned {
            // That is no failure for a seed, which only gets its first content from the engine, or if the
            // engine's part is the same as at the checkpoint.
            let stays_seed = entry.record.write == WriteMode::Seed
                && present.is_none_or(|record| record.write == WriteMode::Seed);
            if stays_seed || present == Some(&entry.record) {
                return Ok(job);
            }
            let reason = "the file was not rolled back, because another process has changed it in the meantime: apply \
                 a working revision of the module";
            return Err(FileFailure::new(FileCode::Io, reason));
        }

        // The programs of both the present and the restored plan must learn of the change.
        let entries = job.previous.iter().chain([&entry]);
        let actions = entries.filter_map(|entry| entry.history.on_change.clone());
        job.notifications = actions.chain(daemon_reload_for(path.as_str())).collect();
        job.action = Action::Written;
        job.sha256 = file.sha256();

        job.content = Some(file);
        Ok(job)
    }
}

/// The SHA-256 of a file before and after a job. The checkpoint is stored before the job runs, so the file
/// may end up with either.
fn hashes_around(job: &Job, before: String) -> [String; 2] {
    let after = if job.changes_file() { job.sha256.clone() } else { before.clone() };
    [before, after]
}
