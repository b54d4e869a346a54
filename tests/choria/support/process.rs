//! A child process that ends with its test.
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use super::eventually_blocking_within;

/// A child process. It is killed on drop. Its output goes to a file. Its stdin stays open until then, because the lab's programs
/// end when it is closed.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` with stdout and stderr in `log`.
    pub fn start(command: &mut Command, log: &Path) -> Self {
        let out = File::create(log).expect("a log file");
        let err = out.try_clone().expect("a log file");
        let child =
            command.stdin(Stdio::piped()).stdout(out).stderr(err).spawn().expect("the program starts");
        Self { child, log: log.to_owned() }
    }

    /// Starts `command` with stderr in `log`. The caller reads stdout.
    pub fn start_piped(command: &mut Command, log: &Path) -> (Self, ChildStdout) {
        let err = File::create(log).expect("a log file");
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(err)
            .spawn()
            .expect("the program starts");
        let out = child.stdout.take().expect("a pipe");
        (Self { child, log: log.to_owned() }, out)
    }

    /// Its output so far.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Its exit status, if it has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the state of a child")
    }

    /// Waits until it ends by itself.
    ///
    /// # Panics
    /// If it is still running after `limit`.
    pub fn wait(&mut self, what: &str, limit: Duration) -> ExitStatus {
        eventually_blocking_within(limit, what, || self.ended())
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        let pid =
            i32::try_from(self.child.id()).ok().and_then(rustix::process::Pid::from_raw).expect("a pid");
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("the child takes a signal");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
