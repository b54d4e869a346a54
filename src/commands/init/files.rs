//! The files that `init` reads and writes.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown,
};
use std::path::{Path, PathBuf};

use quartermaster_runtime::file::{SMALL_FILE, read_any_text};
use zeroize::Zeroizing;

use super::InitError;

struct NewFile {
    /// Relative, with slashes.
    name: String,
    text: Zeroizing<String>,
    mode: u32,
}

#[derive(Default)]
pub(super) struct NewFiles(Vec<NewFile>);

impl NewFiles {
    pub(super) fn add(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>, mode: u32) {
        self.0.push(NewFile { name: name.into(), text: text.into(), mode });
    }

    pub(super) fn secret(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>) {
        self.add(name, text, 0o600);
    }

    pub(super) fn public(&mut self, name: impl Into<String>, text: impl Into<Zeroizing<String>>) {
        self.add(name, text, 0o644);
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|file| file.name.as_str())
    }

    /// Writes all files or none. `group` may read those of the provisioner.
    pub(super) fn create(&self, dir: &Path, group: Option<u32>) -> Result<(), InitError> {
        if let Some(path) =
            self.names().map(|name| dir.join(name)).find(|path| path.symlink_metadata().is_ok())
        {
            return Err(InitError::Exists(path));
        }
        let mut created = Vec::new();
        let result = self.0.iter().try_for_each(|file| {
            let path = dir.join(&file.name);
            let group = group.filter(|_| file.name.starts_with("provisioner/"));
            file.create(dir, &path, group, &mut created).map_err(|source| InitError::Write { path, source })
        });
        for path in created.iter().rev().filter(|_| result.is_err()) {
            drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
        }
        result
    }

    /// Replaces each file in one step, and keeps its owner and mode.
    pub(super) fn replace(&self, dir: &Path) -> Result<(), InitError> {
        let replace = |path: &Path, text: &str| {
            let path = path.canonicalize()?;
            let (old, mut new) =
                (path.metadata()?, tempfile::NamedTempFile::new_in(path.parent().unwrap_or(dir))?);
            new.write_all(text.as_bytes())?;
            chown(new.path(), Some(old.uid()), Some(old.gid()))?;
            new.as_file().set_permissions(old.permissions())?;
            new.as_file().sync_all()?;
            new.persist(path).map(drop).map_err(|error| error.error)
        };
        self.0.iter().try_for_each(|file| {
            let path = dir.join(&file.name);
            replace(&path, &file.text).map_err(|source| InitError::Write { path, source })
        })
    }
}

impl NewFile {
    fn create(
        &self,
        dir: &Path,
        path: &Path,
        group: Option<u32>,
        created: &mut Vec<PathBuf>,
    ) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        let set = |path: &Path, mode: u32, for_group: u32| {
            chown(path, None, group)?;
            fs::set_permissions(path, Permissions::from_mode(mode | group.map_or(0, |_| for_group)))
        };
        let missing: Vec<_> = path.ancestors().skip(1).take_while(|folder| !folder.exists()).collect();
        for folder in missing.into_iter().rev() {
            DirBuilder::new().mode(0o700).create(folder)?;
            created.push(folder.to_owned());
            set(folder, 0o700, 0o050)?;
        }
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        created.push(path.to_owned());
        file.write_all(self.text.as_bytes())?;
        set(path, self.mode, 0o040)?;
        file.sync_all()
    }
}

pub(super) fn read(path: &Path) -> Result<Zeroizing<String>, InitError> {
    read_any_text(path, SMALL_FILE).map_err(|source| InitError::Read { path: path.to_owned(), source })
}

pub(super) fn unusable(path: &Path, why: impl Into<String>) -> InitError {
    InitError::Unusable { path: path.to_owned(), why: why.into() }
}
