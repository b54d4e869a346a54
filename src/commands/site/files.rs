//! The files of a site, with changes that stay in memory until all of them are written.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, fchown,
};
use std::path::{Path, PathBuf};

use quartermaster_runtime::cli::out::say;
use quartermaster_runtime::file::{DATA_FILE, read_any_text};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::SiteError;
use super::state::{self, SecretText};

/// Exists while a change is being written.
const PENDING: &str = ".site/pending.json";

#[derive(Clone, Serialize, Deserialize)]
struct Content {
    text: SecretText,
    /// For a new file.
    mode: u32,
}

#[derive(Serialize, Deserialize)]
pub(super) struct FileChange {
    pub name: String,
    /// The digest of the file that it replaces.
    before: Option<String>,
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

/// Names are relative, with slashes.
pub(crate) struct Files {
    dir: PathBuf,
    /// `None` removes a file.
    staged: BTreeMap<String, Option<Content>>,
    /// A new site uses nothing that is on disk.
    is_new: bool,
    _lock: Option<File>,
}

impl Files {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), staged: BTreeMap::new(), is_new: true, _lock: None }
    }

    /// For reading only.
    pub(super) fn view(dir: &Path) -> Self {
        Self { is_new: false, ..Self::new(dir) }
    }

    /// Keeps other commands out of the folder, and finishes a change that was interrupted.
    pub(super) fn lock(dir: &Path, is_dry_run: bool) -> Result<Self, SiteError> {
        let lock = File::open(dir).map_err(unreadable(dir))?;
        // Some network file systems can't lock a folder, which is no reason to refuse it.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(unusable(dir, "another command is changing it; try again when that has ended"));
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
            say(&format!("Finished a change that was interrupted.\n{}\n", pending.report));
        }
        Ok(files)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.staged.get(name).map_or_else(|| !self.is_new && self.path(name).is_file(), Option::is_some)
    }

    pub(super) fn is_removed(&self, name: &str) -> bool {
        self.staged.get(name).is_some_and(Option::is_none)
    }

    pub(crate) fn get(&self, name: &str) -> Result<Option<Zeroizing<String>>, SiteError> {
        match self.staged.get(name) {
            Some(staged) => Ok(staged.as_ref().map(|content| content.text.0.clone())),
            None if self.is_new => Ok(None),
            None => self.on_disk(name),
        }
    }

    pub(crate) fn read(&self, name: &str) -> Result<Zeroizing<String>, SiteError> {
        self.get(name)?.ok_or_else(|| unusable(&self.path(name), "it does not exist; put it back"))
    }

    fn on_disk(&self, name: &str) -> Result<Option<Zeroizing<String>>, SiteError> {
        match read(&self.path(name)) {
            Err(SiteError::Read { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// The names of the folders in a folder on disk, sorted.
    pub(super) fn folders(&self, name: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(name)).into_iter().flatten().flatten();
        let folders = entries.filter(|entry| entry.path().is_dir());
        let mut names: Vec<_> = folders.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    /// A file that exists keeps its owner and mode.
    pub(crate) fn put(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>, mode: u32) {
        self.staged.insert(name.into(), Some(Content { text: SecretText(text.into()), mode }));
    }

    pub(crate) fn secret(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>) {
        self.put(name, text, 0o600);
    }

    pub(crate) fn public(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>) {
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

    /// Those of the files that were put.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.staged.iter().filter(|(_, content)| content.is_some()).map(|(name, _)| name.as_str())
    }

    /// What differs from the disk.
    pub(super) fn changes(&self) -> Result<Vec<FileChange>, SiteError> {
        let mut changes = Vec::new();
        for (name, after) in &self.staged {
            let before = self.on_disk(name)?;
            if before.as_ref() != after.as_ref().map(|content| &content.text.0) {
                let before = before.map(|text| digest(text.as_bytes()));
                changes.push(FileChange { name: name.clone(), before, after: after.clone() });
            }
        }
        Ok(changes)
    }

    /// Records the changes, then makes them. After a crash, the next command finishes them and shows `report`.
    pub(super) fn commit(&self, report: &str) -> Result<(), SiteError> {
        let pending = PendingChange { files: self.changes()?, report: report.to_owned() };
        if pending.files.is_empty() {
            return Ok(());
        }

        self.write(PENDING, &state::encode(&pending), 0o600)?;
        self.finish(&pending)
    }

    fn finish(&self, pending: &PendingChange) -> Result<(), SiteError> {
        let written = pending.files.iter().try_for_each(|change| self.apply(change));
        written.and_then(|()| self.delete(PENDING)).map_err(|error| SiteError::Interrupted(Box::new(error)))
    }

    fn apply(&self, FileChange { name, before, after }: &FileChange) -> Result<(), SiteError> {
        let found = self.on_disk(name)?;
        if found.as_ref() == after.as_ref().map(|content| &content.text.0) {
            return Ok(());
        }

        if let Some(edited) = found.filter(|text| Some(digest(text.as_bytes())) != *before) {
            self.write(&format!("{name}.edited"), &edited, 0o600)?;
            say(&format!(
                "warning: {name} was edited during the change; that version is now {name}.edited\n"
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
            // A new file belongs to the owner of its folder, also under sudo.
            let nearest = path.ancestors().find(|path| path.exists()).unwrap_or(&self.dir).metadata()?;
            let mode = if path.exists() { nearest.mode() & 0o777 } else { mode };
            replace(
                &path,
                text.as_bytes(),
                Access { mode, user: Some(nearest.uid()), group: Some(nearest.gid()) },
            )
        };
        write().map_err(unwritable(&path))
    }

    fn delete(&self, name: &str) -> Result<(), SiteError> {
        let path = self.path(name);
        fs::remove_file(&path).and_then(|()| sync_parent(&path)).map_err(unwritable(&path))?;

        // This only removes empty folders.
        for folder in path.ancestors().skip(1).take_while(|folder| *folder != self.dir) {
            drop(fs::remove_dir(folder));
        }
        Ok(())
    }

    /// Writes all files or none, and replaces nothing. `group` may read those of the provisioner.
    pub(super) fn create(&self, group: Option<u32>) -> Result<(), SiteError> {
        // In this order the state comes last, and an error names a file that the user knows.
        let files = self.staged.iter().rev().filter_map(|(name, content)| Some((name, content.as_ref()?)));
        let mut paths = files.clone().map(|(name, _)| self.path(name));
        if let Some(path) = paths.find(|path| path.symlink_metadata().is_ok()) {
            return Err(SiteError::Exists(path));
        }
        fs::create_dir_all(&self.dir).map_err(unwritable(&self.dir))?;

        let mut created = Vec::new();
        for (name, content) in files {
            let path = self.path(name);
            let group = if name.starts_with("provisioner/") { group } else { None };
            let access = Access { mode: content.mode | group.map_or(0, |_| 0o040), user: None, group };
            let folder_access = Access { mode: group.map_or(0o700, |_| 0o750), ..access };

            let written = create_parents(&path, folder_access, &mut created)
                .and_then(|()| create_file(&path, content.text.0.as_bytes(), access));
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

/// Who may use a file. The owners are set as far as this user may do that.
#[derive(Clone, Copy)]
pub(super) struct Access {
    pub mode: u32,
    pub user: Option<u32>,
    pub group: Option<u32>,
}

/// Replaces a file in one step. A symbolic link is followed.
pub(super) fn replace(path: &Path, bytes: &[u8], access: Access) -> io::Result<()> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    create_parents(&path, Access { mode: 0o700, ..access }, &mut Vec::new())?;

    // With a fixed name, the next attempt removes what a crash has left.
    let temporary = path.with_file_name(format!(".{}.new", path.file_name().unwrap_or_default().display()));
    drop(fs::remove_file(&temporary));
    create_file(&temporary, bytes, access)?;

    fs::rename(&temporary, &path)?;
    sync_parent(&path)
}

fn create_file(path: &Path, bytes: &[u8], access: Access) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    drop(fchown(&file, access.user, access.group));

    file.write_all(bytes)
        .and_then(|()| file.set_permissions(Permissions::from_mode(access.mode)))
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(path)))
}

pub(super) fn create_parents(path: &Path, access: Access, created: &mut Vec<PathBuf>) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().skip(1).take_while(|folder| !folder.exists()).collect();
    for folder in missing.into_iter().rev() {
        DirBuilder::new().mode(0o700).create(folder)?;
        created.push(folder.to_owned());

        drop(chown(folder, access.user, access.group));
        fs::set_permissions(folder, Permissions::from_mode(access.mode))?;
        sync_parent(folder)?;
    }
    Ok(())
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

pub(super) fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub(crate) fn read(path: &Path) -> Result<Zeroizing<String>, SiteError> {
    read_any_text(path, DATA_FILE).map_err(unreadable(path))
}

pub(super) fn unreadable(path: &Path) -> impl Fn(io::Error) -> SiteError {
    move |source| SiteError::Read { path: path.to_owned(), source }
}

pub(super) fn unwritable(path: &Path) -> impl Fn(io::Error) -> SiteError {
    move |source| SiteError::Write { path: path.to_owned(), source }
}

pub(crate) fn unusable(path: &Path, why: impl Into<String>) -> SiteError {
    SiteError::Unusable { path: path.to_owned(), why: why.into() }
}
