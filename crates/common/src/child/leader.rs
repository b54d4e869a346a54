//! A child process and its process group. Dropping a [`GroupLeader`] early kills the group.
//!
//! The group is only signalled while its leader hasn't been reaped, because the pid can be reused from then
//! on. So waiting for the exit doesn't reap the process, and the rest of the group is killed before it is
//! reaped.

use std::io;
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, waitid};
use tokio::net::unix::pipe;
use tokio::process::{ChildStderr, ChildStdin, ChildStdout};
use tokio::time::{Instant, sleep};

use super::account::{SETPRIV, command_as, spawn_with_setid_capabilities};
use super::orphans::{ChildRegistration, RunMark};
use super::session::{detached_command, signal_group};
use super::{Launch, find_program, missing_interpreter};

/// The environment variable that identifies a run. All processes of the run inherit it, so that those that
/// left the group can be found.
pub(crate) const MARK_VARIABLE: &str = "QUARTERMASTER_RUN";

/// Number of retries if the program file is busy or the process table is full, which often passes quickly.
const START_RETRIES: u32 = 6;
const FIRST_START_RETRY: Duration = Duration::from_millis(10);
/// How often to check for the exit of a process on kernels without pidfd (before Linux 5.3).
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Our ends of the three pipes.
#[derive(Debug)]
pub struct Pipes {
    pub stdin: ChildStdin,
    pub stdout: ChildStdout,
    pub stderr: ChildStderr,
}

/// The process we started, which leads its own process group. Its pid can't be reused for another group until
/// it is reaped, so signals are only sent to the group before that.
#[derive(Debug)]
pub struct GroupLeader {
    pid: Pid,
    /// Becomes readable when the process has exited. This is a pidfd; nothing is ever read from it. The pipe
    /// type is used because it can be created from any file descriptor without unsafe code.
    exit: Option<pipe::Receiver>,
    /// The process, and the registration that keeps the cleaner of orphans from reaping it. `None` once it
    /// was reaped.
    child: Option<(Child, ChildRegistration)>,
}

impl GroupLeader {
    /// Starts the process. Retries for a short time, but not beyond `deadline`, if the program file is busy
    /// (it is being replaced) or the process table is full. The error names a missing interpreter.
    pub async fn start(launch: &Launch, mark: &RunMark, deadline: Instant) -> io::Result<(Self, Pipes)> {
        let mut wait = FIRST_START_RETRY;
        for _ in 0..START_RETRIES {
            match Self::start_once(launch, mark) {
                Err(error) if is_temporary(&error) && Instant::now() + wait < deadline => sleep(wait).await,
                result => return result.map_err(|error| explain_not_found(launch, error)),
            }
            wait *= 2;
        }

        Self::start_once(launch, mark).map_err(|error| explain_not_found(launch, error))
    }

    fn start_once(launch: &Launch, mark: &RunMark) -> io::Result<(Self, Pipes)> {
        let mut command = match &launch.user {
            Some(user) => command_as(user, launch),
            None => detached_command(&launch.program, launch),
        };
        if let Some(directory) = &launch.directory {
            command.current_dir(directory);
        }

        command
            .args(&launch.arguments)
            .env_clear()
            .envs(launch.environment.iter().map(|(name, value)| (name, value)))
            .env(MARK_VARIABLE, mark.text())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        // `mark.start` registers the child as ours. To switch the user, it needs capabilities that
        // `spawn_with_setid_capabilities` passes on to this child alone.
        let (mut child, registration) = mark.start(|| match launch.user {
            Some(_) => spawn_with_setid_capabilities(&mut command),
            None => command.spawn(),
        })?;
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let pid = Pid::from_child(&child);

        // From here on, returning early kills the process.
        let mut leader = Self { pid, exit: None, child: Some((child, registration)) };
        leader.exit = match pidfd_open(pid, PidfdFlags::NONBLOCK) {
            Ok(fd) => Some(pipe::Receiver::from_owned_fd_unchecked(fd)?),
            Err(_) => None,
        };

        let (Some(stdin), Some(stdout), Some(stderr)) = pipes else {
            return Err(io::Error::other("a pipe to the process is missing"));
        };
        let pipes = Pipes {
            stdin: ChildStdin::from_std(stdin)?,
            stdout: ChildStdout::from_std(stdout)?,
            stderr: ChildStderr::from_std(stderr)?,
        };

        Ok((leader, pipes))
    }

    /// Waits until the process has exited, without reaping it. Returns whether its exit status was 0. Cancel
    /// safe.
    pub async fn exited(&self) -> io::Result<bool> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
        if let Some(exit) = &self.exit {
            exit.readable().await?;
        }

        loop {
            if let Some(status) = waitid(WaitId::Pid(self.pid), options)? {
                return Ok(status.exit_status() == Some(0));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes how an exited process ended, such as `exited with status 3`.
    pub fn how_it_ended(&self) -> String {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
        let status = waitid(WaitId::Pid(self.pid), options).ok().flatten();
        match status.map(|status| (status.exit_status(), status.terminating_signal())) {
            Some((Some(code), _)) => format!("exited with status {code}"),
            Some((None, Some(signal))) => format!("was killed by signal {signal}"),
            _ => "ended".to_owned(),
        }
    }

    pub fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Sends `signal` to the process group.
    pub fn signal(&self, signal: Signal) {
        if self.child.is_some() {
            signal_group(self.pid, signal);
        }
    }

    /// Kills the rest of the group and reaps the process if it has exited. Otherwise, it is reaped later in
    /// the background, and the status is `None`.
    pub fn end(mut self) -> io::Result<Option<ExitStatus>> {
        self.kill_and_reap()
    }

    fn kill_and_reap(&mut self) -> io::Result<Option<ExitStatus>> {
        self.signal(Signal::KILL);
        let Some((mut child, registration)) = self.child.take() else { return Ok(None) };

        let status = child.try_wait();
        if !matches!(status, Ok(Some(_))) {
            reap_later(child, registration);
        }
        status
    }
}

impl Drop for GroupLeader {
    fn drop(&mut self) {
        // If its status can't be read, it is reaped later.
        let _ = self.kill_and_reap();
    }
}

/// Waits for a killed process, which may take long if its file system hangs. Uses a thread, since the runtime
/// may be shutting down.
fn reap_later(mut child: Child, registration: ChildRegistration) {
    let wait = move || {
        let _ = child.wait();
        drop(registration);
    };
    if let Err(error) =
        std::thread::Builder::new().name("child-reaper".into()).stack_size(64 * 1024).spawn(wait)
    {
        tracing::warn!(%error, "could not start a thread to reap a killed process; it stays defunct until this process ends");
    }
}

/// Adds an explanation if a missing interpreter or a missing `setpriv` caused the error, not a missing
/// program.
fn explain_not_found(launch: &Launch, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::NotFound {
        return error;
    }

    if launch.user.is_some() {
        // With a user, the program that was started is `setpriv`.
        let why = format!("`{SETPRIV}`, which switches the user, is not in the PATH");
        return io::Error::new(error.kind(), why);
    }

    let path = launch.search_path().unwrap_or_default();
    let why =
        find_program(Path::new(&launch.program), path).and_then(|file| missing_interpreter(&file, path));
    why.map_or(error, |why| io::Error::new(io::ErrorKind::NotFound, why))
}

fn is_temporary(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::TXTBSY | Errno::AGAIN))
}
