//! Targets for log lines: a file, and the systemd journal, which adds the time itself and reads the priority
//! from a prefix.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::io::Write as _;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::fstat;
use tracing::Level;

/// Writes one line, including its line feed, with a single write. After an error, the line is lost and
/// logging continues.
pub(crate) type Sink = Arc<dyn Fn(&str) -> io::Result<()> + Send + Sync>;

/// Mode of new log files: only readable for the owner and group.
const MODE: u32 = 0o640;
/// Permissions that log files shouldn't grant: writing for the group, and any access for others.
const EXCESS_PERMISSIONS: u32 = 0o027;

/// Time between two checks whether the path still refers to the open file.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// A log file in append mode. It supports log rotation by copying and truncating, and by renaming, which is
/// detected with or without a signal.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    open: Mutex<OpenLogFile>,
}

#[derive(Debug)]
struct OpenLogFile {
    file: File,
    /// Device and inode.
    file_id: (u64, u64),
    checked: Instant,
    /// The file was moved away, and no new one could be opened.
    has_reopen_failed: bool,
}

impl OpenLogFile {
    fn at(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).create(true).mode(MODE).open(path)?;
        let file_id = file_id(&file.metadata()?);
        Ok(Self { file, file_id, checked: Instant::now(), has_reopen_failed: false })
    }

    fn reopen_if_moved(&mut self, path: &Path) {
        if self.checked.elapsed() < CHECK_EVERY {
            return;
        }

        self.checked = Instant::now();
        if std::fs::metadata(path).is_ok_and(|now| file_id(&now) == self.file_id) {
            return;
        }

        match Self::at(path) {
            Ok(fresh) => *self = fresh,
            Err(error) if !self.has_reopen_failed => {
                self.has_reopen_failed = true;
                // Report it once on standard error, because the log itself is affected.
                let _ = writeln!(
                    io::stderr(),
                    "the log file {} was moved and cannot be opened again, so logging continues in the old file: {error}",
                    path.display()
                );
            }
            Err(_) => {}
        }
    }
}

fn file_id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

impl LogFile {
    /// Opens `path` for appending. A new file gets mode 0640, further restricted by the umask.
    ///
    /// # Errors
    /// The file can't be opened.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), open: Mutex::new(OpenLogFile::at(path)?) })
    }

    /// Opens the path again.
    ///
    /// # Errors
    /// The file can't be opened. The old one stays in use.
    pub(crate) fn reopen(&self) -> io::Result<()> {
        let fresh = OpenLogFile::at(&self.path)?;
        *self.lock() = fresh;
        Ok(())
    }

    /// The mode of the file if it grants more than 0640.
    pub(crate) fn loose_mode(&self) -> Option<u32> {
        let metadata = self.lock().file.metadata().ok()?;
        let mode = metadata.permissions().mode() & 0o7777;
        (metadata.is_file() && mode & EXCESS_PERMISSIONS != 0).then_some(mode)
    }

    pub(crate) fn line(&self, line: &str) -> io::Result<()> {
        let mut open = self.lock();
        open.reopen_if_moved(&self.path);
        open.file.write_all(line.as_bytes())
    }

    fn lock(&self) -> MutexGuard<'_, OpenLogFile> {
        self.open.lock()
    }
}

/// systemd sets this variable to the device and inode of the stream that is connected to the journal,
/// separated by a colon.
const STREAM_VARIABLE: &str = "JOURNAL_STREAM";

/// True if this descriptor is connected to the systemd journal.
pub(crate) fn is_journal(descriptor: impl AsFd) -> bool {
    std::env::var(STREAM_VARIABLE).is_ok_and(|stream| is_stream(descriptor, &stream))
}

fn is_stream(descriptor: impl AsFd, stream: &str) -> bool {
    fstat(descriptor).is_ok_and(|about| stream == format!("{}:{}", about.st_dev, about.st_ino))
}

/// The priority prefix for this level, see sd-daemon(3).
pub(super) const fn priority_prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        Level::DEBUG | Level::TRACE => "<7>",
    }
}

/// Adds a priority prefix to each line that starts like an error or warning.
pub(crate) fn with_priorities(text: &str) -> String {
    text.split_inclusive('\n')
        .map(|line| match line {
            // `error: …`, or `file:line:column: error: …`.
            line if line.starts_with("error") || line.contains(": error: ") => {
                format!("{}{line}", priority_prefix(Level::ERROR))
            }
            line if line.starts_with("warning") => format!("{}{line}", priority_prefix(Level::WARN)),
            line => line.to_owned(),
        })
        .collect()
}

/// Writes to standard error and ignores failures. If standard error goes to the systemd journal, lines with
/// an error or a warning get that priority. On a terminal, long lines are broken between words.
pub fn say(text: &str) {
    let _ = if is_journal(io::stderr()) {
        io::stderr().write_all(with_priorities(text).as_bytes())
    } else {
        io::stderr().write_all(crate::fold::fold_for(io::stderr(), text).as_bytes())
    };
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn only_the_stream_that_is_named_is_the_journal() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let about = file.as_file().metadata().unwrap();
        let named = format!("{}:{}", about.dev(), about.ino());

        assert!(is_stream(file.as_file(), &named));
        assert!(is_stream(File::open(file.path()).unwrap(), &named));

        let other = tempfile::tempfile().unwrap();
        assert!(!is_stream(&other, &named));
        assert!(!is_stream(file.as_file(), "") && !is_stream(file.as_file(), &format!("{named}0")));
    }

    #[test]
    fn what_is_said_has_the_priority_of_its_first_word() {
        assert_eq!(
            with_priorities(
                "error: no\nc.yaml:1:9: error: `helper`: no\nwarning: so so\nquartermaster 1.0\n"
            ),
            "<3>error: no\n<3>c.yaml:1:9: error: `helper`: no\n<4>warning: so so\nquartermaster 1.0\n"
        );
    }
}
