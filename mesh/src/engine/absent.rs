//! Decides what becomes of a file that a module declares `absent`. A link there is deleted, and not followed.
//!
//! The path has an entry in the database like an owned file, with the original and the state to which a rollback
//! returns. The client sends nothing for it, so each write of the module checks it.

use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::plan::WriteMode;
use quartermaster_mesh_proto::report::Action;

use super::database::{FileEntry, FileRecord, FileState, Original};
use super::disk::DirectoryCache;
use super::job::{Job, JobResult};
use super::module_plan::DeclaredFile;
use super::program::daemon_reload_for;
use super::staging::record_on_change;
use super::writer::{FileWriter, ModuleRequest};

impl FileWriter {
    pub(super) fn plan_absence(
        &self,
        directories: &mut DirectoryCache,
        request: &ModuleRequest,
        file: &DeclaredFile,
        mut job: Job,
    ) -> JobResult {
        let module = &request.plan.module;
        let exists = directories.link(&job.path)?.is_some() || directories.existing(&job.path)?.is_some();

        let is_known =
            |entry: &&FileEntry| entry.record.write == WriteMode::Absent && entry.record.module == *module;
        let mut entry = if let Some(entry) = job.previous.as_ref().filter(is_known) {
            entry.clone()
        } else {
            let (found, links) = self.read_file_or_link(directories, &job.path)?;
            let leftover = job.leftover_original.as_ref().filter(|_| found.is_none());
            let inherited = leftover.map_or_default(|leftover| leftover.original.clone());
            self.entry_in_place_of_file(module, &job, found.as_ref(), links, inherited)?
        };

        record_on_change(&mut entry.history, file, request);
        entry.history.validate.clone_from(&file.validate);
        job.planned.clone_from(&file.on_change);
        Ok(deletion_job(job, entry, exists))
    }

    /// The entry of a path that becomes absent, from which a link's starts too. It saves what was `found` there,
    /// which is also the original unless the path has one, or has `inherited` one.
    pub(super) fn entry_in_place_of_file(
        &self,
        module: &str,
        job: &Job,
        found: Option<&FileState>,
        links: u64,
        inherited: Original,
    ) -> Result<FileEntry, FileFailure> {
        let previous = job.previous.as_ref().filter(|entry| entry.record.write != WriteMode::Directory);
        let mut history = previous.map_or_default(|entry| entry.history.clone());
        let record = previous.map(|entry| &entry.record);

        // The record doesn't describe a link that somebody has put in the place of its file, or the reverse.
        let is_described =
            |entry: &&FileEntry| found.is_some_and(|found| found.is_link == entry.record.write.is_link());
        let described = previous.filter(is_described);

        if history.original == Original::Intact {
            history.original = match (inherited, found) {
                (Original::Intact, Some(found)) => {
                    self.store.original(&job.path, described.map(|entry| &entry.record), found, links)?
                }
                (Original::Intact, None) => Original::Absent,
                (inherited, _) => inherited,
            };
        }
        let displaced =
            described.zip(found).map(|(entry, found)| self.store.save_with_entry(entry.clone(), found));
        history.displaced = displaced.transpose()?.map(Box::new);
        history.secrets.clear();

        // A file that is written here later gets the attributes of the deleted one.
        let regular = found.filter(|found| !found.is_link);
        let attributes = regular.map(|found| found.attributes).or_else(|| record?.last_attributes());
        let record = FileRecord {
            module: module.to_owned(),
            write: WriteMode::Absent,
            attributes: attributes.unwrap_or_default(),
            created: attributes.is_none(),
            ..FileRecord::default()
        };
        Ok(FileEntry { record, history })
    }
}

/// Makes the job delete its file, if that `exists`, and gives the path this entry.
pub(super) fn deletion_job(mut job: Job, entry: FileEntry, exists: bool) -> Job {
    job.action = if exists { Action::Removed } else { Action::Unchanged };
    if exists {
        job.notifications =
            entry.history.on_change.iter().cloned().chain(daemon_reload_for(job.path.as_str())).collect();
    }
    job.validate.clone_from(&entry.history.validate);
    job.next = Some(entry);
    job
}
