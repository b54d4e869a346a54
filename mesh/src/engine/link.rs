//! Decides what becomes of a symbolic link that a module declares.
//!
//! A link is treated like an owned file whose content is its target: it replaces a file or another link, which is
//! saved, and its drift is corrected. The target comes from the plan, and the engine never opens it.

use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::transition::ChangeCause;

use super::database::{FileEntry, FileState};
use super::disk::{DirectoryCache, ExistingLink, FileAttributes, FilePath};
use super::job::{Job, JobResult};
use super::module_plan::DeclaredFile;
use super::program::daemon_reload_for;
use super::removal::undo_action;
use super::staging::{inherited_original, record_on_change};
use super::writer::{FileWriter, ModuleRequest};

impl FileWriter {
    pub(super) fn plan_link(
        &self,
        directories: &mut DirectoryCache,
        request: &ModuleRequest,
        file: &DeclaredFile,
        target: &str,
        mut job: Job,
    ) -> JobResult {
        let module = &request.plan.module;
        let is_rollback = request.plans.cause(module) == ChangeCause::Rollback;
        let (found, links) = if job.is_blocked_by_old_files {
            (None, 1)
        } else {
            self.read_file_or_link(directories, &job.path)?
        };

        let is_known = |entry: &&FileEntry| entry.record.write.is_link() && entry.record.module == *module;
        let mut entry = if let Some(entry) = job.previous.as_ref().filter(is_known) {
            entry.clone()
        } else {
            let leftover = job.leftover_original.as_ref();
            let inherited = inherited_original(leftover, found.is_some(), found.as_ref(), is_rollback);
            self.entry_in_place_of_file(module, &job, found.as_ref(), links, inherited)?
        };
        entry.record.write.clone_from(&file.write);
        entry.record.sha256 = ExistingLink::sha256_of(target.as_bytes());

        record_on_change(&mut entry.history, file, request);
        entry.history.validate.clone_from(&file.validate);
        job.planned.clone_from(&file.on_change);

        let mut job = link_job(job, entry, target, found.as_ref());
        if is_rollback && job.changes_file() {
            // The program that was told of the change must also learn that it is taken back.
            let undo = job.previous.as_ref().and_then(|previous| undo_action(&request.plans, previous));
            job.notifications.extend(undo);
        }
        Ok(job)
    }

    /// Reads the regular file or the link at a path. Also returns its number of hard links.
    pub(super) fn read_file_or_link(
        &self,
        directories: &mut DirectoryCache,
        path: &FilePath,
    ) -> Result<(Option<FileState>, u64), FileFailure> {
        if let Some(link) = directories.link(path)? {
            return Ok((Some(link.into()), 1));
        }

        let Some(file) = directories.existing(path)? else { return Ok((None, 1)) };
        let links = file.links;
        Ok((Some(self.store.read_or_copy(file, path.name())?), links))
    }
}

/// Makes the job put a link in the place of what was `found`, unless that has the same target, and gives the path
/// this entry.
pub(super) fn link_job(mut job: Job, entry: FileEntry, target: &str, found: Option<&FileState>) -> Job {
    let attributes = FileAttributes { mode: ExistingLink::MODE, ..FileAttributes::of_new_directory() };
    let link = FileState::from(ExistingLink { target: target.into(), attributes });
    job.sha256 = link.sha256();
    job.validate.clone_from(&entry.history.validate);

    job.action = Action::Unchanged;
    if !found.is_some_and(|found| found.is_link && found.content == link.content) {
        let is_drift = job.previous.as_ref().is_some_and(|previous| previous.record == entry.record);
        job.action = if is_drift { Action::Restored } else { Action::Written };
        job.notifications =
            entry.history.on_change.iter().cloned().chain(daemon_reload_for(job.path.as_str())).collect();
        job.content = Some(link);
    }
    job.next = Some(entry);
    job
}
