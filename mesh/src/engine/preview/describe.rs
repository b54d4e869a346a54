//! Turns planned jobs into what the operator of a live preview may see.
//!
//! This is the only place that puts the content of a file into a reply. It does so only if every local user can
//! read the file, and it has no secret, both before and after the change. Of other files it tells whether they differ,
//! and their attributes, but no size, digest or line. The target of a symbolic link is an attribute, and is never opened.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read as _;

use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::live_preview::{
    ContentChange, NamedAttributes, PathAction, PathChange, PathKind,
};
use quartermaster_mesh_proto::plan::WriteMode;
use quartermaster_mesh_proto::report::Action;

use super::ModulePreview;
use crate::engine::database::FileEntry;
use crate::engine::directory::attributes_on_disk;
use crate::engine::disk::{
    DirectoryCache, ExistingFile, FileAttributes, FilePath, OpenDirectory, is_reachable_by_all,
};
use crate::engine::job::Job;
use crate::engine::module_plan::EnginePlans;
use crate::engine::removal::RemovalOutcome;
use crate::engine::writer::FileWriter;
use crate::unified::{CONTEXT, unified};

/// Largest file whose lines are compared, in bytes.
// limit: a file whose content `diff --live` shows: {bytes}
const MAX_SHOWN_FILE: usize = 1024 * 1024;

pub(super) struct JobFacts<'a> {
    pub module: &'a str,
    /// The module gives the path up.
    pub is_removal: bool,
    /// The job has the real content.
    pub is_known: bool,
    pub held_back: bool,
}

pub(super) struct Describer<'a> {
    writer: &'a FileWriter,
    plans: &'a EnginePlans,
    /// The directories that the change creates or adjusts because a module declares them.
    declared_directories: BTreeMap<FilePath, FileAttributes>,
    /// The paths that leave their modules, each with its module.
    released: BTreeMap<FilePath, String>,
    /// Those of them that stay even if they are empty directories.
    kept: BTreeSet<FilePath>,
    deleted: BTreeSet<FilePath>,
    new_directories: BTreeSet<FilePath>,
    /// Names by IDs of user and group, because a lookup may ask a directory service.
    names: BTreeMap<(u32, u32), (String, String)>,
    paths: Vec<PathChange>,
}

impl<'a> Describer<'a> {
    pub(super) fn new(writer: &'a FileWriter, plans: &'a EnginePlans, planned: &[ModulePreview]) -> Self {
        let jobs = planned.iter().flat_map(|module| module.change.jobs());
        Self {
            writer,
            plans,
            declared_directories: jobs
                .filter_map(|job| Some((job.path.clone(), job.directory_attributes?)))
                .collect(),
            released: BTreeMap::new(),
            kept: BTreeSet::new(),
            deleted: BTreeSet::new(),
            new_directories: BTreeSet::new(),
            names: BTreeMap::new(),
            paths: Vec::new(),
        }
    }

    /// Describes a job and the directories that it needs. Returns whether it certainly changes something.
    pub(super) fn add(
        &mut self,
        job: &Job,
        facts: &JobFacts<'_>,
        new_directories: &[FilePath],
    ) -> Result<bool, FileFailure> {
        if facts.is_removal && !facts.held_back {
            self.released.insert(job.path.clone(), facts.module.to_owned());
            self.kept.extend((job.removal == RemovalOutcome::Kept).then(|| job.path.clone()));
            self.deleted.extend((job.action == Action::Removed).then(|| job.path.clone()));
        }

        let change = if let Some(after) = job.directory_attributes {
            Some(self.change(&job.path, PathKind::Directory, attributes_on_disk(job)?, Some(after), facts))
        } else if job.changes_file() {
            self.file_change(job, facts)?
        } else {
            if facts.is_removal && job.removal != RemovalOutcome::Absent {
                self.add_release(job, facts);
            }
            None
        };
        let Some(change) = change else { return Ok(false) };
        self.paths.push(PathChange { note: job.note.clone(), ..change });

        for directory in new_directories {
            if !self.declared_directories.contains_key(directory)
                && self.new_directories.insert(directory.clone())
            {
                let after = Some(FileAttributes::of_new_directory());
                let change = self.change(directory, PathKind::Directory, None, after, facts);
                self.paths.push(change);
            }
        }
        Ok(true)
    }

    /// Returns all changes, sorted by path.
    pub(super) fn finish(mut self) -> Vec<PathChange> {
        self.add_emptied_directories();
        self.paths.sort();
        self.paths
    }

    /// A path that stays as it is. It isn't looked at, because it may be outside of the engine's roots by now.
    fn add_release(&mut self, job: &Job, facts: &JobFacts<'_>) {
        let kind = match job.previous.as_ref().map(|entry| &entry.record.write) {
            Some(WriteMode::Directory) => PathKind::Directory,
            Some(WriteMode::Link(_)) => PathKind::Link,
            _ => PathKind::File,
        };
        let change = self.change(&job.path, kind, None, None, facts);
        self.paths.push(PathChange { action: PathAction::Leave, note: job.note.clone(), ..change });
    }

    /// A change of the attributes alone.
    fn change(
        &mut self,
        path: &FilePath,
        kind: PathKind,
        before: Option<FileAttributes>,
        after: Option<FileAttributes>,
        facts: &JobFacts<'_>,
    ) -> PathChange {
        let action = match (before, after) {
            (_, None) => PathAction::Delete,
            (None, _) => PathAction::Create,
            _ => PathAction::Change,
        };
        PathChange {
            path: self.plans.planned_path(path).to_owned(),
            module: facts.module.to_owned(),
            kind,
            action,
            before: before.map(|attributes| self.named(attributes)),
            after: after.map(|attributes| self.named(attributes)),
            content: ContentChange::Same,
            diff: None,
            note: None,
            held_back: facts.held_back,
        }
    }

    fn named(&mut self, FileAttributes { user, group, mode }: FileAttributes) -> NamedAttributes {
        let accounts = &self.writer.accounts;
        let (owner, group) =
            self.names.entry((user, group)).or_insert_with(|| accounts.names(user, group)).clone();
        NamedAttributes { owner, group, mode: format!("{mode:04o}"), target: None }
    }

    /// Returns `None` if nothing is known to change.
    fn file_change(&mut self, job: &Job, facts: &JobFacts<'_>) -> Result<Option<PathChange>, FileFailure> {
        let mut directories = DirectoryCache::default();
        let (old_link, existing) = if job.is_blocked_by_old_files {
            (None, None)
        } else if let Some(link) = directories.link(&job.path)? {
            (Some(link), None)
        } else {
            (None, directories.existing(&job.path)?)
        };
        let before = existing.as_ref().map(|file| file.attributes);
        let before = before.or_else(|| old_link.as_ref().map(|link| link.attributes));
        let after = job.content.as_ref().map(|file| file.attributes);
        if before == after && old_link.is_none() && (before.is_none() || !facts.is_known) {
            return Ok(None);
        }

        let is_link = job.content.as_ref().map_or(old_link.is_some(), |new| new.is_link);
        let kind = if is_link { PathKind::Link } else { PathKind::File };
        let mut change = self.change(&job.path, kind, before, after, facts);
        set_target(&mut change.before, old_link.as_ref().map(|link| &link.target));
        set_target(
            &mut change.after,
            job.content.as_ref().filter(|new| new.is_link).map(|link| &link.content),
        );
        if is_link && existing.is_none() {
            return Ok(Some(change));
        }

        if !facts.is_known {
            change.content = ContentChange::NotCompared;
            return Ok(Some(change));
        }

        let is_replaced = before.is_some() && after.is_some();
        let found = if is_replaced { directories.fingerprint(&job.path)? } else { None };
        if found.is_none_or(|found| found.sha256 != job.sha256) {
            (change.content, change.diff) = match self.diff(job, existing) {
                Ok(diff) => (ContentChange::Shown, Some(diff)),
                Err(why) => (why, None),
            };
        }
        Ok(Some(change))
    }

    /// The diff of a file, or why it is not shown.
    fn diff(&self, job: &Job, existing: Option<ExistingFile>) -> Result<String, ContentChange> {
        let has_secret = |entry: &FileEntry| entry.record.is_private || !entry.history.secrets.is_empty();
        // A record that can't be read may have said so.
        if job.previous.iter().chain(&job.next).any(has_secret)
            || self.writer.database().is_unreadable(&job.path)
        {
            return Err(ContentChange::Secret);
        }

        let new = job.content.as_ref().filter(|new| !new.is_link);
        let is_public_after = new.is_none_or(|file| file.attributes.lets_all_read());
        let gets_private_directory = self.declared_directories.iter().any(|(directory, attributes)| {
            job.path.is_below(directory.as_str()) && !attributes.lets_all_search()
        });
        if !is_public_after || gets_private_directory || !is_reachable_by_all(&job.path, &self.plans.prefix) {
            return Err(ContentChange::Private);
        }

        // The checks and the read use one open file, so that nobody can exchange it in between.
        let read = |file: ExistingFile| {
            let mut content = Vec::new();
            let file = file.into_public().ok_or(ContentChange::Private)?;
            file.take(MAX_SHOWN_FILE as u64 + 1)
                .read_to_end(&mut content)
                .map_err(|_| ContentChange::Private)?;
            Ok(content)
        };
        let old = existing.map(read).transpose()?;
        if new.is_some_and(|file| file.large.is_some()) {
            return Err(ContentChange::TooLarge);
        }

        let old = old.as_deref().map(as_text).transpose()?;
        let new = new.map(|file| as_text(&file.content)).transpose()?;
        Ok(unified(self.plans.planned_path(&job.path), old, new, CONTEXT))
    }

    /// The engine deletes a directory that it has created once that is empty and no module uses it.
    fn add_emptied_directories(&mut self) {
        let mut directories: Vec<_> = self.writer.database().directories().collect();
        // Subdirectories come before their parents.
        directories.sort_by(|one, other| other.cmp(one));

        for directory in directories {
            let is_inside = |path: &FilePath| path == directory || path.is_below(directory.as_str());
            let Some((_, module)) = self.released.iter().find(|(path, _)| is_inside(path)) else { continue };
            let mut declared = self.plans.iter().flat_map(|plan| plan.files.iter().flatten());
            // A file may take the place of the directory.
            let is_used = declared.any(|file| {
                is_inside(&file.path) && (file.path != *directory || file.write == WriteMode::Directory)
            });
            if is_used || self.kept.contains(directory) || !self.would_be_empty(directory) {
                continue;
            }

            let Ok(Some(Ok(before))) = OpenDirectory::at(directory).map(|found| Some(found?.attributes()))
            else {
                continue;
            };
            let module = module.clone();
            let facts = JobFacts { module: &module, is_removal: true, is_known: true, held_back: false };
            let change = self.change(directory, PathKind::Directory, Some(before), None, &facts);
            self.paths.retain(|other| other.path != change.path || other.action != PathAction::Leave);
            self.paths.push(change);
            self.deleted.insert(directory.clone());
        }
    }

    fn would_be_empty(&self, directory: &FilePath) -> bool {
        let is_deleted = |entry: fs::DirEntry| {
            let path = entry.path().to_str().and_then(|path| FilePath::parse(path).ok());
            path.is_some_and(|path| self.deleted.contains(&path))
        };
        fs::read_dir(directory.as_str())
            .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_deleted)))
    }
}

fn set_target(side: &mut Option<NamedAttributes>, target: Option<&Vec<u8>>) {
    if let Some(attributes) = side {
        attributes.target = target.map(|target| String::from_utf8_lossy(target).into_owned());
    }
}

fn as_text(content: &[u8]) -> Result<&str, ContentChange> {
    if content.len() > MAX_SHOWN_FILE {
        return Err(ContentChange::TooLarge);
    }
    std::str::from_utf8(content).ok().filter(|text| !text.contains('\0')).ok_or(ContentChange::Binary)
}
