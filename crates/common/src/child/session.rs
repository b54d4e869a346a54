//! Keeps child processes away from the operator's terminal. [`super::GroupLeader`] starts all of them through here.
//!
//! A program such as `ssh` asks for a passphrase on its controlling terminal. In a background process group, the
//! kernel would stop it there until its timeout. In a session of its own it has no terminal, and fails at once, as it
//! does in the service.
//!
//! The standard library cannot start a session without unsafe code, so `setsid` of util-linux does. That costs time
//! for each start, and is skipped if this process has no terminal itself.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::{Launch, find_program, lacks_interpreter_line, missing_interpreter};

/// Where the C library searches for a program if there is no `PATH`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// The path of `setsid`, if this process has a controlling terminal.
static SETSID: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    File::open("/dev/tty").ok()?;
    find_program(Path::new("setsid"), OsStr::new(DEFAULT_PATH))
});

/// A command whose process leads a new process group, and has no controlling terminal. `program` is searched in the
/// surroundings of `launch`.
pub(super) fn detached_command(program: &OsStr, launch: &Launch) -> Command {
    // `setsid` would turn the error of a program that can't be started into an exit status.
    if let Some(setsid) = SETSID.as_ref().filter(|_| can_start(program, launch)) {
        // The new process leads no group yet, so `setsid` doesn't fork, and the program keeps the pid.
        let mut command = Command::new(setsid);
        command.arg("--").arg(program);
        return command;
    }

    let mut command = Command::new(program);
    command.process_group(0);
    command
}

fn can_start(program: &OsStr, launch: &Launch) -> bool {
    let path = launch.search_path().unwrap_or(OsStr::new(DEFAULT_PATH));
    let program = match &launch.directory {
        Some(directory) if program.as_bytes().contains(&b'/') => directory.join(program),
        _ => PathBuf::from(program),
    };

    find_program(&program, path)
        .is_some_and(|file| missing_interpreter(&file, path).is_none() && !lacks_interpreter_line(&file))
}

/// Sends a signal to the group of a process from [`detached_command`], which must not have been reaped.
pub(super) fn signal_group(leader: Pid, signal: Signal) {
    // The group is missing until `setsid` has created it, which may also happen between these calls.
    if kill_process_group(leader, signal).is_err() {
        let _ = kill_process(leader, signal);
        let _ = kill_process_group(leader, signal);
    }
}
