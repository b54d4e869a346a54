//! Removes files that no module declares any more, or gives them back as they were.
//!
//! What remains depends on how the file was written. An owned file or a link is deleted, restored or kept, as
//! `leaving` decides. A managed file loses only the engine's keys or block. A seed stays if its program has changed it. The
//! database has what is needed to decide this.
//!
//! If a request of the client is expected, the old files go in the same change as its new ones.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::plan::{OnChange, WriteMode};
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::transition::ChangeCause;
use quartermaster_mesh_render::managed;

use super::database::{
    DatabaseChange, DatabaseError, DisplacedFile, FileEntry, FileHistory, FileRecord, FileState, Original,
};
use super::directory::plan_release;
use super::disk::{DirectoryCache, ExistingFile, FilePath, RemoveEffect, remove_directory};
use super::job::{FileChange, Job, JobResult};
use super::leaving::Disposal;
use super::module_plan::{EnginePlan, EnginePlans};
use super::originals::leftover_original;
use super::program::daemon_reload_for;
use super::shared::damaged;
use super::writer::{FileWriter, ModuleRequest};

pub(super) const UNKNOWN_ORIGINAL: &str = "left in place, because the file that it replaced was not saved";

/// Result for a file that is no longer declared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RemovedFile {
    pub path: String,
    pub module: String,
    pub result: Result<RemovalOutcome, FileFailure>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalOutcome {
    Removed,
    /// It is as it was before the module took it over.
    Restored,
    /// It replaced a file that the database doesn't have, so it was kept.
    OriginalUnknown,
    /// The engine's part was removed from the file.
    Withdrawn,
    /// The same, but the file has a copy of a value that may be secret, so it keeps its owner and mode.
    StillPrivate,
    /// The seed file was changed by its program, so it was kept.
    Left,
    /// It stays as it is, and is no longer managed.
    Kept,
    /// The file no longer existed.
    Absent,
}

/// What is left at a path when a module leaves it.
pub(super) enum Remains {
    Nothing,
    Untouched(RemovalOutcome),
    File(FileState, RemovalOutcome),
}

impl FileWriter {
    /// The files that a module has written and must now give up.
    pub(super) fn leaving_files(&self, plans: &EnginePlans, module: &str) -> Vec<FilePath> {
        let own = self.database().files().filter(|(_, record)| record.module == module).map(|(path, _)| path);
        own.filter(|path| self.is_leaving(plans, module, path)).cloned().collect()
    }

    /// A file that another module declares, or is about to, stays for that one. The exception is a rollback
    /// of its move, which must bring back that module's version.
    fn is_leaving(&self, plans: &EnginePlans, module: &str, path: &FilePath) -> bool {
        plans.has_dropped(module, path)
            && (!plans.must_keep_file(module, path) || self.state_before_move(plans, path).is_some())
    }

    /// The file as another module had it, if its move to the present one is being rolled back.
    pub(super) fn state_before_move(&self, plans: &EnginePlans, path: &FilePath) -> Option<&DisplacedFile> {
        let module = &self.database().file(path)?.module;
        let displaced = self.database().history(path)?.displaced.as_deref()?;
        let previous_owner = &displaced.entry.record.module;

        let is_moved_back = previous_owner != module && plans.cause(module) == ChangeCause::Rollback;
        (is_moved_back && plans.must_keep_file(previous_owner, path)).then_some(displaced)
    }

    /// The files to remove or to bring back without waiting for a request, by module.
    pub(super) fn files_to_remove_without_request(
        &self,
        plans: &EnginePlans,
    ) -> BTreeMap<String, Vec<FilePath>> {
        let mut modules = BTreeMap::<_, Vec<_>>::new();
        for (path, record) in self.database().files() {
            if self.is_leaving(plans, &record.module, path) {
                modules.entry(record.module.clone()).or_default().push(path.clone());
            }
        }
        for path in self.database().paths_without_record() {
            if let Some(module) = self.module_awaiting_original(plans, path) {
                modules.entry(module.clone()).or_default().push(path.clone());
            }
        }

        // If a request is expected, it removes the old files together with writing the new ones.
        let waits_for_request =
            |module: &str| plans.get(module).is_some_and(|found| self.expects_request(found));
        modules.retain(|module, _| !waits_for_request(module));
        modules
    }

    /// A client answers each plan from NATS with a request. A plan in a directory needs none if it adds no
    /// file.
    fn expects_request(&self, plan: &EnginePlan) -> bool {
        let adds_file = plan.files.iter().flatten().any(|file| self.database().file(&file.path).is_none());
        // The revision is 0 for a plan from a directory.
        plan.exists && (plan.revision != 0 || adds_file)
    }

    /// Plans the removal of these files. In a forced change, one that can't be removed holds back no other,
    /// but the originals that a program is going to read still return together.
    pub(super) fn plan_removals(
        &self,
        directories: &mut DirectoryCache,
        request: &ModuleRequest,
        paths: &[FilePath],
    ) -> Vec<FileChange> {
        let mut removals = self.held_file_failures(directories, request, paths);
        let held: BTreeSet<_> = removals.iter().map(|file| file.path.clone()).collect();

        for path in paths.iter().filter(|path| !held.contains(path.as_str())) {
            let disposal = request.disposal(path);
            let job = self.plan_removal(directories, &request.plans, path, disposal);
            let returns_content =
                disposal == Disposal::Restore && job.as_ref().is_ok_and(|job| job.content.is_some());
            let is_optional = request.overrides_validation && !returns_content;
            removals.push(FileChange { path: path.to_string(), job, is_removal: true, is_optional });
        }
        removals
    }

    /// Keeps the result of a removal for the log and the status, and explains a failure for the report.
    pub(super) fn note_removal(&mut self, module: &str, file: &mut FileChange) {
        let result = file.job.as_ref().map(|job| job.removal).map_err(Clone::clone);
        self.removed.push(RemovedFile { path: file.path.clone(), module: module.to_owned(), result });

        if let Err(failure) = &mut file.job
            && let Ok(path) = FilePath::parse(&file.path)
        {
            self.failed_removals.insert(path, failure.clone());
            failure.reason =
                format!("the file is no longer in the module's plan, but could not be removed: {failure}");
        }
    }

    /// Works out the job that takes a module's file away.
    fn plan_removal(
        &self,
        directories: &mut DirectoryCache,
        plans: &EnginePlans,
        path: &FilePath,
        disposal: Disposal,
    ) -> JobResult {
        let mut job = Job::new(self.database(), path.clone());
        if disposal == Disposal::Keep && self.keep_files_applies_to(directories, path) {
            return Ok(forget_without_touching(job));
        }

        self.roots.admit(path)?;
        if self.module_awaiting_original(plans, path).is_some() {
            return self.plan_restore_original(job);
        }

        // Without a next entry, the database forgets the file.
        let Some(mut entry) = job.next.take() else { return Ok(job) };
        job.next_leftover_original = leftover_original(&entry);
        job.validate.clone_from(&entry.history.validate);
        if entry.record.write == WriteMode::Directory {
            return plan_release(job, &entry, disposal);
        }
        let predecessor = self.state_before_move(plans, path);
        if entry.record.write == WriteMode::Absent && predecessor.is_none() {
            return if disposal == Disposal::Restore { self.plan_restore_deleted_file(job) } else { Ok(job) };
        }
        let Some(directory) = directories.open(path)? else { return Ok(job) };

        let link = if job.may_replace_link() { directories.link(path)? } else { None };
        let existing = if link.is_none() { ExistingFile::open(&directory, path.name())? } else { None };
        let links = if link.is_some() { Some(1) } else { existing.as_ref().map(|existing| existing.links) };
        let is_managed = matches!(entry.record.write, WriteMode::Managed(_));
        let found = match existing {
            Some(file) if is_managed || !file.is_too_large() => {
                let attributes = file.attributes;
                Some(FileState::new(file.read(path.name())?, attributes))
            }
            _ => link.map(FileState::from),
        };
        // After a crash during a change of the file's format, the entry may describe a write that never
        // happened. This corrects it.
        self.store.revert_interrupted_conversion(&mut entry, found.as_ref())?;

        let remains = if let Some(displaced) = predecessor {
            let (previous_entry, file) = self.store.load_with_entry(displaced)?;
            job.next = Some(previous_entry);
            Remains::File(file, RemovalOutcome::Restored)
        } else {
            self.remains(&entry, found.as_ref(), links, disposal == Disposal::Restore)?
        };

        if matches!(remains, Remains::File(_, RemovalOutcome::Restored)) {
            job.next_leftover_original = None;
        }

        match remains {
            Remains::Nothing => {
                job.action = Action::Removed;
                job.removal = RemovalOutcome::Removed;
            }
            Remains::File(file, outcome) if found.as_ref() != Some(&file) => {
                job.action = Action::Written;
                job.removal = outcome;
                job.sha256 = file.sha256();
                job.content = Some(file);
                job.directory = Some(directory);
            }
            Remains::Untouched(outcome) | Remains::File(_, outcome) => {
                job.removal = outcome;
                if outcome == RemovalOutcome::OriginalUnknown {
                    job.note = Some(UNKNOWN_ORIGINAL.to_owned());
                }
                return Ok(job);
            }
        }

        job.notifications.extend(daemon_reload_for(path.as_str()));
        if plans.notifies(&entry.record.module) {
            job.notifications.extend(undo_action(plans, &entry));
        }
        Ok(job)
    }

    /// A seed or managed file is only kept if it would otherwise wait for the operator's decision.
    fn keep_files_applies_to(&self, directories: &mut DirectoryCache, path: &FilePath) -> bool {
        self.database().entry(path).is_some_and(|entry| match entry.record.write {
            WriteMode::Owned | WriteMode::Directory | WriteMode::Link(_) => true,
            WriteMode::Absent => false,
            WriteMode::Seed | WriteMode::Managed(_) => entry.has_replaced_file(directories, path),
        })
    }

    /// Brings back the file that was deleted because it had to be absent.
    fn plan_restore_deleted_file(&self, mut job: Job) -> JobResult {
        // `plan_restore_original` works with the original of a path that has no record any more.
        job.leftover_original.clone_from(&job.next_leftover_original);
        self.plan_restore_original(job)
    }

    /// Decides what is left of a file. `links`, the number of its hard links, is set if the file exists, and
    /// `found` if it is also small enough to be read.
    fn remains(
        &self,
        entry: &FileEntry,
        found: Option<&FileState>,
        links: Option<u64>,
        restores: bool,
    ) -> Result<Remains, FileFailure> {
        let FileEntry { record, history } = entry;
        let has_no_foreign_content = entry.has_no_foreign_content(found.map(FileState::sha256).as_deref());

        // The original must not replace what others have written. `Intact` means that none is brought back.
        let original = if restores && has_no_foreign_content { &history.original } else { &Original::Intact };
        if let Original::Saved(saved) = original {
            return Ok(Remains::File(self.store.load(saved)?, RemovalOutcome::Restored));
        }

        let Some(links) = links else { return Ok(Remains::Untouched(RemovalOutcome::Absent)) };
        Ok(match (original, found) {
            (Original::Unknown, _) => Remains::Untouched(RemovalOutcome::OriginalUnknown),
            (Original::Intact, Some(found)) => without_engine_part(record, found, links)?,
            _ if has_no_foreign_content => Remains::Nothing,
            _ => Remains::Untouched(RemovalOutcome::Left),
        })
    }

    /// Removes the empty directories that the engine has created and no longer uses.
    pub(super) fn remove_directories(&mut self) -> Result<(), DatabaseError> {
        let mut changes = Vec::new();
        let unused =
            self.database().directories().filter(|directory| !self.database().is_directory_in_use(directory));
        for directory in unused {
            match remove_directory(directory) {
                Ok(RemoveEffect::Removed | RemoveEffect::Absent) => {
                    changes.push(DatabaseChange::Directory { path: directory.clone(), is_created: false });
                }
                Ok(RemoveEffect::NotEmpty) => {}
                Err(error) => {
                    tracing::warn!(folder = %directory, %error, "could not remove a directory that the engine created");
                }
            }
        }
        self.store.write(changes)
    }
}

/// Makes the job forget a file without touching it. A rollback that finds it unchanged inherits its original.
fn forget_without_touching(mut job: Job) -> Job {
    if let Some(entry) = job.next.take() {
        let whole_sha256 = Some(entry.record.sha256.clone());
        job.next_leftover_original =
            leftover_original(&entry).map(|kept| FileHistory { left_by: None, whole_sha256, ..kept });
    }
    job.removal = RemovalOutcome::Kept;
    job
}

/// What is left of a file without what the engine has written.
pub(super) fn without_engine_part(
    record: &FileRecord,
    found: &FileState,
    links: u64,
) -> Result<Remains, FileFailure> {
    let WriteMode::Managed(managed) = &record.write else {
        let is_written_only_by_engine =
            matches!(record.write, WriteMode::Owned | WriteMode::Link(_)) || found.sha256() == record.sha256;
        return Ok(if is_written_only_by_engine {
            Remains::Nothing
        } else {
            Remains::Untouched(RemovalOutcome::Left)
        });
    };

    let content = managed::withdraw(managed, &record.module, found.editable()?, &record.claims())
        .map_err(|error| damaged(&error))?;
    if record.created && managed::is_blank(managed.format, &content) {
        return Ok(Remains::Nothing);
    }

    // If somebody has copied a secret into the rest of the file, the old attributes could expose it.
    let current = found.attributes;
    let restored = record.replaced.restore(current);
    if restored != current
        && record.is_private
        && record.claims().may_contain_secret(managed.format, &content, b"")
    {
        return Ok(Remains::File(FileState::new(content, current), RemovalOutcome::StillPrivate));
    }

    // A user with access to the directory could have moved or linked another's file here. Restoring the old
    // owner and mode could then let them read it.
    let is_same_file = current.user == record.attributes.user && links == 1;
    let attributes = if is_same_file { restored } else { current };
    Ok(Remains::File(FileState::new(content, attributes), RemovalOutcome::Withdrawn))
}

/// How to tell a file's program that a change is taken back. A unit that only ran because of it is stopped.
pub(super) fn undo_action(plans: &EnginePlans, entry: &FileEntry) -> Option<OnChange> {
    let action = entry.history.on_change.as_ref()?;
    let module = &entry.record.module;
    let is_restored = matches!(plans.cause(module), ChangeCause::Rollback | ChangeCause::Restore);
    let is_reverted = is_restored || !plans.exists(module);

    Some(match action.started_unit() {
        Some(unit) if is_reverted && entry.history.was_stopped && !plans.starts_unit(unit) => {
            OnChange::stop(unit)
        }
        _ => action.clone(),
    })
}
