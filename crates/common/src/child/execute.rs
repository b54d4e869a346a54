//! Runs a process that reads its input, answers and exits, and turns its standard error into log lines.
//! Dropping the future kills its process group.

use std::collections::VecDeque;
use std::io;
use std::process::{ExitStatus, Output};
use std::time::Duration;

use quartermaster_kit::provider::Mask;
use quartermaster_kit::text::is_unsafe;
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{ChildStderr, ChildStdin, ChildStdout};
use tokio::time::{Instant, sleep_until};
use zeroize::Zeroizing;

use super::Launch;
use super::leader::GroupLeader;
use super::orphans::Orphans;
use crate::simulator;

/// How long to wait for a process after SIGKILL. It can take long if its file system hangs; then we stop
/// waiting.
pub const KILL_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of bytes read from a pipe at once.
const CHUNK: usize = 16 * 1024;

/// The result of a process that was started.
#[derive(Debug)]
pub struct Execution {
    pub ending: RunEnding,
    /// Exit status or signal. `None` if the process could not be reaped in time.
    pub status: Option<ExitStatus>,
    /// Its standard output, up to the limit. May contain secrets.
    pub stdout: Zeroizing<Vec<u8>>,
    /// Its last lines on standard error, oldest first; escaped and limited in length.
    pub stderr: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunEnding {
    /// The process exited by itself. Its exit status and output tell whether it succeeded.
    Ended,
    /// It was stopped at the deadline.
    TimedOut,
    /// It was stopped because it wrote too much.
    Overflowed,
}

/// Why a run has no [`Execution`]. Doesn't contain the program's name; the caller adds it.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("the process could not be started")]
    Start(#[source] io::Error),
    /// The pipes or the exit of the process could not be monitored.
    #[error("could not monitor the process")]
    Follow(#[source] io::Error),
}

/// The limits of a run.
#[derive(Debug, Clone, Copy)]
pub struct RunLimits {
    /// Timeout of the whole run, from the call of [`execute()`].
    pub timeout: Duration,
    /// Time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// How long to wait for more output after the process has exited while a child of it still holds the
    /// pipe.
    pub pipe_grace: Duration,
    /// Maximum size of its standard output, in bytes.
    pub max_stdout: usize,
}

/// Runs a program once with `input` as its standard input. Passes its standard error to `log` in lines of
/// limited length and number, without the secrets of `mask`. `is_complete` gets the output so far.
pub async fn execute(
    launch: &Launch,
    limits: &RunLimits,
    orphans: &Orphans,
    input: &[u8],
    is_complete: impl Fn(&[u8]) -> bool,
    mask: &Mask,
    log: impl FnMut(String),
) -> Result<Execution, RunError> {
    let simulated =
        simulator::current().map(|system| system.execute(&launch.program, &launch.arguments, input));
    if let Some(run) = simulated {
        let Output { status, stdout, stderr } = run.await.map_err(RunError::Start)?;
        let stderr = String::from_utf8_lossy(&stderr).lines().map(|line| mask.text(line)).collect();
        return Ok(Execution {
            ending: RunEnding::Ended,
            status: Some(status),
            stdout: stdout.into(),
            stderr,
        });
    }

    let deadline = Instant::now() + limits.timeout;

    // When this is dropped, processes of the run that have left its process group are killed too.
    let run_mark = orphans.begin();
    let (leader, pipes) = GroupLeader::start(launch, &run_mark, deadline).await.map_err(RunError::Start)?;
    let mut run = ProcessRun {
        leader: &leader,
        limits,
        input,
        stdin: Some(pipes.stdin),
        stdout: Some(pipes.stdout),
        stderr: Some(pipes.stderr),
        output: Zeroizing::new(Vec::new()),
        lines: StderrLines { mask: mask.clone(), ..StderrLines::default() },
        log,
        success: None,
        has_overflowed: false,
    };

    let ending = run.run_to_end(deadline, is_complete).await.map_err(RunError::Follow)?;
    let ProcessRun { output: stdout, lines, mut log, .. } = run;

    let status = leader.end().map_err(RunError::Follow)?;
    Ok(Execution { ending, status, stdout, stderr: lines.finish(&mut log) })
}

struct ProcessRun<'a, S> {
    leader: &'a GroupLeader,
    limits: &'a RunLimits,
    /// What is left to write.
    input: &'a [u8],
    stdin: Option<ChildStdin>,
    /// `None` once every holder has closed it, or after too much output.
    stdout: Option<ChildStdout>,
    stderr: Option<ChildStderr>,
    output: Zeroizing<Vec<u8>>,
    lines: StderrLines,
    log: S,
    /// Whether the exit status was 0; `None` while the process is running.
    success: Option<bool>,
    has_overflowed: bool,
}

impl<S: FnMut(String)> ProcessRun<'_, S> {
    /// Follows the process to its end, and stops it at the deadline or when it writes too much.
    async fn run_to_end(
        &mut self,
        deadline: Instant,
        is_complete: impl Fn(&[u8]) -> bool,
    ) -> io::Result<RunEnding> {
        let pipe_grace = self.limits.pipe_grace;
        let in_time = self.pump_pipes(deadline, |run| run.success.is_some() || run.has_overflowed).await?;

        // A child of the process may keep the pipes open. Wait a little for more output, and up to the
        // deadline for the rest of a reply.
        let mut checked_length = 0;
        while in_time && !self.has_overflowed && !self.is_exited_and_closed() {
            let until = deadline.min(Instant::now() + pipe_grace);
            if self.pump_pipes(until, |run| run.is_exited_and_closed() || run.has_overflowed).await? {
                break;
            }

            // More output is only worth waiting for after a success, and while the answer is incomplete.
            let expects_more =
                self.success == Some(true) && self.stdout.is_some() && Instant::now() < deadline;
            let has_grown = self.output.len() > checked_length;
            checked_length = self.output.len();
            if !expects_more || (has_grown && is_complete(&self.output)) {
                return Ok(RunEnding::Ended);
            }
        }

        let ending = match (in_time, self.has_overflowed) {
            (_, true) => RunEnding::Overflowed,
            (true, false) => return Ok(RunEnding::Ended),
            (false, false) => RunEnding::TimedOut,
        };

        self.leader.signal(Signal::TERM);
        // If a shell exits at once, its children may still be cleaning up.
        if !self.pump_pipes(Instant::now() + self.limits.grace, Self::is_exited_and_closed).await? {
            self.leader.signal(Signal::KILL);
            if self.pump_pipes(Instant::now() + KILL_WAIT, |run| run.success.is_some()).await? {
                self.pump_pipes(Instant::now() + pipe_grace, Self::is_exited_and_closed).await?;
            }
        }
        Ok(ending)
    }

    /// The outputs stay open while a child of the process holds them.
    fn is_exited_and_closed(&self) -> bool {
        self.success.is_some() && self.stdout.is_none() && self.stderr.is_none()
    }

    /// Moves data through the pipes until `is_done`. Returns false if that takes too long. All pipes are handled
    /// concurrently: one after the other would deadlock when a pipe is full.
    async fn pump_pipes(&mut self, until: Instant, is_done: impl Fn(&Self) -> bool) -> io::Result<bool> {
        let mut out = Zeroizing::new(vec![0; CHUNK]);
        let mut err = vec![0; CHUNK];

        while !is_done(self) {
            tokio::select! {
                written = write_some(&mut self.stdin, self.input) => {
                    self.input = self.input.get(written..).unwrap_or_default();
                    // A process doesn't have to read all its input, so a closed pipe is not an error.
                    if written == 0 || self.input.is_empty() {
                        self.stdin = None;
                    }
                }
                read = read_some(&mut self.stdout, &mut out) => {
                    self.has_overflowed = self.output.len() + read > self.limits.max_stdout;
                    if read == 0 || self.has_overflowed {
                        // Closing our end stops the process at its next write.
                        self.stdout = None;
                    } else {
                        self.output.extend_from_slice(out.get(..read).unwrap_or_default());
                    }
                }
                read = read_some(&mut self.stderr, &mut err) => {
                    if read == 0 {
                        self.stderr = None;
                    } else {
                        self.lines.push(err.get(..read).unwrap_or_default(), &mut self.log);
                    }
                }
                success = self.leader.exited(), if self.success.is_none() => self.success = Some(success?),
                () = sleep_until(until) => return Ok(false),
            }
        }

        Ok(true)
    }
}

/// Returns the number of bytes written; 0 if the pipe is closed or there is nothing to write.
async fn write_some(pipe: &mut Option<ChildStdin>, bytes: &[u8]) -> usize {
    match pipe {
        Some(_) if bytes.is_empty() => 0,
        Some(pipe) => pipe.write(bytes).await.unwrap_or(0),
        None => std::future::pending().await,
    }
}

/// Returns the number of bytes read; 0 at the end of the stream or after an error.
pub async fn read_some(pipe: &mut Option<impl AsyncRead + Unpin>, buffer: &mut [u8]) -> usize {
    match pipe {
        Some(pipe) => pipe.read(buffer).await.unwrap_or(0),
        None => std::future::pending().await,
    }
}

/// The longest line, in bytes before escaping. The rest of a longer line is dropped.
pub(super) const MAX_LINE: usize = 2 * 1024;
/// How many bytes beyond [`MAX_LINE`] are read, so that a secret is recognized where the line is cut.
const LOOKAHEAD: usize = 2 * 1024;
/// Maximum number of lines logged per run.
pub(crate) const MAX_LINES: usize = 200;
/// Maximum number of bytes logged per run.
pub(crate) const MAX_BYTES: usize = 64 * 1024;
/// Number of last lines kept for errors and the status page.
pub(crate) const TAIL_LINES: usize = 10;
/// The longest kept line, in bytes.
pub(crate) const TAIL_LINE: usize = 512;

/// Turns the bytes of a run's standard error into lines.
#[derive(Debug, Default)]
pub(super) struct StderrLines {
    pub(super) mask: Mask,
    line: Vec<u8>,
    /// Of the current line.
    dropped_bytes: usize,
    lines: usize,
    bytes: usize,
    unlogged_lines: usize,
    unlogged_bytes: usize,
    tail: VecDeque<String>,
}

impl StderrLines {
    /// Handles the next bytes; calls `log` with each line to log.
    pub(super) fn push(&mut self, mut bytes: &[u8], log: &mut impl FnMut(String)) {
        while let Some(end) = bytes.iter().position(|&byte| byte == b'\n') {
            let (line, rest) = bytes.split_at(end);
            self.append_to_line(line);
            self.end_line(log);
            bytes = rest.get(1..).unwrap_or_default();
        }
        self.append_to_line(bytes);
    }

    /// Handles the end of the stream: logs an unfinished last line and the number of dropped lines. Returns
    /// the last lines, oldest first.
    pub(super) fn finish(mut self, log: &mut impl FnMut(String)) -> Vec<String> {
        if !self.line.is_empty() || self.dropped_bytes > 0 {
            self.end_line(log);
        }

        if self.unlogged_lines > 0 {
            log(format!("… {} more lines ({} bytes) not logged", self.unlogged_lines, self.unlogged_bytes));
        }

        self.tail.into()
    }

    fn append_to_line(&mut self, bytes: &[u8]) {
        let room = (MAX_LINE + LOOKAHEAD).saturating_sub(self.line.len());
        let (kept, dropped) = bytes.split_at(room.min(bytes.len()));
        self.line.extend_from_slice(kept);
        self.dropped_bytes += dropped.len();
    }

    fn end_line(&mut self, log: &mut impl FnMut(String)) {
        let length = self.line.len() + self.dropped_bytes;
        let line = String::from_utf8_lossy(self.line.strip_suffix(b"\r").unwrap_or(&self.line));
        // An invalid byte has become a longer character, so the place of the cut has moved.
        let shown = self.line.get(..MAX_LINE).map_or(line.len(), |kept| String::from_utf8_lossy(kept).len());
        let mut text = printable(self.mask.beginning(&line, shown).as_bytes());
        if length > MAX_LINE {
            text = format!("{text}… ({} more bytes)", length - MAX_LINE);
        }

        self.line.clear();
        self.dropped_bytes = 0;

        if text.is_empty() {
            return;
        }

        if self.tail.len() == TAIL_LINES {
            self.tail.pop_front();
        }
        self.tail.push_back(truncate_for_tail(&text));

        if self.lines < MAX_LINES && self.bytes + text.len() <= MAX_BYTES {
            self.lines += 1;
            self.bytes += text.len();
            log(text);
        } else {
            self.unlogged_lines += 1;
            self.unlogged_bytes += length;
        }
    }
}

/// Converts `bytes` to text that is safe for logs and terminals. Replaces invalid UTF-8, and escapes
/// unsafe characters except tab.
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for c in String::from_utf8_lossy(bytes).chars() {
        if c != '\t' && is_unsafe(c) {
            text.extend(c.escape_unicode());
        } else {
            text.push(c);
        }
    }
    text
}

fn truncate_for_tail(text: &str) -> String {
    if text.len() <= TAIL_LINE {
        return text.to_owned();
    }
    let end = text.floor_char_boundary(TAIL_LINE);
    format!("{}…", text.get(..end).unwrap_or_default())
}
