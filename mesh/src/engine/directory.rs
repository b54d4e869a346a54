//! Decides what becomes of a directory that a module declares.
//!
//! Only the declared owner, group and mode of the directory itself are set: nothing in it changes, and no link is
//! followed. The database has the attributes from before they were declared, for a rollback.

use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::plan::WriteMode;
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::transition::ChangeCause;

use super::database::{FileEntry, FileHistory, FileRecord};
use super::disk::{FileAttributes, OpenDirectory};
use super::job::{Job, JobResult};
use super::leaving::Disposal;
use super::module_plan::{DeclaredAttributes, DeclaredFile};
use super::removal::RemovalOutcome;
use super::staging::record_on_change;
use super::writer::{FileWriter, ModuleRequest};

impl FileWriter {
    pub(super) fn plan_directory(
        &self,
        request: &ModuleRequest,
        file: &DeclaredFile,
        mut job: Job,
    ) -> JobResult {
        let module = &request.plan.module;
        let declared = DeclaredAttributes::new(&self.accounts, file, false)?;
        let previous = job.previous.as_ref().filter(|entry| entry.record.write == WriteMode::Directory);
        let mut history = previous.map_or_else(FileHistory::default, |entry| entry.history.clone());

        let found = attributes_on_disk(&job)?;
        let recorded = previous.map(|entry| entry.record.attributes);
        let mut own = found.or(recorded).unwrap_or_else(FileAttributes::of_new_directory);
        let undeclared = history.undeclared.restore(own);
        if request.plans.cause(module) == ChangeCause::Rollback {
            own = undeclared;
        }
        history.undeclared = declared.select(undeclared);
        record_on_change(&mut history, file, request);

        let record = FileRecord {
            module: module.clone(),
            write: WriteMode::Directory,
            attributes: declared.restore(own),
            created: previous.map_or(found.is_none(), |entry| entry.record.created),
            ..FileRecord::default()
        };
        job.planned.clone_from(&file.on_change);
        Ok(directory_job(job, FileEntry { record, history }, found))
    }
}

/// `None` if the job's directory doesn't exist.
pub(super) fn attributes_on_disk(job: &Job) -> Result<Option<FileAttributes>, FileFailure> {
    OpenDirectory::at(&job.path)?.map(|directory| directory.attributes()).transpose()
}

/// Makes the job give a directory, which has the attributes `found`, this entry and its attributes.
pub(super) fn directory_job(mut job: Job, entry: FileEntry, found: Option<FileAttributes>) -> Job {
    let wanted = entry.record.attributes;
    job.action = Action::Unchanged;
    if found != Some(wanted) {
        let is_drift = job.previous.as_ref().is_some_and(|previous| previous.record == entry.record);
        job.action = if is_drift { Action::Restored } else { Action::Written };
        job.directory_attributes = Some(wanted);
        job.notifications.extend(entry.history.on_change.clone());
    }
    job.next = Some(entry);
    job
}

/// Plans the end of a directory's declaration. One that the engine has created is removed later, if it is empty.
/// Another can get its earlier attributes back.
pub(super) fn plan_release(mut job: Job, entry: &FileEntry, disposal: Disposal) -> JobResult {
    job.removal = RemovalOutcome::Left;
    if disposal != Disposal::Restore || entry.record.created {
        return Ok(job);
    }

    let Some(found) = attributes_on_disk(&job)? else { return Ok(job) };
    let earlier = entry.history.undeclared.restore(found);
    if earlier != found {
        job.action = Action::Written;
        job.removal = RemovalOutcome::Restored;
        job.directory_attributes = Some(earlier);
        job.notifications.extend(entry.history.on_change.clone());
    }
    Ok(job)
}

impl Job {
    /// Creates the declared directory, or changes its attributes.
    pub(super) fn place_directory(&mut self) -> Result<(), FileFailure> {
        let Some(attributes) = self.directory_attributes else { return Ok(()) };

        let directory = OpenDirectory::make_at(&self.path, attributes)?;
        directory.change_attributes(attributes)?;
        self.directory = Some(directory.into());
        Ok(())
    }
}
