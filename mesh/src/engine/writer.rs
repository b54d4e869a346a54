//! Writes files to disk and records them in the ledger.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use zeroize::Zeroizing;

use super::declaration::{Declaration, Declarations, DeclaredAttributes, DeclaredFile};
use super::disk::{
    Accounts, ExistingFile, FileAttributes, FilePath, FolderCache, OpenFolder, Roots, StagedFile,
    UnsyncedFile, sweep, sync_all,
};
use super::ledger::{EngineLedger, FileRecord, LedgerChange, LedgerError, LedgerStore, PendingAction};
use super::program::reload_for;
use super::shared::{SharedFile, tightened};
use crate::wire::fill::{FileCode, FileFailure, FileReply, FillFile};
use crate::wire::plan::{Digest, OnChange, WriteMode};
use crate::wire::report::Action;

/// Writes and removes files, and records everything in the ledger.
pub struct FileWriter {
    pub(super) store: LedgerStore,
    pub(super) roots: Roots,
    accounts: Accounts,
}

/// A file of a request while it is being written.
struct Job<'a> {
    file: &'a DeclaredFile,
    /// The record for the ledger, and the one before.
    record: FileRecord,
    previous: Option<FileRecord>,
    action: Action,
    note: Option<String>,
    /// SHA-256 of the whole file, in hexadecimal.
    sha256: String,
    /// The folder and the new content, if the file has to be written.
    folder: Option<Arc<OpenFolder>>,
    unsynced: Option<UnsyncedFile>,
    staged: Option<StagedFile>,
}

/// A file of a request, or why it can't be written.
type JobResult<'a> = Result<Job<'a>, FileFailure>;

impl FileWriter {
    pub const fn new(store: LedgerStore, roots: Roots, accounts: Accounts) -> Self {
        Self { store, roots, accounts }
    }

    pub const fn ledger(&self) -> &EngineLedger {
        self.store.ledger()
    }

    /// Removes temporary files that a killed engine left behind. Returns their number.
    pub fn sweep(&self) -> usize {
        let mut swept = 0;
        let mut seen = BTreeSet::new();
        for (path, _) in self.ledger().files() {
            if seen.insert(path.folder_parts()) {
                match sweep(path) {
                    Ok(count) => swept += count,
                    Err(error) => {
                        tracing::warn!(%path, %error, "could not look for leftover temporary files");
                    }
                }
            }
        }
        swept
    }

    /// Writes the requested files of one module. Returns the results in the order of the request.
    ///
    /// All files are staged before any target is replaced. If one can't be staged, no file of this request gets new content, so
    /// that a module never has a mix of versions. Files that were changed locally are still restored.
    ///
    /// # Errors
    /// [`LedgerError`]. Every file is recorded before it is placed.
    pub fn write(
        &mut self,
        declarations: &Declarations,
        declaration: &Declaration,
        request: &[FillFile],
    ) -> Result<Vec<FileReply>, LedgerError> {
        let mut folders = FolderCache::default();
        let stage = |requested| self.stage(&mut folders, declarations, declaration, requested);
        let mut jobs: Vec<JobResult<'_>> = request.iter().map(stage).collect();
        drop(folders);
        sync_files(&mut jobs);
        let unused_folders = hold_back_after_failure(&mut jobs, request);
        let new_actions = self.record(&declaration.module, &jobs)?;

        let (mut corrections, mut needed) = (Vec::new(), BTreeSet::new());
        for result in &mut jobs {
            let Ok(job) = result else { continue };
            let placed = job.place();
            if placed == Ok(true) {
                // Notify the program even if the folder can't be synced: it already sees the new file.
                needed.extend(job.actions());
                if self.ledger().file(&job.file.path) != Some(&job.record) {
                    let record = Some(Box::new(job.record.clone()));
                    corrections.push(LedgerChange::File { path: job.file.path.clone(), record });
                }
            } else if job.action != Action::Unchanged
                && self.ledger().file(&job.file.path) != job.previous.as_ref()
            {
                let record = job.previous.take().map(Box::new);
                corrections.push(LedgerChange::File { path: job.file.path.clone(), record });
            }
            if let Err(failure) = placed {
                *result = Err(failure);
            }
        }
        sync_folders(&mut jobs);

        let needless = new_actions.into_iter().filter(|pending| !needed.contains(&pending.action));
        corrections.extend(needless.map(LedgerChange::Done));
        corrections.extend(unused_folders.into_iter().map(new_folder));
        self.store.write(corrections)?;
        Ok(request.iter().zip(jobs).map(|(requested, job)| reply(&requested.path, job)).collect())
    }

    /// Compares a file with the requested content and stages the new content if they differ.
    fn stage<'a>(
        &self,
        folders: &mut FolderCache,
        declarations: &'a Declarations,
        declaration: &'a Declaration,
        requested: &FillFile,
    ) -> JobResult<'a> {
        if digest(&requested.content) != requested.sha256 {
            return Err(FileFailure::new(FileCode::HashMismatch, "the content does not match its hash"));
        }
        let file = declarations.find_file(declaration, &requested.path)?;
        self.roots.admit(&file.path)?;
        let is_private = requested.sensitive || file.is_secret;
        let declared = DeclaredAttributes::new(&self.accounts, file, is_private)?;
        let name = file.path.name();
        let folder = folders.open(&file.path)?;
        let existing = match &folder {
            Some(folder) => ExistingFile::open(folder, name)?,
            None => None,
        };
        let previous = self.ledger().file(&file.path);
        // The record of a file that was written in a different way doesn't count.
        let known = previous.filter(|record| record.is_written_as(&file.write));
        let had = existing.as_ref().map(|existing| existing.attributes);
        let own = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let attributes = declared.resolve(had, known.map(|record| record.attributes), own);
        let mut job = Job {
            file,
            record: FileRecord {
                module: declaration.module.clone(),
                write: file.write.clone(),
                sha256: requested.sha256.clone(),
                attributes,
                created: known.map_or(had.is_none(), |record| record.created),
                is_private,
                ..FileRecord::default()
            },
            previous: previous.cloned(),
            action: Action::Unchanged,
            note: None,
            sha256: requested.sha256.clone(),
            folder: None,
            unsynced: None,
            staged: None,
        };
        let merged: Zeroizing<Vec<u8>>;
        let content = match (&file.write, existing) {
            (WriteMode::Seed, Some(_)) => {
                job.action = Action::Kept;
                return Ok(job);
            }
            (WriteMode::Owned, Some(existing)) => {
                if had == Some(attributes) && existing.has_content(name, &requested.content)? {
                    return Ok(job);
                }
                &requested.content
            }
            (WriteMode::Seed | WriteMode::Owned, None) => &requested.content,
            (WriteMode::Managed(managed), existing) => {
                let target = existing.map(|existing| read_managed(existing, name, attributes, previous));
                let target = target.transpose()?;
                let target = target.as_ref().map(|target| target.as_slice());
                let shared = SharedFile { file, managed, previous, found: target.zip(had) };
                merged = shared.merge(&requested.content, &mut job.record)?;
                job.note = shared.note(&job.record);
                job.sha256 = digest(&merged);
                if had == Some(job.record.attributes) && target == Some(merged.as_slice()) {
                    return Ok(job);
                }
                &merged
            }
        };
        let attributes = job.record.attributes;
        let declared = DeclaredAttributes { mode: declared.mode.map(|_| attributes.mode), ..declared };
        let is_same = |old: &FileRecord| old.sha256 == requested.sha256 && declared.is_met_by(old.attributes);
        if let Some(had) =
            had.filter(|had| is_private && file.attributes.mode.is_none() && had.mode != attributes.mode)
        {
            job.note.get_or_insert_with(|| tightened(had.mode, attributes.mode));
        }
        job.action = match file.write {
            WriteMode::Seed => Action::Seeded,
            _ if known.is_some_and(is_same) => Action::Restored,
            _ => Action::Written,
        };
        let folder = if let Some(folder) = folder {
            folder
        } else {
            // Programs need access to the folder to open the file. For secrets, other users can't list the folder.
            let mode = if is_private { 0o711 } else { 0o755 };
            folders.open_or_make(&file.path, FileAttributes { mode, ..attributes })?
        };
        job.unsynced = Some(UnsyncedFile::write(&folder, &file.path, content, attributes)?);
        job.folder = Some(folder);
        Ok(job)
    }

    /// Records the files to be placed and the programs to notify, in one transaction. Returns the actions that weren't already
    /// pending.
    fn record(&mut self, module: &str, jobs: &[JobResult<'_>]) -> Result<Vec<PendingAction>, LedgerError> {
        let mut changes = Vec::new();
        let (mut actions, mut folders) = (BTreeSet::new(), BTreeSet::new());
        for job in jobs.iter().flatten() {
            // Don't record a seed file that already existed: it belongs to the program.
            if job.action != Action::Kept && self.ledger().file(&job.file.path) != Some(&job.record) {
                let record = Some(Box::new(job.intent()));
                changes.push(LedgerChange::File { path: job.file.path.clone(), record });
            }
            folders.extend(job.new_folders());
            if job.action.is_change() {
                actions.extend(job.actions());
            }
        }
        changes.extend(folders.into_iter().map(new_folder));
        let number = self.ledger().next_number();
        let before: BTreeSet<OnChange> =
            self.ledger().pending_of(module).into_iter().map(|pending| pending.action).collect();
        let pending =
            actions.into_iter().map(|action| PendingAction { module: module.to_owned(), action, number });
        let pending: Vec<PendingAction> = pending.collect();
        changes.extend(pending.iter().cloned().map(LedgerChange::Pending));
        self.store.write(changes)?;
        Ok(pending.into_iter().filter(|pending| !before.contains(&pending.action)).collect())
    }

    /// Marks actions as done.
    ///
    /// # Errors
    /// [`LedgerError`]. The programs are then notified again.
    pub fn complete(&mut self, done: Vec<PendingAction>) -> Result<(), LedgerError> {
        self.store.write(done.into_iter().map(LedgerChange::Done).collect())
    }
}

impl Job<'_> {
    /// The record until the file is replaced. It also has the keys that are about to go, and the mode that is about to return.
    fn intent(&self) -> FileRecord {
        let mut record = self.record.clone();
        if let Some(previous) =
            self.previous.as_ref().filter(|old| self.staged.is_some() && old.is_written_as(&record.write))
        {
            let mut claims = record.claims();
            claims.include(&previous.claims());
            record.set_claims(claims);
            record.replaced.mode = record.replaced.mode.or(previous.replaced.mode);
        }
        record
    }

    /// What follows a change of the file.
    fn actions(&self) -> impl Iterator<Item = OnChange> {
        self.file.on_change.clone().into_iter().chain(reload_for(self.file.path.as_str()))
    }

    /// Folders that were created for this file.
    fn new_folders(&self) -> impl Iterator<Item = FilePath> {
        let made = self.folder.iter().flat_map(|folder| &folder.made);
        made.filter_map(|made| FilePath::parse(made).ok())
    }

    /// Moves the staged file to the target, and returns whether it did. This is only durable once the folder is synced.
    fn place(&mut self) -> Result<bool, FileFailure> {
        let Some(staged) = self.staged.take() else { return Ok(false) };
        if self.file.write != WriteMode::Seed {
            return staged.replace().map(|()| true);
        }
        let is_created = staged.create()?;
        if !is_created {
            // Its program has created the file in the meantime.
            self.action = Action::Kept;
            self.folder = None;
        }
        Ok(is_created)
    }
}

/// Reads a managed file. Refuses it if its content may belong to another user, because a user with write access to the folder could
/// have moved or linked it here to get its content.
fn read_managed(
    existing: ExistingFile,
    name: &str,
    attributes: FileAttributes,
    known: Option<&FileRecord>,
) -> Result<Zeroizing<Vec<u8>>, FileFailure> {
    let refuse = |reason: String| Err(FileFailure::new(FileCode::PathRefused, reason));
    if existing.links > 1 {
        return refuse(format!("{name} has several hard links, so its content may belong to somebody else"));
    }
    let user = existing.attributes.user;
    if user != attributes.user && known.is_none_or(|record| record.attributes.user != user) {
        return refuse(format!(
            "{name} belongs to the user {user}, but the plan requires the user {}: change one of the two",
            attributes.user
        ));
    }
    existing.read(name)
}

/// Syncs all staged files together.
fn sync_files(jobs: &mut [JobResult<'_>]) {
    let (files, jobs): (Vec<_>, Vec<_>) =
        jobs.iter_mut().filter_map(|job| Some((job.as_mut().ok()?.unsynced.take()?, job))).unzip();
    for (result, synced) in jobs.into_iter().zip(sync_all(files)) {
        let Ok(job) = result else { continue };
        match synced {
            Ok(staged) => job.staged = Some(staged),
            Err(failure) => *result = Err(failure),
        }
    }
}

/// If a file has failed, fails all that would get new content. Returns the folders that were created for them, which must be
/// recorded so that they can be removed later.
fn hold_back_after_failure(jobs: &mut [JobResult<'_>], request: &[FillFile]) -> BTreeSet<FilePath> {
    let mut folders = BTreeSet::new();
    let Some((failed, _)) = request.iter().zip(&*jobs).find(|(_, job)| job.is_err()) else { return folders };
    let reason = format!("not written, because {} of the same module cannot be written", failed.path);
    for result in jobs {
        if let Ok(job @ Job { action: Action::Written | Action::Seeded, .. }) = result {
            folders.extend(job.new_folders());
            *result = Err(FileFailure::new(FileCode::Io, reason.clone()));
        }
    }
    folders
}

/// Syncs each folder with a placed file once.
fn sync_folders(jobs: &mut [JobResult<'_>]) {
    let mut synced = HashMap::new();
    for result in jobs {
        let Ok(Job { folder: Some(folder), .. }) = result else { continue };
        if let Err(failure) = synced.entry(Arc::as_ptr(folder)).or_insert_with(|| folder.sync()) {
            *result = Err(failure.clone());
        }
    }
}

fn reply(path: &str, result: JobResult<'_>) -> FileReply {
    let note = result.as_ref().ok().and_then(|job| job.note.clone());
    let (action, sha256, err) = match result {
        // The content of a seed file that already existed wasn't checked.
        Ok(Job { action: Action::Kept, .. }) => (Some(Action::Kept), None, None),
        Ok(Job { action, sha256, .. }) => (Some(action), Some(sha256), None),
        Err(failure) => (None, None, Some(failure)),
    };
    FileReply { path: path.to_owned(), action, sha256, err, note }
}

/// Records a folder as created by the engine.
const fn new_folder(path: FilePath) -> LedgerChange {
    LedgerChange::Folder { path, is_ours: true }
}

pub(super) fn digest(content: &[u8]) -> String {
    Digest::of(content).hex()
}
