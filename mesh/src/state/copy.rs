//! A folder with the newest state that a program has seen. It contains no secrets, and several programs can share it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::files;
use crate::wire::plan::Digest;

/// How long an unused file is kept, because another program may be about to use it.
const GRACE: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct StateCopy {
    dir: PathBuf,
    has_warned: AtomicBool,
}

impl StateCopy {
    /// The name of the folder in the operator's.
    pub const FOLDER: &str = "copy";

    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), has_warned: AtomicBool::new(false) }
    }

    pub fn read(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.dir.join(name)).ok()
    }

    /// Reads a file that is named after its digest.
    pub fn read_checked(&self, folder: &str, sha256: &str) -> Option<Vec<u8>> {
        self.read(&format!("{folder}/{sha256}")).filter(|bytes| Digest::of(bytes).hex() == sha256)
    }

    pub fn has(&self, name: &str) -> bool {
        self.dir.join(name).exists()
    }

    /// Writes a file if `is_wanted` agrees, while no other program does. The broker has the original, so a failure is only logged.
    pub fn write(&self, name: &str, bytes: &[u8], is_wanted: impl FnOnce() -> bool) {
        let path = self.dir.join(name);
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&self.dir))?;
            let lock = File::open(&self.dir)?;
            lock.lock()?;
            if is_wanted() { files::replace(&path, bytes) } else { Ok(()) }
        };
        if let Err(error) = write()
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(component = "mesh", file = %path.display(), %error, "could not keep a copy of the broker's state");
        }
    }

    /// Deletes the files in a folder that are no longer used. A failure only wastes space.
    pub fn sweep(&self, folder: &str, is_used: impl Fn(&str) -> bool) {
        for entry in fs::read_dir(self.dir.join(folder)).into_iter().flatten().flatten() {
            let age =
                entry.metadata().and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
            if age > Some(GRACE) && !is_used(&entry.file_name().to_string_lossy()) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}
