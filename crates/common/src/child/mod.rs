//! Starts child processes, such as helpers and providers. Each runs in its own process group without a terminal,
//! and is stopped together with everything it started. Environment variables with our credentials are withheld
//! from it.
//!
//! [`GroupLeader`] is a process that leads such a group. [`execute()`] runs a process that reads its input,
//! responds and exits. [`Orphans`] handles processes that leave their group.

mod account;
pub(crate) mod directory;
mod execute;
mod leader;
mod orphans;
mod session;

#[cfg(test)]
mod tests;

pub use account::{AccountError, SETPRIV, UnixAccount};
pub use directory::{AccountDirectory, LookupError};
pub use execute::{Execution, KILL_WAIT, RunEnding, RunError, RunLimits, execute, printable, read_some};
pub use leader::{GroupLeader, Pipes};
pub use orphans::{Orphans, RunMark};

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

/// A program and its surroundings. Don't put secrets in `arguments`: every user of the machine can read them.
#[derive(Clone)]
pub struct Launch {
    /// A path, or a name that is searched in the child's `PATH`.
    pub program: OsString,
    pub arguments: Vec<OsString>,
    /// The complete environment; nothing is inherited.
    pub environment: Vec<(OsString, OsString)>,
    /// The working directory. `None` uses our own.
    pub directory: Option<PathBuf>,
    /// The user to run as: `USER` or `USER:GROUP`. `None` keeps our own.
    pub user: Option<String>,
}

impl Launch {
    /// The child's `PATH`.
    fn search_path(&self) -> Option<&OsStr> {
        self.environment.iter().find(|(name, _)| name == "PATH").map(|(_, value)| value.as_os_str())
    }
}

impl fmt::Debug for Launch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.environment.iter().map(|(name, _)| name).collect();
        f.debug_struct("Launch")
            .field("program", &self.program)
            .field("arguments", &self.arguments)
            .field("environment", &names)
            .field("directory", &self.directory)
            .field("user", &self.user)
            .finish()
    }
}

/// Variables that contain or point to our own secrets, and those that systemd uses to communicate with us. Helpers
/// and providers never get them.
pub const WITHHELD_VARIABLES: [&str; 9] = [
    "QUARTERMASTER_*",
    "QM_*",
    "MCOLLECTIVE_NATS_*",
    "CREDENTIALS_DIRECTORY",
    "NOTIFY_SOCKET",
    "WATCHDOG_*",
    "LISTEN_*",
    "OTEL_EXPORTER_OTLP_HEADERS",
    "OTEL_EXPORTER_OTLP_TRACES_HEADERS",
];

/// Whether the list contains `name`. An entry that ends in `*` matches every name with that prefix.
pub fn is_listed(name: &OsStr, list: &[impl AsRef<str>]) -> bool {
    let name = name.as_encoded_bytes();
    list.iter().any(|entry| match entry.as_ref().strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix.as_bytes()),
        None => name == entry.as_ref().as_bytes(),
    })
}

/// Selects the variables in `allowed`, except those in [`WITHHELD_VARIABLES`].
pub fn allowed_environment(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    allowed: &[impl AsRef<str>],
) -> Vec<(OsString, OsString)> {
    let passes = |name: &OsStr| is_listed(name, allowed) && !is_listed(name, &WITHHELD_VARIABLES);
    variables.into_iter().filter(|(name, _)| passes(name)).collect()
}

/// A command for one of the system's own tools, such as `systemctl`. It gets our environment without
/// [`WITHHELD_VARIABLES`].
pub fn system_tool(name: &str) -> std::process::Command {
    let mut command = std::process::Command::new(name);
    command.env_clear().envs(allowed_environment(std::env::vars_os(), &["*"]));
    command
}

/// Maximum number of bytes that the kernel reads of the first line.
const MAX_SHEBANG_LINE: u64 = 256;

/// Finds an executable program: a path is used as it is, a name is searched in `path`, the value of `PATH`.
pub fn find_program(program: &Path, path: &OsStr) -> Option<PathBuf> {
    if program.as_os_str().as_bytes().contains(&b'/') {
        return is_executable(program).then(|| program.to_owned());
    }
    std::env::split_paths(path).map(|folder| folder.join(program)).find(|file| is_executable(file))
}

fn is_executable(file: &Path) -> bool {
    file.is_file() && access(file, Access::EXEC_OK).is_ok()
}

/// Describes the interpreter of a script that is missing or not executable. Returns `None` for other programs
/// and unreadable files.
///
/// The kernel reports a missing interpreter as "No such file or directory", as if the script were missing.
pub fn missing_interpreter(script: &Path, path: &OsStr) -> Option<String> {
    let mut start = Vec::new();
    File::open(script).ok()?.take(MAX_SHEBANG_LINE).read_to_end(&mut start).ok()?;
    let line = start.split(|byte| *byte == b'\n').next()?;
    let mut words =
        line.strip_prefix(b"#!")?.split(|byte| b" \t".contains(byte)).filter(|word| !word.is_empty());
    let interpreter = Path::new(OsStr::from_bytes(words.next()?));

    let missing = if is_executable(interpreter) {
        // `env` runs the first word that is neither an option nor a variable.
        let is_env = interpreter.file_name() == Some(OsStr::new("env"));
        let name = words.find(|word| is_env && !word.starts_with(b"-") && !word.contains(&b'='))?;
        let name = Path::new(OsStr::from_bytes(name));
        if find_program(name, path).is_some() {
            return None;
        }
        name
    } else {
        interpreter
    };

    let why = if missing.exists() { "is not executable" } else { "does not exist" };
    let hint = if line.ends_with(b"\r") { "; save the file with Unix line endings" } else { "" };
    Some(format!(
        "the script's interpreter `{}` {why} (line 1: `{}`){hint}",
        printable(missing.as_os_str().as_bytes()),
        printable(line)
    ))
}

/// Whether this is a text file without `#!` at its start, which the kernel refuses with "Exec format error".
pub fn lacks_interpreter_line(script: &Path) -> bool {
    let mut start = Vec::new();
    let is_read =
        File::open(script).and_then(|file| file.take(MAX_SHEBANG_LINE).read_to_end(&mut start)).is_ok();

    // A NUL byte shows a binary program, which needs no such line.
    is_read && !start.starts_with(b"#!") && !start.contains(&0)
}

#[cfg(test)]
mod interpreter_tests {
    use super::*;

    #[track_caller]
    fn check(script: &str, expected: Option<&str>) {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("helper");
        std::fs::write(&file, script).unwrap();
        assert_eq!(
            missing_interpreter(&file, OsStr::new("/usr/bin:/bin")).as_deref(),
            expected,
            "{script:?}"
        );
    }

    #[test]
    fn a_missing_interpreter_is_named_with_its_line() {
        check(
            "#!/usr/bin/python4 -u\nprint()\n",
            Some(
                "the script's interpreter `/usr/bin/python4` does not exist (line 1: `#!/usr/bin/python4 -u`)",
            ),
        );
        check(
            "#! /usr/bin/env -S LANG=C python4 -u\n",
            Some(
                "the script's interpreter `python4` does not exist (line 1: `#! /usr/bin/env -S LANG=C python4 -u`)",
            ),
        );
        check(
            "#!/bin/sh\r\nexit\r\n",
            Some(
                "the script's interpreter `/bin/sh\\u{d}` does not exist (line 1: `#!/bin/sh\\u{d}`); save the file with Unix line endings",
            ),
        );
        check(
            "#!/etc/passwd\n",
            Some("the script's interpreter `/etc/passwd` is not executable (line 1: `#!/etc/passwd`)"),
        );
        for fine in ["#!/bin/sh\n", "#!/bin/sh -e\n", "#!/usr/bin/env sh\n", "\x7fELF", "", "#!"] {
            check(fine, None);
        }
    }
}
