//! Gets a consistent copy of a state directory, from the running instance or else from its files.
//!
//! Only files that Quartermaster itself writes there are taken, so a signing key can't get into a backup, wherever it
//! is kept. Root usually runs this in a directory of the service's user, so no symbolic link is followed, and nothing is
//! created there.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Seek as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use quartermaster_actors::journal::{
    JOURNAL_FILE, KEY_FILE, existing_key, is_in_use, is_transient_file, verify_copy,
};
use rustix::fs::{Mode, OFlags};

use super::{BackupError, could_not};
use crate::api::AUDIT_FILE;
use crate::config::ISSUED_CERTIFICATES_FILE;
use crate::daemon::backup::{BackupConnection, BackupReply};
use crate::daemon::settings::ISSUED_TOKENS_FILE;

/// The files to which an instance appends lines.
const LOGS: [&str; 3] = [AUDIT_FILE, ISSUED_CERTIFICATES_FILE, ISSUED_TOKENS_FILE];
/// How long an instance that is starting or stopping may take.
const SETTLE_WITHIN: Duration = Duration::from_secs(30);
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// No line of a log is longer.
const MAX_LINE_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy)]
pub(super) enum StateSource {
    Running { unreadable_records: usize },
    Stopped,
}

/// A file for the archive, of which the first `len` bytes count.
pub(super) struct StateFile {
    pub name: String,
    pub file: File,
    pub len: u64,
}

pub(super) struct StateCopy {
    pub source: StateSource,
    pub files: Vec<StateFile>,
    /// The IDs of the instance's user and group.
    pub owner: (u32, u32),
    /// The names in the directory that are not ours.
    pub left_out: Vec<String>,
}

impl StateCopy {
    /// `journal` is an empty file, which gets the copy of the journal.
    pub(super) fn take(directory: &Path, mut journal: File) -> Result<Self, BackupError> {
        let source = copy_journal(directory, &mut journal)?;
        verify_copy(&journal)
            .map_err(|source| BackupError::Journal { directory: directory.into(), source })?;
        let len = rewound_len(&mut journal).map_err(could_not("read the copy of the journal".to_owned()))?;

        let (key, about_key) = open(&directory.join(KEY_FILE))?;
        if existing_key(directory).is_none() {
            return Err(BackupError::Refused(format!(
                "{} is not a valid key, so the journal could not be decrypted: restore that file",
                directory.join(KEY_FILE).display()
            )));
        }

        let files = vec![
            StateFile { name: JOURNAL_FILE.to_owned(), file: journal, len },
            StateFile { name: KEY_FILE.to_owned(), file: key, len: about_key.len() },
        ];
        let mut copy =
            Self { source, files, owner: (about_key.uid(), about_key.gid()), left_out: Vec::new() };
        // The logs follow the journal, so that they have all credentials and changes that it has.
        copy.add_logs(directory)?;
        Ok(copy)
    }

    fn add_logs(&mut self, directory: &Path) -> Result<(), BackupError> {
        let listed = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = listed.map_err(could_not(format!("read {}", directory.display())))?;
        entries.sort_by_key(fs::DirEntry::file_name);

        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            if LOGS.contains(&name.as_str()) && entry.file_type().is_ok_and(|kind| kind.is_file()) {
                let (file, about) = open(&entry.path())?;
                let len = complete_lines(&file, about.len());
                let len = len.map_err(could_not(format!("read {}", entry.path().display())))?;
                self.files.push(StateFile { name, file, len });
            } else if ![JOURNAL_FILE, KEY_FILE, "lost+found"].contains(&name.as_str())
                && !is_transient_file(&name)
            {
                self.left_out.push(name);
            }
        }
        Ok(())
    }
}

fn rewound_len(file: &mut File) -> io::Result<u64> {
    file.rewind()?;
    Ok(file.metadata()?.len())
}

/// The length of a log without a line that is still being written.
fn complete_lines(file: &File, len: u64) -> io::Result<u64> {
    let start = len.saturating_sub(MAX_LINE_BYTES);
    let mut end = vec![0; usize::try_from(len - start).unwrap_or_default()];
    file.read_exact_at(&mut end, start)?;

    let unfinished = end.iter().rev().take_while(|byte| **byte != b'\n').count();
    Ok(len - unfinished as u64)
}

/// Opens a regular file.
fn open(path: &Path) -> Result<(File, Metadata), BackupError> {
    let open = || {
        // Without `NONBLOCK`, opening a pipe would wait.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let about = file.metadata()?;
        Ok::<_, io::Error>((file, about))
    };

    match open() {
        Ok((file, about)) if about.is_file() => Ok((file, about)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(BackupError::Refused(format!(
            "{} does not exist: check that this is the instance's state directory, and start the instance",
            path.display()
        ))),
        Err(error) if !path.is_symlink() => Err(could_not(format!("read {}", path.display()))(error)),
        _ => Err(BackupError::Refused(format!(
            "{} is not a regular file: move the file itself into the state directory",
            path.display()
        ))),
    }
}

fn copy_journal(directory: &Path, copy: &mut File) -> Result<StateSource, BackupError> {
    let deadline = Instant::now() + SETTLE_WITHIN;
    loop {
        let error = match BackupConnection::open(directory) {
            Ok(connection) => return ask_instance(connection, copy),
            Err(error) => error,
        };
        if error.kind() == ErrorKind::PermissionDenied {
            let action =
                format!("connect to the instance in {}, which needs root or its user", directory.display());
            return Err(could_not(action)(error));
        }

        if !is_in_use(directory) && copy_unused_journal(directory, copy)? {
            return Ok(StateSource::Stopped);
        }
        if Instant::now() > deadline {
            return Err(BackupError::Refused(format!(
                "the instance that uses {} does not accept backups ({error}). If it is still starting, try again. If \
                 it runs an earlier release, restart or stop it. Otherwise, see its log",
                directory.display()
            )));
        }
        std::thread::sleep(RETRY_EVERY);
    }
}

fn ask_instance(connection: BackupConnection, copy: &File) -> Result<StateSource, BackupError> {
    let reply = connection.request_copy(copy);
    match reply.map_err(could_not("get a reply from the instance, which may have stopped".to_owned()))? {
        BackupReply::Written { unreadable_records } => Ok(StateSource::Running { unreadable_records }),
        BackupReply::Failed(why) => Err(BackupError::Refused(why)),
    }
}

/// Copies the file of a stopped instance. Returns false, and leaves `copy` empty, if an instance has started meanwhile.
/// The directory is not locked, because that instance would then refuse to start.
fn copy_unused_journal(directory: &Path, copy: &mut File) -> Result<bool, BackupError> {
    let path = directory.join(JOURNAL_FILE);
    let (mut journal, before) = open(&path)?;

    let mut try_copy = || {
        io::copy(&mut journal, copy)?;
        let is_unchanged = !is_in_use(directory) && journal.metadata()?.modified()? == before.modified()?;
        if !is_unchanged {
            copy.set_len(0)?;
            copy.rewind()?;
        }
        Ok(is_unchanged)
    };
    try_copy().map_err(could_not(format!("copy {} to the backup's directory", path.display())))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::complete_lines;

    #[test]
    fn unfinished_line_is_left_out() {
        for (text, expected) in [("", 0), ("{}\n", 3), ("{}\n{\"a\"", 3), ("{", 0)] {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(text.as_bytes()).unwrap();
            assert_eq!(complete_lines(&file, text.len() as u64).unwrap(), expected, "{text}");
        }
    }
}
