//! Decides what a requested file should become.
//!
//! The result is a [`Job`], with the new content and the file's next entry in the database. Most cases here are
//! changes of write mode or module, which must keep enough in that entry to be rolled back.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure, RenderedFile};
use quartermaster_mesh_proto::plan::{Managed, OnChange, WriteMode};
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::transition::ChangeCause;

use super::database::{DatabaseStore, FileEntry, FileHistory, FileRecord, FileState, Original};
use super::disk::{DirectoryCache, ExistingFile, ExistingLink, FileAttributes, FilePath, OpenDirectory};
use super::job::{Job, JobResult};
use super::module_plan::{DeclaredAttributes, DeclaredFile};
use super::ownership::PathAccess;
use super::program::daemon_reload_for;
use super::removal::{Remains, undo_action, without_engine_part};
use super::shared::{SharedFile, has_leftover_secret, mode_change_note};
use super::writer::{FileWriter, ModuleRequest, digest};

/// A requested file, and the state that its new content starts from.
struct Draft<'a> {
    store: &'a DatabaseStore,
    module: &'a str,
    file: &'a DeclaredFile,
    requested: &'a RenderedFile,
    declared: DeclaredAttributes,
    is_rollback: bool,
    /// The file's entry in the database.
    previous: Option<FileEntry>,
    /// The file's attributes, if it exists.
    existing: Option<FileAttributes>,
    /// The file with its content, if that was needed.
    found: Option<FileState>,
    /// The declared link that the file replaces. Otherwise, the path counts as empty.
    replaced_link: Option<FileState>,
    /// Number of hard links.
    links: u64,
    /// The state is not the one on disk, but the one from before the file became owned.
    starts_from_displaced_state: bool,
}

struct TargetState {
    entry: FileEntry,
    /// `None` leaves a seed file as it is.
    file: Option<FileState>,
    note: Option<String>,
}

/// Records a file's new `on-change` action, and whether its unit was stopped, so that a rollback can stop it
/// again.
pub(super) fn record_on_change(history: &mut FileHistory, file: &DeclaredFile, request: &ModuleRequest) {
    if history.on_change == file.on_change {
        return;
    }

    let unit = file.on_change.as_ref().and_then(OnChange::started_unit);
    history.was_stopped = unit.is_some_and(|unit| request.stopped_units.contains(unit));
    history.on_change.clone_from(&file.on_change);
}

/// The original that a path without an entry takes over from its `leftover` one, or else `Intact`. A file that is
/// created where an earlier one was deleted inherits it, and so does one whose removal with `--keep-files` is rolled
/// back.
pub(super) fn inherited_original(
    leftover: Option<&FileHistory>,
    exists: bool,
    found: Option<&FileState>,
    is_rollback: bool,
) -> Original {
    let is_rolled_back = |leftover: &FileHistory| {
        is_rollback && found.is_some_and(|found| Some(found.sha256()) == leftover.whole_sha256)
    };
    // An original without `left_by` was given up on purpose, so a rollback must not bring it back.
    let is_inherited = |leftover: &FileHistory| !exists && leftover.left_by.is_some();

    let leftover = leftover.filter(|leftover| is_inherited(leftover) || is_rolled_back(leftover));
    leftover.map_or_default(|leftover| leftover.original.clone())
}

impl FileWriter {
    /// Finds a job's path in its plan, and checks that the module may write it. Returns `None`, and notes
    /// why, if the path has moved to another module.
    fn admit<'a>(
        &self,
        request: &'a ModuleRequest,
        job: &mut Job,
    ) -> Result<Option<&'a DeclaredFile>, FileFailure> {
        let holder = self.database().file(&job.path).map(|record| record.module.as_str());
        match request.plans.access(&request.plan, &job.path, holder)? {
            PathAccess::Write(file) => self.roots.admit(&job.path).map(|()| Some(file)),
            PathAccess::MovedTo(module) => {
                job.note = Some(format!("the file now belongs to the module {module}"));
                Ok(None)
            }
        }
    }

    /// Like [`Self::plan`], for a directory, a link, or a file that must be absent.
    pub(super) fn plan_without_content(
        &self,
        directories: &mut DirectoryCache,
        request: &ModuleRequest,
        path: &FilePath,
        freed: &BTreeSet<FilePath>,
    ) -> JobResult {
        let mut job = Job::new(self.database(), path.clone());
        let Some(file) = self.admit(request, &mut job)? else { return Ok(job) };

        job.is_blocked_by_old_files = freed.contains(path);
        match &file.write {
            WriteMode::Directory => self.plan_directory(request, file, job),
            WriteMode::Link(target) => self.plan_link(directories, request, file, target, job),
            _ => self.plan_absence(directories, request, file, job),
        }
    }

    /// Compares a file with the requested content. The job has the new content if they differ. The paths in
    /// `freed` count as empty.
    pub(super) fn plan(
        &self,
        directories: &mut DirectoryCache,
        request: &ModuleRequest,
        requested: &RenderedFile,
        freed: &BTreeSet<FilePath>,
    ) -> JobResult {
        if digest(&requested.content) != requested.sha256 {
            return Err(FileFailure::new(FileCode::HashMismatch, "the content does not match its hash"));
        }
        let path = FilePath::parse(&requested.path)
            .map_err(|error| FileFailure::new(FileCode::PathRefused, error.to_string()))?;

        let mut job = Job::new(self.database(), path.clone());
        let Some(file) = self.admit(request, &mut job)? else { return Ok(job) };
        if !file.write.has_content() {
            return Err(FileFailure::new(
                FileCode::NotDeclared,
                "the module's plan has no content for this path",
            ));
        }

        let module = &request.plan.module;
        let mut draft = Draft {
            store: &self.store,
            module,
            file,
            requested,
            declared: DeclaredAttributes::new(&self.accounts, file, requested.sensitive || file.is_secret)?,
            is_rollback: request.plans.cause(module) == ChangeCause::Rollback,
            previous: job.previous.clone().filter(|entry| entry.record.write != WriteMode::Directory),
            existing: None,
            found: None,
            replaced_link: None,
            links: 1,
            starts_from_displaced_state: false,
        };

        job.is_blocked_by_old_files = freed.contains(&path);
        let directory = if job.is_blocked_by_old_files { None } else { directories.open(&path)? };
        if let Some(directory) = &directory {
            draft.read(directory)?;
        }
        let on_disk = draft.found.clone();
        if let Some(previous) = &mut draft.previous {
            // A crash during a change of format may have left the entry ahead of the file.
            self.store.revert_interrupted_conversion(previous, on_disk.as_ref())?;
        }
        draft.return_to_displaced_state()?;
        let declared_in_plan = draft.declared;
        draft.protect_secret();

        let TargetState { mut entry, file: wanted, note } = draft.target_state()?;
        record_on_change(&mut entry.history, file, request);
        entry.history.validate.clone_from(&file.validate);
        entry.history.secrets.clone_from(&requested.secrets);
        entry.history.declared = Some(declared_in_plan);
        job.validate.clone_from(&file.validate);
        job.planned.clone_from(&file.on_change);
        job.note = note;
        job.next = Some(entry);

        let Some(wanted) = wanted else { return Ok(job) };
        let is_as_requested = wanted.large.is_none() && wanted.content == requested.content;
        job.sha256 = if is_as_requested { requested.sha256.clone() } else { wanted.sha256() };
        if on_disk.as_ref() == Some(&wanted) {
            job.action = Action::Unchanged;
            return Ok(job);
        }

        job.action = draft.action(wanted.attributes);
        job.note = job.note.or_else(|| draft.mode_change_note_for_secret(wanted.attributes));

        job.notifications.extend(file.on_change.clone());
        job.notifications.extend(daemon_reload_for(path.as_str()));
        if let Some(previous) = &job.previous
            && draft.is_rollback
        {
            // The program that was told of the change must also learn that it is taken back.
            job.notifications.extend(undo_action(&request.plans, previous));
        }

        job.content = Some(wanted);
        job.directory = directory;
        Ok(job)
    }
}

impl DatabaseStore {
    /// Saves what a path would have without the engine. `record` is that of the file that was `found` there.
    pub(super) fn original(
        &self,
        path: &FilePath,
        record: Option<&FileRecord>,
        found: &FileState,
        links: u64,
    ) -> Result<Original, FileFailure> {
        // With an unreadable record, the content may be the engine's own.
        if self.database().is_unreadable(path) {
            return Ok(Original::Unknown);
        }

        Ok(match record.map(|record| without_engine_part(record, found, links)) {
            Some(Ok(Remains::Nothing)) => Original::Absent,
            Some(Ok(Remains::File(rest, _))) => Original::Saved(self.save(&rest)?),
            // A managed file that is damaged is saved as it is.
            Some(Ok(Remains::Untouched(_)) | Err(_)) | None => Original::Saved(self.save(found)?),
        })
    }
}

impl Draft<'_> {
    const fn is_private(&self) -> bool {
        self.requested.sensitive || self.file.is_secret
    }

    fn record(&self) -> Option<&FileRecord> {
        self.previous.as_ref().map(|previous| &previous.record)
    }

    /// The record, unless the file was written in a different way.
    fn same_mode_record(&self) -> Option<&FileRecord> {
        self.record().filter(|record| record.is_written_as(&self.file.write))
    }

    /// The attributes that the file gets back if it is missing.
    fn recorded_attributes(&self) -> Option<FileAttributes> {
        let deleted = self.record().filter(|record| record.has_no_regular_file());
        self.same_mode_record().or(deleted)?.last_attributes()
    }

    fn was_written_alike_by_module(&self) -> bool {
        self.same_mode_record().is_some_and(|record| record.module == self.module)
    }

    fn was_managed(&self) -> bool {
        self.record().is_some_and(|record| matches!(record.write, WriteMode::Managed(_)))
    }

    /// Reads as much of the file on disk as its write mode needs.
    fn read(&mut self, directory: &OpenDirectory) -> Result<(), FileFailure> {
        let name = self.file.path.name();
        if self.record().is_some_and(|record| record.write.is_link())
            && let Some(link) = ExistingLink::read(directory, name)?
        {
            self.replaced_link = Some(link.into());
            return Ok(());
        }
        let Some(existing) = ExistingFile::open(directory, name)? else { return Ok(()) };

        let attributes = existing.attributes;
        self.existing = Some(attributes);
        self.links = existing.links;

        let needs_content = match self.file.write {
            WriteMode::Managed(_) => true,
            WriteMode::Owned => !existing.is_too_large(),
            // An existing seed is left alone, unless a managed part may have to be taken out of it.
            WriteMode::Seed => self.was_managed() && !existing.is_too_large(),
            WriteMode::Absent | WriteMode::Directory | WriteMode::Link(_) => false,
        };
        if needs_content {
            self.found = Some(FileState::new(existing.read(name)?, attributes));
        } else if self.file.write == WriteMode::Owned && !self.was_written_alike_by_module() {
            // A large file that is taken over is copied, so that it can be given back.
            self.found = Some(self.store.read_or_copy(existing, name)?);
        }
        Ok(())
    }

    /// An owned file that becomes a seed or a managed file again starts from the content that it had then.
    fn return_to_displaced_state(&mut self) -> Result<(), FileFailure> {
        let displaced = self.previous.as_ref().and_then(|previous| previous.history.displaced.as_deref());
        let Some(displaced) = displaced else { return Ok(()) };
        let FileEntry { record, history } = &displaced.entry;
        if self.file.write == WriteMode::Owned || record.write.is_exclusive() {
            return Ok(());
        }
        // Only a rollback brings back content that was deleted on purpose.
        if !self.is_rollback && self.record().is_some_and(|record| record.write == WriteMode::Absent) {
            return Ok(());
        }

        // `record` and `history` are from just before the file last became owned. A rollback always returns
        // to that state. For other changes, it depends on the modes that the file has had:
        //
        // - Managed, owned, managed: the content was another program's, which gets it back.
        // - Owned, managed, owned, managed: the saved content began as an older version of the module's own,
        //   so the file continues from what it has now.
        //
        // The same holds for seeds. Only the names of the modes are compared, because the format may differ.
        let returns_to_old_mode = record.write.as_str() == self.file.write.as_str();
        let is_owned_for_first_time = history.original == Original::Intact;
        if self.is_rollback || (returns_to_old_mode && is_owned_for_first_time) {
            let (entry, file) = self.store.load_with_entry(displaced)?;
            self.previous = Some(entry);
            self.existing = Some(file.attributes);
            self.found = Some(file);
            self.links = 1;
            self.starts_from_displaced_state = true;
        }
        Ok(())
    }

    /// Gives a file with a secret its mode, unless it declares one.
    fn protect_secret(&mut self) {
        if self.is_private() && self.declared.mode.is_none() {
            let current = self.own_attributes().or_else(|| self.recorded_attributes());
            self.declared.mode = Some(self.file.private_mode(current.map(|current| current.mode)));
        }
    }

    /// The attributes that count as the file's own. For an owned file, those exclude drift. A rollback takes back
    /// those that the failed plan declared.
    fn own_attributes(&self) -> Option<FileAttributes> {
        let mut existing = self.existing?;
        let Some(previous) = &self.previous else { return Some(existing) };

        let stays_owned = self.file.write == WriteMode::Owned && previous.record.write == WriteMode::Owned;
        if stays_owned && previous.history.declared.is_some() {
            existing = existing.without_drift(previous.record.attributes);
        }
        if !self.is_rollback {
            return Some(existing);
        }

        let mut earlier = previous.history.undeclared;
        let had_declared_mode = previous.history.declared.is_some_and(|declared| declared.mode.is_some());
        if self.is_private() && previous.record.is_private && !had_declared_mode {
            // The mode comes from the secret, which stays.
            earlier.mode = None;
        }
        if self.found.as_ref().is_some_and(|found| has_leftover_secret(&previous.record, &found.content)) {
            // The earlier mode could expose the secret.
            earlier.mode = None;
        }
        Some(earlier.restore(existing))
    }

    /// Works out the file's new content, attributes and entry.
    fn target_state(&self) -> Result<TargetState, FileFailure> {
        let own = self.own_attributes();
        let engine = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let attributes = self.declared.resolve(own, self.recorded_attributes(), engine);
        let record = FileRecord {
            module: self.module.to_owned(),
            write: self.file.write.clone(),
            sha256: self.requested.sha256.clone(),
            attributes,
            created: self.same_mode_record().map_or(self.existing.is_none(), |record| record.created),
            is_private: self.is_private(),
            ..FileRecord::default()
        };

        let mut history = self.history();
        // Remember what each attribute that is declared now had been before its first declaration, for a
        // rollback.
        let before_declaration = history.undeclared.restore(own.unwrap_or(attributes));
        history.undeclared = self.declared.select(before_declaration);
        if self.file.write != WriteMode::Owned {
            history.displaced = None;
        }

        let mut entry = FileEntry { record, history };
        match &self.file.write {
            WriteMode::Managed(managed) => return self.merge_managed(managed, entry, own),
            WriteMode::Seed if self.existing.is_some() => return self.keep_existing_seed(entry),
            WriteMode::Seed | WriteMode::Absent | WriteMode::Directory | WriteMode::Link(_) => {}
            WriteMode::Owned => self.take_over(&mut entry.history)?,
        }

        let file = FileState::new(self.requested.content.clone(), attributes);
        Ok(TargetState { entry, file: Some(file), note: None })
    }

    /// The history so far.
    fn history(&self) -> FileHistory {
        if let Some(previous) = &self.previous {
            return previous.history.clone();
        }

        let leftover = self.store.database().leftover_original(&self.file.path);
        let original =
            inherited_original(leftover, self.existing.is_some(), self.found.as_ref(), self.is_rollback);
        FileHistory { original, ..FileHistory::default() }
    }

    /// Saves what an owned file replaces.
    fn take_over(&self, history: &mut FileHistory) -> Result<(), FileFailure> {
        if history.original == Original::Intact {
            history.original = self.original()?;
        }

        if !self.was_written_alike_by_module() {
            history.displaced = match (&self.previous, self.found.as_ref().or(self.replaced_link.as_ref())) {
                (Some(entry), Some(found)) => {
                    Some(Box::new(self.store.save_with_entry(entry.clone(), found)?))
                }
                _ => None,
            };
        }
        Ok(())
    }

    /// What the path would have without the engine.
    fn original(&self) -> Result<Original, FileFailure> {
        let Some(found) = &self.found else {
            return Ok(if self.existing.is_some() { Original::Unknown } else { Original::Absent });
        };
        self.store.original(&self.file.path, self.record(), found, self.links)
    }

    /// A seed file that exists belongs to its program. It only changes to take back another write mode.
    fn keep_existing_seed(&self, mut entry: FileEntry) -> Result<TargetState, FileFailure> {
        let mut file = if self.starts_from_displaced_state { self.found.clone() } else { None };
        let Some(previous) = self.record() else {
            // No content has this hash, so the file is never taken for the engine's.
            entry.record.sha256.clear();
            return Ok(TargetState { entry, file, note: None });
        };

        // Only a file that went from seed to managed has this hash: the one that its record had as a seed.
        let seed_sha256 = entry.history.seed_sha256.take();
        let was_seed_before = seed_sha256.is_some();

        if !self.was_managed() {
            // The record keeps its old hash, because the requested content is not written.
            entry.record =
                FileRecord { module: entry.record.module, write: WriteMode::Seed, ..previous.clone() };
        } else if !was_seed_before && previous.module == self.module {
            // The module turns its managed file into a seed. There is no earlier seed to return to, so the
            // content stays. The record stays that of a managed file, because it says which keys or block
            // to take out when the module gives up the path.
            entry.record = previous.clone();
        } else {
            // The file was a seed before, or comes from another module, so the managed part is taken out.
            entry.record.sha256 = seed_sha256.unwrap_or_default();
            if let Some(found) = &self.found
                && let Remains::File(rest, _) = without_engine_part(previous, found, self.links)?
            {
                file = Some(rest);
            }
        }
        Ok(TargetState { entry, file, note: None })
    }

    /// Merges the requested part into a managed file.
    fn merge_managed(
        &self,
        managed: &Managed,
        mut entry: FileEntry,
        own: Option<FileAttributes>,
    ) -> Result<TargetState, FileFailure> {
        self.check_origin(entry.record.attributes)?;
        let target = self.found.as_ref().map(FileState::editable).transpose()?;
        let shared = SharedFile { file: self.file, managed, previous: self.record(), found: target.zip(own) };
        let content = shared.merge(&self.requested.content, &mut entry.record)?;

        let history = &mut entry.history;
        if let Some(previous) = self.record()
            && !self.was_managed()
        {
            // The file becomes managed. These hashes later show whether it is still the unedited seed, and
            // whether its original can return without losing the edits of others.
            history.seed_sha256 = (previous.write == WriteMode::Seed).then(|| previous.sha256.clone());
            history.whole_sha256 = (history.original != Original::Intact).then(|| previous.sha256.clone());
        }

        // The hash of the whole file follows the engine's writes, and is dropped once somebody else has
        // edited it.
        let has_no_foreign_content =
            history.whole_sha256.is_some() && history.whole_sha256 == target.map(digest);
        history.whole_sha256 = has_no_foreign_content.then(|| digest(&content));

        let note = shared.note(&entry.record);
        let file = FileState::new(content, entry.record.attributes);
        Ok(TargetState { entry, file: Some(file), note })
    }

    /// Refuses a managed file whose content may belong to another user, because a user with write access to
    /// the directory could have moved or linked it here to get its content.
    fn check_origin(&self, wanted: FileAttributes) -> Result<(), FileFailure> {
        let Some(FileAttributes { user, .. }) = self.existing else { return Ok(()) };
        let name = self.file.path.name();
        let refuse = |reason: String| Err(FileFailure::new(FileCode::PathRefused, reason));

        if self.links > 1 {
            return refuse(format!(
                "{name} has several hard links, so its content may belong to another user"
            ));
        }

        // Another owner is fine if the engine itself set it at its last write. A record without a hash is
        // that of a seed that the engine found and never wrote.
        let written = self.record().filter(|record| !record.sha256.is_empty());
        if user != wanted.user && written.is_none_or(|record| record.attributes.user != user) {
            return refuse(format!(
                "{name} is owned by the user {user}, but the module's plan requires the user {}: change the \
                 file's owner or the plan",
                wanted.user
            ));
        }
        Ok(())
    }

    /// How the write is reported. It is `Restored` if the request is the same as before, and only the file
    /// differs.
    fn action(&self, wanted: FileAttributes) -> Action {
        let declared = DeclaredAttributes { mode: self.declared.mode.map(|_| wanted.mode), ..self.declared };
        let is_same = self.same_mode_record().is_some_and(|old| {
            let is_rolled_back =
                self.starts_from_displaced_state || (self.is_rollback && old.attributes != wanted);
            let has_same_content = old.module == self.module && old.sha256 == self.requested.sha256;
            has_same_content && declared.is_met_by(old.attributes) && !is_rolled_back
        });

        match self.file.write {
            WriteMode::Seed if self.existing.is_none() && self.replaced_link.is_none() => Action::Seeded,
            _ if is_same => Action::Restored,
            _ => Action::Written,
        }
    }

    /// The note for the report, if a secret changes the mode of a file that declares none.
    fn mode_change_note_for_secret(&self, wanted: FileAttributes) -> Option<String> {
        let existing = self.existing?;
        let is_new_secret = self.is_private() && !self.record().is_some_and(|record| record.is_private);
        let is_tightened =
            is_new_secret && self.file.attributes.mode.is_none() && existing.mode != wanted.mode;
        is_tightened.then(|| mode_change_note(existing.mode, wanted.mode))
    }
}
