//! `builtin/file`: writes files, or lines of files, below one directory, without following symbolic links. It is
//! meant for inventories and similar files, and offers the actions in `SCHEMA`.
//!
//! Each action reads the file before it changes it, because its undo has to restore what was there. The lock on
//! `root` is held from the read to the write, so concurrent calls lose no change. A file is always replaced as a
//! whole, by renaming a new one inside the directory that is already open.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quartermaster_common::threads::spawn_blocking;
use quartermaster_kit::provider::{
    ErrorCode, Execute, Executed, Invocation, Members, Number, ProviderError, Value,
};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, fstat, fsync, mkdirat, open, openat, renameat, unlinkat};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::AsyncProvider;

pub(crate) const SCHEMA: &str = r#"{"name":"file","version":"1.0.0","protocol":"1",
"config":{"root":{"type":"string","required":true,"path":true,"description":"the folder for all files; it must exist"}},
"actions":{
"write":{"description":"write a whole file, or replace it","attrs":{"path":{"type":"string","required":true,"description":"path below the root; missing folders are created"},
"content":{"type":"string","required":true,"x_sensitive":true},"mode":{"type":"string","description":"octal, 0644 if left out"}},
"outputs":{"type":"object({changed=bool,path=string})"},"x_returns_undo":true},
"remove":{"description":"remove a file","attrs":{"path":{"type":"string","required":true}},"x_returns_undo":true},
"line_add":{"description":"add a line to the end of a file unless the file has it","attrs":{"path":{"type":"string","required":true},
"line":{"type":"string","required":true},"count":{"type":"number","default":1,"description":"how often the file has the line afterwards, at least"}},
"outputs":{"type":"object({changed=bool,path=string})"},"x_idempotent":true,"x_returns_undo":true},
"line_remove":{"description":"remove this line from a file","attrs":{"path":{"type":"string","required":true},"line":{"type":"string","required":true},
"keep":{"type":"number","default":0,"description":"how many copies of the line stay"}},
"x_idempotent":true,"x_returns_undo":true}},
"x_extensions":{"max_in_flight":64,"call_context":true}}"#;

const DEFAULT_MODE: u32 = 0o644;
/// Maximum number of copies of a line. The largest accepted file can't have more.
const MAX_COPIES: u64 = 1024 * 1024;

#[derive(Default)]
pub(super) struct Files {
    /// Locked during each read and write, so that concurrent changes to a file aren't lost.
    root: Arc<Mutex<PathBuf>>,
}

impl AsyncProvider for Files {
    fn configure(&self, config: &Members) -> Result<(), ProviderError> {
        let root = PathBuf::from(string_attr(config, "root"));
        if !root.is_absolute() || !root.is_dir() {
            let message =
                format!("`root`: {} is not the absolute path of an existing directory", root.display());
            return Err(ProviderError::new(ErrorCode::ConfigureFailed, message));
        }

        *self.root.lock() = root;
        Ok(())
    }

    async fn execute(&self, call: Execute, _: CancellationToken) -> Result<Executed, ProviderError> {
        let root = Arc::clone(&self.root);
        let work = move || run_action(&root.lock(), &call);
        let done = spawn_blocking(work).await;
        done.unwrap_or_else(|error| Err(ProviderError::new(ErrorCode::InternalError, error.to_string())))
    }
}

/// The string, or an empty one if the attribute is missing.
fn string_attr<'m>(attrs: &'m Members, name: &str) -> &'m str {
    attrs.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn members<const N: usize>(each: [(&str, Value); N]) -> Members {
    each.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn run_action(root: &Path, call: &Execute) -> Result<Executed, ProviderError> {
    let path = string_attr(&call.attrs, "path");
    let line = || {
        let line = string_attr(&call.attrs, "line");
        if line.is_empty() || line.contains(['\n', '\r']) {
            return Err(validation_error("`line` must be a single, non-empty line"));
        }
        Ok(line)
    };

    match call.action.as_str() {
        "write" => write(root, path, string_attr(&call.attrs, "content"), mode_attr(&call.attrs)?),
        "remove" => remove(root, path),
        "line_add" => {
            let is_repeated = call.context.as_ref().is_some_and(|context| context.attempt > 1);
            line_add(root, path, line()?, count_attr(&call.attrs, "count")?, is_repeated)
        }
        // Only actions that `SCHEMA` declares get here.
        _ => line_remove(root, path, line()?, count_attr(&call.attrs, "keep")?),
    }
}

fn mode_attr(attrs: &Members) -> Result<u32, ProviderError> {
    let Some(given) = attrs.get("mode").and_then(Value::as_str) else { return Ok(DEFAULT_MODE) };
    let mode = u32::from_str_radix(given, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| validation_error("`mode` must be octal, from 0000 to 0777"))
}

fn count_attr(attrs: &Members, name: &str) -> Result<u64, ProviderError> {
    let given = attrs.get(name).and_then(Value::as_number).and_then(Number::as_u64);
    let error = || validation_error(format!("`{name}` must be a whole number, at most {MAX_COPIES}"));
    given.filter(|copies| *copies <= MAX_COPIES).ok_or_else(error)
}

fn write(root: &Path, path: &str, content: &str, mode: u32) -> Result<Executed, ProviderError> {
    let location = FileLocation::open(root, path, true)?;
    let before = location.read()?;
    let changed = before.as_ref().is_none_or(|found| found.content != content || found.mode != mode);

    if changed {
        location.write(content, mode)?;
    }

    let undo = match before {
        Some(found) => restore_invocation(path, &found),
        None => invocation("remove", [("path", path.into())]),
    };

    Ok(executed(&location, changed, undo))
}

fn remove(root: &Path, path: &str) -> Result<Executed, ProviderError> {
    let location = FileLocation::open(root, path, false)?;
    let found = location.read()?.ok_or_else(|| not_found(path))?;

    location.remove()?;
    Ok(Executed { outputs: Members::new(), undo: Some(restore_invocation(path, &found)) })
}

fn line_equals(file_line: &str, line: &str) -> bool {
    file_line.strip_suffix('\n').unwrap_or(file_line) == line
}

fn line_add(
    root: &Path,
    path: &str,
    line: &str,
    count: u64,
    is_repeated: bool,
) -> Result<Executed, ProviderError> {
    let location = FileLocation::open(root, path, true)?;
    let found = location.read()?.unwrap_or(PreviousFile { content: String::new(), mode: DEFAULT_MODE });
    let before =
        found.content.split_inclusive('\n').filter(|file_line| line_equals(file_line, line)).count() as u64;

    if before < count {
        let gap = if found.content.is_empty() || found.content.ends_with('\n') { "" } else { "\n" };
        let added: String = (before..count).flat_map(|_| [line, "\n"]).collect();
        location.write(&format!("{}{gap}{added}", found.content), found.mode)?;
    }

    // The undo keeps the copies that were there before. But an earlier attempt of this call, whose answer was
    // lost, may have added the last one.
    let keep = if is_repeated && before == count { before.saturating_sub(1) } else { before };
    let undo = [("path", path.into()), ("line", line.into()), ("keep", keep.into())];
    Ok(executed(&location, before < count, invocation("line_remove", undo)))
}

fn line_remove(root: &Path, path: &str, line: &str, keep: u64) -> Result<Executed, ProviderError> {
    let location = FileLocation::open(root, path, false)?;
    let found = location.read()?.ok_or_else(|| not_found(path))?;

    let mut before = 0;
    let is_kept = |file_line: &&str| {
        let is_copy = line_equals(file_line, line);
        before += u64::from(is_copy);
        !is_copy || before <= keep
    };
    let kept: String = found.content.split_inclusive('\n').filter(is_kept).collect();

    if before <= keep {
        let message = format!("{path} does not contain this line, or contains no more copies than `keep`");
        return Err(ProviderError::new(ErrorCode::NotFound, message));
    }

    location.write(&kept, found.mode)?;
    let undo =
        invocation("line_add", [("path", path.into()), ("line", line.into()), ("count", before.into())]);
    Ok(Executed { outputs: Members::new(), undo: Some(undo) })
}

fn executed(location: &FileLocation, changed: bool, undo: Invocation) -> Executed {
    let path = location.path.display().to_string();
    let outputs = members([("changed", changed.into()), ("path", path.as_str().into())]);
    Executed { outputs, undo: Some(undo) }
}

fn restore_invocation(path: &str, found: &PreviousFile) -> Invocation {
    let mode = format!("{:04o}", found.mode);
    let content = found.content.as_str().into();
    invocation("write", [("path", path.into()), ("content", content), ("mode", mode.as_str().into())])
}

fn invocation<const N: usize>(action: &str, attrs: [(&str, Value); N]) -> Invocation {
    Invocation { action: action.to_owned(), attrs: members(attrs) }
}

fn not_found(path: &str) -> ProviderError {
    ProviderError::new(ErrorCode::NotFound, format!("{path} does not exist"))
}

/// The largest accepted file, in bytes. The limit exists because the old content becomes part of the undo.
const MAX_SIZE: u64 = 1024 * 1024;
const DIRECTORY_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The location of a file that may not exist: its opened directory and its name.
struct FileLocation {
    folder: OwnedFd,
    name: String,
    path: PathBuf,
}

struct PreviousFile {
    content: String,
    /// The permission bits, at most 0o777.
    mode: u32,
}

impl FileLocation {
    fn open(root: &Path, path: &str, create_directories: bool) -> Result<FileLocation, ProviderError> {
        let mut names = Vec::new();
        for component in Path::new(path).components() {
            match component.as_os_str().to_str().filter(|_| matches!(component, Component::Normal(_))) {
                Some(name) => names.push(name),
                None => {
                    return Err(validation_error(format!(
                        "`path`: {path:?} must be a relative path inside `root`, without `..`"
                    )));
                }
            }
        }

        let Some(name) = names.pop() else { return Err(validation_error("`path` has no file name")) };

        // The root itself may be a symbolic link, because the operator has configured it.
        let mut folder = open(root, DIRECTORY_FLAGS.difference(OFlags::NOFOLLOW), Mode::empty())
            .map_err(|error| errno_failure(path, error))?;
        for name in names {
            if create_directories {
                match mkdirat(&folder, name, Mode::from_raw_mode(0o755)) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(error) => return Err(errno_failure(path, error)),
                }
            }
            folder = openat(&folder, name, DIRECTORY_FLAGS, Mode::empty())
                .map_err(|error| errno_failure(path, error))?;
        }

        Ok(FileLocation { folder, name: name.to_owned(), path: root.join(path) })
    }

    /// Reads the file. Returns `None` if it doesn't exist, and an error if it isn't a regular text file.
    fn read(&self) -> Result<Option<PreviousFile>, ProviderError> {
        // Without `NONBLOCK`, opening a named pipe would wait for a writer.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match openat(&self.folder, self.name.as_str(), flags, Mode::empty()) {
            Ok(file) => file,
            Err(Errno::NOENT) => return Ok(None),
            Err(error) => return Err(self.errno_failure(error)),
        };

        let found = fstat(&file).map_err(|error| self.errno_failure(error))?;
        let conflict = |what: &str| {
            let message = format!("{} {what}; the file was not changed", self.path.display());
            ProviderError::new(ErrorCode::Conflict, message)
        };
        if FileType::from_raw_mode(found.st_mode) != FileType::RegularFile {
            return Err(conflict("is not a regular file"));
        }

        let mut content = String::new();
        let read = File::from(file).take(MAX_SIZE + 1).read_to_string(&mut content);
        read.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => conflict("is not a text file"),
            _ => self.io_failure(&error),
        })?;

        if content.len() as u64 > MAX_SIZE {
            return Err(conflict("is too large to be backed up for undo"));
        }

        Ok(Some(PreviousFile { content, mode: found.st_mode & 0o777 }))
    }

    /// Replaces the file atomically.
    fn write(&self, content: &str, mode: u32) -> Result<(), ProviderError> {
        let temporary =
            format!(".{}.{}", self.name.chars().take(100).collect::<String>(), uuid::Uuid::new_v4().simple());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = openat(&self.folder, temporary.as_str(), flags, Mode::from_raw_mode(0o600));
        let mut file = File::from(opened.map_err(|error| self.errno_failure(error))?);

        let written = file
            .write_all(content.as_bytes())
            .and_then(|()| Ok(rustix::fs::fchmod(&file, Mode::from_raw_mode(mode))?))
            .and_then(|()| file.sync_all())
            .and_then(|()| Ok(renameat(&self.folder, temporary.as_str(), &self.folder, self.name.as_str())?));

        if let Err(error) = written {
            // If this fails too, the temporary file is left behind.
            let _ = unlinkat(&self.folder, temporary.as_str(), AtFlags::empty());
            return Err(self.io_failure(&error));
        }

        fsync(&self.folder).map_err(|error| self.errno_failure(error))
    }

    fn remove(&self) -> Result<(), ProviderError> {
        unlinkat(&self.folder, self.name.as_str(), AtFlags::empty())
            .map_err(|error| self.errno_failure(error))?;
        fsync(&self.folder).map_err(|error| self.errno_failure(error))
    }

    fn errno_failure(&self, error: Errno) -> ProviderError {
        errno_failure(&self.path.display().to_string(), error)
    }

    fn io_failure(&self, error: &io::Error) -> ProviderError {
        ProviderError::new(ErrorCode::ExecuteFailed, format!("{}: {error}", self.path.display()))
    }
}

fn validation_error(message: impl Into<String>) -> ProviderError {
    ProviderError::new(ErrorCode::ValidationFailed, message)
}

fn errno_failure(path: &str, error: Errno) -> ProviderError {
    let code = match error {
        Errno::ACCESS | Errno::PERM | Errno::ROFS => ErrorCode::Denied,
        Errno::NOENT => ErrorCode::NotFound,
        Errno::LOOP | Errno::NOTDIR | Errno::ISDIR => ErrorCode::Conflict,
        _ => ErrorCode::ExecuteFailed,
    };
    ProviderError::new(code, format!("{path}: {error}"))
}
