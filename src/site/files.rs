//! The files of a site, with changes that stay in memory until all of them are written.
//!
//! Commands stage new contents and removals in [`Files`], and read them back as if they were on disk: an entry in
//! `staged` always takes precedence over the file. A commit first records the whole change in one file and then
//! replaces the others, so after a crash the next command can finish it. That record is deleted last, and each
//! replacement can be repeated. A file that was edited in between is saved as `NAME.edited`.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quartermaster_common::cli::out::say;
use quartermaster_common::durable::{self, FileAccess};
use quartermaster_common::file::{DATA_FILE, read_any_text, read_text};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::SiteError;
use super::state::{self, SecretText};

/// Exists while a change is being written.
const PENDING: &str = ".site/pending.json";
/// The permission bit that lets the group read a file.
pub(super) const GROUP_READ: u32 = 0o040;

#[derive(Clone, Serialize, Deserialize)]
struct Content {
    text: SecretText,
    /// The permissions if the file is new. An existing file keeps its own.
    mode: u32,
}

#[derive(Serialize, Deserialize)]
pub(super) struct FileChange {
    pub name: String,
    /// The digest of the file that it replaces.
    before: Option<String>,
    /// `None` removes the file.
    after: Option<Content>,
}

impl FileChange {
    pub(super) const fn verb(&self) -> &'static str {
        match (&self.before, &self.after) {
            (_, None) => "removed",
            (None, _) => "new",
            _ => "changed",
        }
    }
}

#[derive(Serialize, Deserialize)]
struct PendingChange {
    files: Vec<FileChange>,
    report: String,
}

/// A site directory with the staged changes on top. Names are relative to it, with slashes.
pub(crate) struct Files {
    dir: PathBuf,
    /// `None` removes a file.
    staged: BTreeMap<String, Option<Content>>,
    /// A new site uses nothing that is on disk.
    is_new: bool,
    _lock: Option<File>,
}

impl Files {
    /// The files of a site that doesn't exist yet.
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), staged: BTreeMap::new(), is_new: true, _lock: None }
    }

    /// Opens an existing directory for reading, without locking it.
    pub(super) fn view(dir: &Path) -> Self {
        Self { is_new: false, ..Self::new(dir) }
    }

    /// Keeps other commands out of the directory, and finishes a change that was interrupted.
    pub(super) fn lock(dir: &Path, is_dry_run: bool) -> Result<Self, SiteError> {
        let lock = File::open(dir).map_err(unreadable(dir))?;
        // Some network file systems can't lock a directory, which is no reason to refuse it.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(unusable(
                dir,
                "another command is changing it; try again when that command has finished",
            ));
        }
        let files = Self { _lock: Some(lock), ..Self::view(dir) };

        if let Some(pending) = state::load::<PendingChange>(&files, PENDING)? {
            if is_dry_run {
                return Err(unusable(
                    dir,
                    "a change was interrupted; finish it with `quartermaster site apply`",
                ));
            }
            files.finish(&pending)?;
            say(&format!(
                "Finished an earlier change to the site directory that was interrupted.\n{}\n",
                pending.report
            ));
        }
        Ok(files)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        match self.staged.get(name) {
            Some(content) => content.is_some(),
            None => !self.is_new && self.path(name).is_file(),
        }
    }

    pub(super) fn is_removed(&self, name: &str) -> bool {
        self.staged.get(name).is_some_and(Option::is_none)
    }

    /// The text that the file will have after a commit. `None` if it won't exist.
    pub(crate) fn get(&self, name: &str) -> Result<Option<Zeroizing<String>>, SiteError> {
        match self.staged.get(name) {
            Some(staged) => Ok(staged.as_ref().map(|content| content.text.0.clone())),
            None if self.is_new => Ok(None),
            None => self.read_from_disk(name),
        }
    }

    /// Like [`Self::get`], for a file that must exist.
    pub(crate) fn read(&self, name: &str) -> Result<Zeroizing<String>, SiteError> {
        self.get(name)?.ok_or_else(|| {
            unusable(
                &self.path(name),
                "it does not exist; copy it back into the site \
             directory",
            )
        })
    }

    fn read_from_disk(&self, name: &str) -> Result<Option<Zeroizing<String>>, SiteError> {
        match read(&self.path(name)) {
            Err(SiteError::Read { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// Reads the disk only, and sorts the names.
    pub(super) fn subdirectories(&self, name: &str) -> Vec<String> {
        let Ok(entries) = fs::read_dir(self.path(name)) else { return Vec::new() };

        let folders = entries.flatten().filter(|entry| entry.path().is_dir());
        let mut names: Vec<_> = folders.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    /// Stages a file. One that exists keeps its owner and mode.
    pub(crate) fn put(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>, mode: u32) {
        self.staged.insert(name.into(), Some(Content { text: SecretText(text.into()), mode }));
    }

    pub(crate) fn put_secret(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>) {
        self.put(name, text, 0o600);
    }

    pub(crate) fn put_public(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>) {
        self.put(name, text, 0o644);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.staged.insert(name.to_owned(), None);
    }

    pub(crate) fn rename(&mut self, from: &str, to: &str) -> Result<(), SiteError> {
        let text = self.read(from)?;
        let mode = match self.staged.get(from) {
            Some(Some(content)) => content.mode,
            _ => self.path(from).metadata().map_or(0o600, |meta| meta.mode() & 0o755),
        };

        self.remove(from);
        self.put(to, text, mode);
        Ok(())
    }

    /// Leaves out the files that are staged for removal.
    pub(crate) fn staged_names(&self) -> impl Iterator<Item = &str> {
        self.staged.iter().filter(|(_, content)| content.is_some()).map(|(name, _)| name.as_str())
    }

    /// What differs from the disk.
    pub(super) fn changes(&self) -> Result<Vec<FileChange>, SiteError> {
        let mut changes = Vec::new();
        for (name, after) in &self.staged {
            let before = self.read_from_disk(name)?;
            if before.as_ref() != after.as_ref().map(|content| &content.text.0) {
                let before = before.map(|text| digest(text.as_bytes()));
                changes.push(FileChange { name: name.clone(), before, after: after.clone() });
            }
        }
        Ok(changes)
    }

    /// Records the changes, then makes them. After a crash, the next command finishes them and shows
    /// `report`.
    pub(super) fn commit(&self, report: &str) -> Result<(), SiteError> {
        let pending = PendingChange { files: self.changes()?, report: report.to_owned() };
        if pending.files.is_empty() {
            return Ok(());
        }

        self.write(PENDING, &state::encode(&pending), 0o600)?;
        self.finish(&pending)
    }

    fn finish(&self, pending: &PendingChange) -> Result<(), SiteError> {
        let interrupted = |error: SiteError| SiteError::Interrupted(Box::new(error));

        for change in &pending.files {
            self.apply(change).map_err(interrupted)?;
        }
        self.delete(PENDING).map_err(interrupted)
    }

    /// Makes one change, unless it was made before an interruption. An edit since the record is saved first.
    fn apply(&self, FileChange { name, before, after }: &FileChange) -> Result<(), SiteError> {
        let found = self.read_from_disk(name)?;
        if found.as_ref() == after.as_ref().map(|content| &content.text.0) {
            return Ok(());
        }

        if let Some(edited) = found
            && Some(digest(edited.as_bytes())) != *before
        {
            self.write(&format!("{name}.edited"), &edited, 0o600)?;
            say(&format!(
                "warning: {name} was edited while the change was being written; the edited version was saved as \
                 {name}.edited\n"
            ));
        }

        match after {
            Some(content) => self.write(name, &content.text.0, content.mode),
            None => self.delete(name),
        }
    }

    fn write(&self, name: &str, text: &str, mode: u32) -> Result<(), SiteError> {
        let path = self.path(name);
        let write = || {
            // A new file belongs to the owner of its directory, also under sudo.
            let nearest_existing =
                path.ancestors().find(|path| path.exists()).unwrap_or(&self.dir).metadata()?;
            let mode = if path.exists() { nearest_existing.mode() & 0o777 } else { mode };
            replace(
                &path,
                text.as_bytes(),
                FileAccess { mode, user: Some(nearest_existing.uid()), group: Some(nearest_existing.gid()) },
            )
        };
        write().map_err(unwritable(&path))
    }

    fn delete(&self, name: &str) -> Result<(), SiteError> {
        let path = self.path(name);
        durable::remove(&path).map_err(unwritable(&path))?;

        // This only removes empty directories.
        for folder in path.ancestors().skip(1).take_while(|folder| *folder != self.dir) {
            drop(fs::remove_dir(folder));
        }
        Ok(())
    }

    /// Writes all files or none, and replaces nothing. `group` may read those of the provisioner.
    pub(super) fn create(&self, group: Option<u32>) -> Result<(), SiteError> {
        // In reverse order the hidden `.site/` comes last, so an error names a file that the user knows.
        let files = self.staged.iter().rev().filter_map(|(name, content)| Some((name, content.as_ref()?)));
        let mut paths = files.clone().map(|(name, _)| self.path(name));
        if let Some(path) = paths.find(|path| path.symlink_metadata().is_ok()) {
            return Err(SiteError::Exists(path));
        }
        fs::create_dir_all(&self.dir).map_err(unwritable(&self.dir))?;
        durable::sync_parent(&self.dir).map_err(unwritable(&self.dir))?;

        let mut created = Vec::new();
        for (name, content) in files {
            let path = self.path(name);
            let group = if name.starts_with("provisioner/") { group } else { None };
            let (mode, folder_mode) = match group {
                Some(_) => (content.mode | GROUP_READ, 0o750),
                None => (content.mode, 0o700),
            };
            let access = FileAccess { mode, user: None, group };
            let folder_access = FileAccess { mode: folder_mode, ..access };

            let written = durable::create_parents(&path, folder_access, &mut created)
                .and_then(|()| durable::create(&path, content.text.0.as_bytes(), access));
            if let Err(source) = written {
                for path in created.iter().rev() {
                    drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
                }
                return Err(SiteError::Write { path, source });
            }
            created.push(path);
        }
        Ok(())
    }
}

/// Replaces a file in one step. A symbolic link is followed.
pub(super) fn replace(path: &Path, bytes: &[u8], access: FileAccess) -> io::Result<()> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    durable::create_parents(&path, FileAccess { mode: 0o700, ..access }, &mut Vec::new())?;

    durable::replace_as_sole_writer(&path, bytes, access)
}

pub(super) fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Reads a text file. Invalid bytes are an error, so the text may be written back.
pub(crate) fn read(path: &Path) -> Result<Zeroizing<String>, SiteError> {
    read_text(path, DATA_FILE).map_err(unreadable(path))
}

/// Reads a PEM file or a choria.cfg, which may have invalid bytes in a comment. The text must only be parsed.
pub(crate) fn read_lossy(path: &Path) -> Result<Zeroizing<String>, SiteError> {
    read_any_text(path, DATA_FILE).map_err(unreadable(path))
}

pub(super) fn unreadable(path: &Path) -> impl Fn(io::Error) -> SiteError {
    move |source| SiteError::Read { path: path.to_owned(), source }
}

pub(super) fn unwritable(path: &Path) -> impl Fn(io::Error) -> SiteError {
    move |source| SiteError::Write { path: path.to_owned(), source }
}

pub(crate) fn unusable(path: &Path, why: impl std::fmt::Display) -> SiteError {
    SiteError::Unusable { path: path.to_owned(), why: why.to_string() }
}
