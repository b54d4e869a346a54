//! Changes files and directories so that the change survives a crash or a power failure. The provisioner's journal,
//! the site directory and the mesh's stores use it.
//!
//! A file is replaced by writing a temporary file, syncing it, and renaming it, so that readers see either the old
//! or the new content. A name is stored in its directory, so the directory is synced last. If only that fails, the
//! function returns an error although the file was replaced. All functions block.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, fchown};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

const PRIVATE_FILE: u32 = 0o600;
const PRIVATE_DIRECTORY: u32 = 0o700;

/// Who may use a file or directory. The owners are only set if this user may do that.
#[derive(Debug, Clone, Copy)]
pub struct FileAccess {
    /// The permission bits. The umask doesn't apply.
    pub mode: u32,
    /// `None` for the user of this process.
    pub user: Option<u32>,
    /// `None` for the group that a new file gets by default.
    pub group: Option<u32>,
}

/// Creates or replaces a file that only its owner can read. A symbolic link is replaced, not followed.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = NamedTempFile::new_in(parent(path))?;
    file.write_all(bytes)?;
    persist(file, path)
}

/// Like [`replace`], with these permission bits. The temporary file is written in the directory `staging`, which must
/// be on the same file system.
pub fn replace_with_mode(path: &Path, bytes: &[u8], mode: u32, staging: &Path) -> io::Result<()> {
    let mut file = NamedTempFile::new_in(staging)?;
    file.write_all(bytes)?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    persist(file, path)
}

/// Like [`replace`], for a file that no other process writes at the same time. The temporary file has the
/// fixed name `.NAME.new`, so the next attempt removes what a crash has left.
pub fn replace_as_sole_writer(path: &Path, bytes: &[u8], access: FileAccess) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default();
    let temporary = path.with_file_name(format!(".{}.new", name.display()));
    drop(fs::remove_file(&temporary));

    write_new(&temporary, bytes, access)?;
    rename(&temporary, path)
}

/// Moves a temporary file that the caller has written to `path`, and replaces what is there.
pub fn persist(file: NamedTempFile, path: &Path) -> io::Result<()> {
    file.as_file().sync_all()?;
    file.persist(path)?;
    sync_parent(path)
}

/// Creates a file, and fails if the name exists, even as a dangling link. An error leaves no new file behind,
/// but a crash can leave an incomplete one.
pub fn create(path: &Path, bytes: &[u8], access: FileAccess) -> io::Result<()> {
    write_new(path, bytes, access)?;
    sync_parent(path).inspect_err(|_| drop(fs::remove_file(path)))
}

fn write_new(path: &Path, bytes: &[u8], access: FileAccess) -> io::Result<()> {
    // The file stays private until it has its owners.
    let mut file = File::options().write(true).create_new(true).mode(PRIVATE_FILE).open(path)?;
    drop(fchown(&file, access.user, access.group));

    file.write_all(bytes)
        .and_then(|()| file.set_permissions(Permissions::from_mode(access.mode)))
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(path)))
}

/// Opens a file for appending. A missing one is created with `mode`, less the umask. The caller syncs what it
/// writes.
pub fn open_or_create(path: &Path, mode: u32) -> io::Result<File> {
    let is_new = !path.exists();
    let file = File::options().create(true).append(true).mode(mode).open(path)?;

    if is_new {
        sync_parent(path)?;
    }
    Ok(file)
}

/// Copies a file with its permissions. A crash can leave an incomplete copy.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()?;
    sync_parent(to)
}

/// Renames a file within its directory. Its content must be on disk already.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Removes a file, which must exist.
pub fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    sync_parent(path)
}

/// Creates a directory and those above it, for their owner only. Those that exist stay as they are, also if another
/// process creates them at the same time.
pub fn create_private_folder(directory: &Path) -> io::Result<()> {
    let missing = missing_directories(directory);
    DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(directory)?;

    missing.into_iter().try_for_each(sync_parent)
}

/// Creates the missing directories above `path`. Each is added to `created`, outermost first, so that the caller can
/// remove them after an error.
pub fn create_parents(path: &Path, access: FileAccess, created: &mut Vec<PathBuf>) -> io::Result<()> {
    for directory in missing_directories(parent(path)).into_iter().rev() {
        DirBuilder::new().mode(PRIVATE_DIRECTORY).create(directory)?;
        created.push(directory.to_owned());

        drop(chown(directory, access.user, access.group));
        fs::set_permissions(directory, Permissions::from_mode(access.mode))?;
        sync_parent(directory)?;
    }
    Ok(())
}

/// Waits until the creation, renaming or removal of `path` is on disk, by syncing its directory.
///
/// A directory that can't be synced at all is not an error: this user may be allowed to write to it but not to open
/// it, and some file systems don't sync directories.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    match File::open(parent(path)).and_then(|directory| directory.sync_all()) {
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => Ok(()),
        result => result,
    }
}

/// The directory of `path`. For a bare name, `Path::parent` is empty, which can't be opened.
fn parent(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// `directory` and those above it as far as they don't exist, innermost first.
fn missing_directories(directory: &Path) -> Vec<&Path> {
    directory.ancestors().take_while(|above| !above.as_os_str().is_empty() && !above.exists()).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::tempdir;

    use super::*;

    /// The usual umask would remove the group's right to write.
    const SHARED: FileAccess = FileAccess { mode: 0o770, user: None, group: None };

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o777
    }

    fn text(path: &Path) -> String {
        fs::read_to_string(path).unwrap()
    }

    fn entries(directory: &Path) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn replacement_is_a_new_private_file() {
        let directory = tempdir().unwrap();
        let path = directory.path().join("key");
        replace_with_mode(&path, b"old", 0o666, directory.path()).unwrap();
        assert_eq!(mode(&path), 0o666);
        let reader = File::open(&path).unwrap();

        replace(&path, b"new").unwrap();

        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(text(&path), "new");
        assert_eq!(mode(&path), 0o600);
        assert_eq!(entries(directory.path()), 1);
    }

    #[test]
    fn failed_replacement_leaves_nothing() {
        let directory = tempdir().unwrap();
        let path = directory.path().join("key");
        fs::create_dir(&path).unwrap();

        assert_eq!(replace(&path, b"new").unwrap_err().kind(), ErrorKind::IsADirectory);
        assert_eq!(entries(directory.path()), 1);
    }

    #[test]
    fn links_are_not_followed() {
        let directory = tempdir().unwrap();
        let path = directory.path().join("key");
        symlink("target", &path).unwrap();

        assert_eq!(create(&path, b"new", SHARED).unwrap_err().kind(), ErrorKind::AlreadyExists);
        replace(&path, b"new").unwrap();

        assert!(!path.is_symlink());
        assert_eq!(entries(directory.path()), 1);
    }

    #[test]
    fn sole_writer_removes_leftovers() {
        let directory = tempdir().unwrap();
        let path = directory.path().join("key");
        fs::write(directory.path().join(".key.new"), "incomplete").unwrap();

        replace_as_sole_writer(&path, b"new", SHARED).unwrap();

        assert_eq!(text(&path), "new");
        assert_eq!(mode(&path), SHARED.mode);
        assert_eq!(entries(directory.path()), 1);
    }

    #[test]
    fn create_never_overwrites() {
        let directory = tempdir().unwrap();
        let path = directory.path().join("key");
        create(&path, b"old", SHARED).unwrap();

        assert_eq!(create(&path, b"new", SHARED).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(text(&path), "old");
    }

    #[test]
    fn opened_file_keeps_content_and_mode() {
        let directory = tempdir().unwrap();
        let path = directory.path().join("log");

        open_or_create(&path, 0o600).unwrap().write_all(b"one ").unwrap();
        open_or_create(&path, 0o644).unwrap().write_all(b"two").unwrap();

        assert_eq!(text(&path), "one two");
        assert_eq!(mode(&path), 0o600);
    }

    #[test]
    fn copy_outlives_its_original() {
        let directory = tempdir().unwrap();
        let path = directory.path().join("key");
        let backup = directory.path().join("backup");
        create(&path, b"old", SHARED).unwrap();

        copy(&path, &backup).unwrap();
        remove(&path).unwrap();

        assert!(!path.exists());
        assert_eq!(text(&backup), "old");
        assert_eq!(mode(&backup), SHARED.mode);
    }

    #[test]
    fn only_new_folders_get_the_mode() {
        let directory = tempdir().unwrap();
        let inside = |name: &str| directory.path().join(name);
        let mut created = Vec::new();

        create_parents(&inside("a/b/key"), SHARED, &mut created).unwrap();
        create_private_folder(&inside("a/b")).unwrap();
        create_private_folder(&inside("a/c/d")).unwrap();

        assert_eq!(created, [inside("a"), inside("a/b")]);
        for (name, expected) in [("a", 0o770), ("a/b", 0o770), ("a/c", 0o700), ("a/c/d", 0o700)] {
            assert_eq!(mode(&inside(name)), expected, "{name}");
        }
    }

    #[test]
    fn relative_paths_start_in_the_current_folder() {
        sync_parent(Path::new("key")).unwrap();

        assert_eq!(sync_parent(Path::new("missing/key")).unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(missing_directories(Path::new("missing")), [Path::new("missing")]);
    }
}
