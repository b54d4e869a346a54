//! Decides whether the files that leave a module are deleted, restored or kept.
//!
//! Deleting a file that the machine had before the module can break a service, and restoring it can bring back
//! settings that were withdrawn on purpose. So only a rollback or the operator decides about such a file. Until
//! then it is *held*, and so are the owned files that leave with it, because they may refer to each other.

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::plan::WriteMode;
use quartermaster_mesh_proto::transition::ChangeCause;

use super::database::{FileEntry, Original};
use super::disk::{DirectoryCache, FilePath};
use super::job::FileChange;
use super::module_plan::EnginePlans;
use super::writer::{FileWriter, ModuleRequest, RequestKind};

/// The list of held files is cut at this length, in bytes, so that it fits into a report.
const MAX_LIST: usize = 440;

/// What becomes of a file whose whole content is the module's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disposal {
    /// It is deleted, unless it is held.
    Delete,
    /// The path gets back what it had before the module.
    Restore,
    /// It stays as it is, and is no longer managed.
    Keep,
}

/// A file that stays until the operator decides.
struct HeldFile<'a> {
    path: &'a FilePath,
    entry: FileEntry,
    existed_before_module: bool,
}

impl ModuleRequest {
    pub(super) fn disposal(&self, path: &FilePath) -> Disposal {
        let module = &self.plan.module;
        if self.kind == RequestKind::Checkpoint || self.plans.is_path_rolled_back(module, path) {
            return Disposal::Restore;
        }
        if self.plans.is_kept_by_operator(module, path) {
            return Disposal::Keep;
        }

        match self.plans.cause(module) {
            ChangeCause::Restore => Disposal::Restore,
            ChangeCause::Keep => Disposal::Keep,
            ChangeCause::Ordinary | ChangeCause::Rollback => Disposal::Delete,
        }
    }
}

impl FileEntry {
    /// `sha256` is that of the file on disk.
    pub(super) fn has_no_foreign_content(&self, sha256: Option<&str>) -> bool {
        match self.record.write {
            WriteMode::Owned | WriteMode::Link(_) => true,
            WriteMode::Seed => sha256 == Some(self.record.sha256.as_str()),
            // Only a managed file that was owned before has this hash of its whole content.
            WriteMode::Managed(_) => sha256.is_some() && sha256 == self.history.whole_sha256.as_deref(),
            WriteMode::Absent | WriteMode::Directory => false,
        }
    }

    /// Whether the file at `path` is all the engine's, and is in the place of one that the machine had before.
    pub(super) fn has_replaced_file(&self, directories: &mut DirectoryCache, path: &FilePath) -> bool {
        matches!(self.history.original, Original::Saved(_) | Original::Unknown)
            && match directories.fingerprint(path) {
                Ok(found) => found.is_some_and(|found| self.has_no_foreign_content(Some(&found.sha256))),
                // A file that can't be read may still be there.
                Err(_) => self.has_no_foreign_content(None),
            }
    }
}

impl FileWriter {
    /// The failures for those of the leaving `paths` that are held. There are none if the engine has created all
    /// the files that would be deleted.
    pub(super) fn held_file_failures(
        &self,
        directories: &mut DirectoryCache,
        request: &ModuleRequest,
        paths: &[FilePath],
    ) -> Vec<FileChange> {
        let undecided = |path: &&FilePath| {
            request.disposal(path) == Disposal::Delete
                && self.state_before_move(&request.plans, path).is_none()
        };

        let mut held = Vec::new();
        for path in paths.iter().filter(undecided) {
            let Some(entry) = self.database().entry(path) else { continue };
            let existed_before_module = entry.has_replaced_file(directories, path);
            let is_shared = matches!(entry.record.write, WriteMode::Seed | WriteMode::Managed(_));
            if existed_before_module || !is_shared {
                held.push(HeldFile { path, entry, existed_before_module });
            }
        }
        if !held.iter().any(|file| file.existed_before_module) {
            return Vec::new();
        }

        // If the list has to be cut, it loses the files that matter least.
        held.sort_by_key(|file| (!file.existed_before_module, !file.entry.record.is_private));
        let failure = FileFailure::new(FileCode::Other, reason(&request.plans, &held));
        let change = |file: &HeldFile<'_>| FileChange {
            path: file.path.to_string(),
            job: Err(failure.clone()),
            is_removal: true,
            is_optional: request.overrides_validation,
        };
        held.iter().map(change).collect()
    }
}

fn reason(plans: &EnginePlans, held: &[HeldFile<'_>]) -> String {
    let files =
        held.iter().filter(|file| file.entry.record.write.has_content() || file.entry.record.write.is_link());
    let files: Vec<_> = files.map(|file| file.describe(plans)).collect();

    let mut length = 0;
    let fitting = files.iter().take_while(|file| {
        length += file.len() + 2;
        length <= MAX_LIST
    });
    let (named, omitted) = files.split_at(fitting.count().max(1).min(files.len()));
    let more = match omitted.len() {
        0 => String::new(),
        count => format!(", and {count} more that `engine status` lists"),
    };

    format!(
        "not all of these files were created by the mesh, so they stay until you run `apply`, `assign` or \
         `unassign` with --restore or --keep-files: {}{more}",
        named.join(", ")
    )
}

impl HeldFile<'_> {
    fn describe(&self, plans: &EnginePlans) -> String {
        let FileEntry { record, history } = &self.entry;

        let mut notes = Vec::from_iter(self.existed_before_module.then(|| "existed before".to_owned()));
        if !history.secrets.is_empty() {
            notes.push(format!("contains {}", history.secrets.join(" and ")));
        } else if record.is_private {
            notes.push("contains a secret".to_owned());
        }

        let path = plans.planned_path(self.path);
        if notes.is_empty() { path.to_owned() } else { format!("{path} ({})", notes.join("; ")) }
    }
}
