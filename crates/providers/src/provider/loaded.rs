//! Tells whether the processes of a provider have the code that is on disk.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::program::{ProgramDigest, digest};

pub(super) struct LoadedCode {
    files: Vec<CodeFile>,
    /// What each process has loaded. An entry dies with its process.
    processes: Mutex<Vec<Weak<[FileVersion]>>>,
}

struct CodeFile {
    path: PathBuf,
    /// The latest digest, which holds as long as the stamp does.
    cached: Mutex<Option<(FileStamp, Option<ProgramDigest>)>>,
}

/// Inode, size, and the seconds and nanoseconds of the last change.
type FileStamp = (u64, u64, i64, i64);

/// The paths have their links resolved. An equal file in another directory may import other modules.
#[derive(PartialEq, Eq)]
pub(super) enum FileVersion {
    Read(PathBuf, ProgramDigest),
    /// Only the provider's own user may be able to read it.
    Unreadable(PathBuf, FileStamp),
    NotFound,
}

impl LoadedCode {
    pub(super) fn new(paths: &[PathBuf]) -> Self {
        let files = paths.iter().map(|path| CodeFile { path: path.clone(), cached: Mutex::default() });
        Self { files: files.collect(), processes: Mutex::default() }
    }

    /// Call this before a process starts, and keep the result until it has ended.
    pub(super) fn load(&self) -> Arc<[FileVersion]> {
        let versions: Arc<[FileVersion]> = self.files.iter().map(CodeFile::version).collect();

        let mut processes = self.processes.lock();
        processes.retain(|process| process.strong_count() > 0);
        processes.push(Arc::downgrade(&versions));
        versions
    }

    /// A file of which some process has another version.
    pub(super) fn changed(&self) -> Option<&Path> {
        let processes: Vec<_> = self.processes.lock().iter().filter_map(Weak::upgrade).collect();

        self.files.iter().enumerate().find_map(|(index, file)| {
            let on_disk = file.version();
            let is_changed = processes.iter().any(|loaded| loaded.get(index) != Some(&on_disk));
            is_changed.then_some(file.path.as_path())
        })
    }
}

impl CodeFile {
    fn version(&self) -> FileVersion {
        let Ok(path) = self.path.canonicalize() else { return FileVersion::NotFound };
        let Some(file) = path.metadata().ok().filter(std::fs::Metadata::is_file) else {
            return FileVersion::NotFound;
        };
        let stamp = (file.ino(), file.len(), file.ctime(), file.ctime_nsec());

        let mut cached = self.cached.lock();
        let content = match *cached {
            Some((known, content)) if known == stamp => content,
            _ => digest(&path).ok(),
        };
        *cached = Some((stamp, content));

        match content {
            Some(content) => FileVersion::Read(path, content),
            None => FileVersion::Unreadable(path, stamp),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn change_counts_until_the_last_old_process_ends() {
        let folder = tempfile::tempdir().unwrap();
        let [current, one, two] = ["current", "one", "two"].map(|name| folder.path().join(name));
        fs::write(&one, "same").unwrap();
        fs::write(&two, "same").unwrap();
        symlink(&one, &current).unwrap();
        let code = LoadedCode::new(std::slice::from_ref(&current));

        let changes: [&dyn Fn(); 3] = [
            &|| fs::write(&one, "corrected").unwrap(),
            &|| {
                fs::copy(&one, &two).unwrap();
                fs::remove_file(&current).unwrap();
                symlink(&two, &current).unwrap();
            },
            &|| fs::remove_file(&two).unwrap(),
        ];
        for change in changes {
            let old = code.load();
            assert_eq!(code.changed(), None);

            change();
            let _new = code.load();
            assert_eq!(code.changed(), Some(current.as_path()));

            drop(old);
            assert_eq!(code.changed(), None);
        }
    }
}
