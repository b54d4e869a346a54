//! A running process of the program under test, with control over every byte that is written.
//!
//! `provider check` uses this in place of the real host, in order to send unusual requests and to notice
//! output that the host would tolerate. Orchard, from which the protocol comes, is a stricter host.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::time::Duration;

use quartermaster_common::child::{GroupLeader, Launch, Orphans, Pipes, RunMark, printable, read_some};
use quartermaster_kit::provider::{
    Body, Call, CallId, EncodeError, Frame, FrameError, Limits, Lines, Mask, Overlong, Reply, Request,
    decode, encode, excerpt,
};
use quartermaster_kit::time::rounded;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{ChildStderr, ChildStdin, ChildStdout};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::CaseOutcome;

/// Limits of a frame, the same as those of a host by default.
pub(crate) const LIMITS: Limits = Limits::PROVIDER;
const READ_BYTES: usize = 64 * 1024;
/// Number of bytes kept from the end of standard error.
const STDERR_TAIL: usize = 2 * 1024;
const START_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct TestedProcess {
    leader: GroupLeader,
    stdin: Option<ChildStdin>,
    output: ProcessOutput,
    next_id: i64,
    /// While this exists, the process and its children are not cleaned up as orphans.
    _mark: RunMark,
}

/// The output of the process that hasn't been used yet.
struct ProcessOutput {
    stdout: Option<ChildStdout>,
    stderr: Option<ChildStderr>,
    lines: Lines,
    replies: BTreeMap<CallId, Body>,
    /// Tolerated deviations from the protocol.
    remarks: Vec<String>,
    /// The first line that Orchard would take for an invalid response.
    wrong_line: Option<&'static str>,
    last_stderr: Vec<u8>,
}

pub(crate) enum TestedExit {
    Success,
    /// With a description, such as "exited with status 3".
    Other(String),
}

/// What has gone wrong with the process. The report shows the message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProcessError {
    #[error("the provider could not be started: {0}")]
    Start(#[source] io::Error),
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error("the provider stopped reading its standard input: {0}")]
    Write(#[source] io::Error),
    #[error("the provider's standard input is closed")]
    InputClosed,
    #[error(transparent)]
    Line(#[from] FrameError),
    #[error("{source}: {excerpt}")]
    Frame { source: FrameError, excerpt: String },
    #[error("call {0} was answered twice")]
    AnsweredTwice(CallId),
    #[error("the provider exited without a response")]
    Exited,
    #[error("no response in time (--timeout)")]
    TimedOut,
    #[error("could not wait for the provider to exit: {0}")]
    Wait(#[source] io::Error),
    #[error("the provider did not exit within {}", rounded(*.0))]
    StillRunning(Duration),
    /// A call that prepares a test case has failed.
    #[error("{method}: {source}")]
    Call { method: &'static str, source: Box<dyn Error + Send + Sync> },
    #[error("{source}; last line on standard error: {line}")]
    WithStderr { source: Box<Self>, line: String },
}

impl TestedProcess {
    pub(crate) async fn start(launch: &Launch, orphans: &Orphans) -> Result<Self, ProcessError> {
        let mark = orphans.begin();
        let deadline = Instant::now() + START_TIMEOUT;
        let (leader, Pipes { stdin, stdout, stderr }) =
            GroupLeader::start(launch, &mark, deadline).await.map_err(ProcessError::Start)?;

        Ok(Self {
            leader,
            stdin: Some(stdin),
            output: ProcessOutput {
                stdout: Some(stdout),
                stderr: Some(stderr),
                lines: Lines::new(LIMITS.max_bytes, Overlong::Refuse),
                replies: BTreeMap::new(),
                remarks: Vec::new(),
                wrong_line: None,
                last_stderr: Vec::new(),
            },
            next_id: 1,
            _mark: mark,
        })
    }

    pub(crate) const fn next_id(&mut self) -> CallId {
        let id = CallId(self.next_id);
        self.next_id += 1;
        id
    }

    /// Encodes a request with the next ID.
    pub(crate) fn frame(&mut self, call: Call) -> Result<(CallId, Vec<u8>), ProcessError> {
        let id = self.next_id();
        let bytes = encode(&Request { id, call }, &LIMITS)?;
        Ok((id, bytes.to_vec()))
    }

    /// Sends a request and waits for the response.
    pub(crate) async fn ask(&mut self, call: Call, timeout: Duration) -> Result<Body, ProcessError> {
        let (id, frame) = self.frame(call)?;
        self.exchange(&[&frame], id, timeout).await
    }

    /// Sends these pieces, each with its own write, and waits for the response with this ID.
    pub(crate) async fn exchange(
        &mut self,
        pieces: &[&[u8]],
        id: CallId,
        timeout: Duration,
    ) -> Result<Body, ProcessError> {
        let deadline = Instant::now() + timeout;
        let mut stdin = self.stdin.take();
        let writing = async {
            for piece in pieces {
                if let Some(pipe) = &mut stdin
                    && let Err(error) = pipe.write_all(piece).await
                {
                    return Err(ProcessError::Write(error));
                }
                tokio::task::yield_now().await;
            }
            Ok(())
        };

        // Write and read concurrently, because either pipe may be full.
        let (written, answer) = tokio::join!(timeout_at(deadline, writing), self.answer(id, deadline));
        self.stdin = stdin;

        match (answer, written) {
            (Ok(body), _) => Ok(body),
            // Prefer the most specific error: invalid output, then a failed write, then silence.
            (Err(ProcessError::Exited | ProcessError::TimedOut), Ok(Err(error))) | (Err(error), _) => {
                Err(self.with_stderr(error))
            }
        }
    }

    /// Waits for the response with this ID.
    pub(crate) async fn answer(&mut self, id: CallId, deadline: Instant) -> Result<Body, ProcessError> {
        loop {
            if let Some(body) = self.output.replies.remove(&id) {
                return Ok(body);
            }

            match timeout_at(deadline, self.output.read()).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return Err(ProcessError::Exited),
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(ProcessError::TimedOut),
            }
        }
    }

    pub(crate) fn unrequested_ids(&self) -> Vec<CallId> {
        self.output.replies.keys().copied().collect()
    }

    /// Writes without waiting for a response.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), ProcessError> {
        match &mut self.stdin {
            Some(pipe) => pipe.write_all(bytes).await.map_err(ProcessError::Write),
            None => Err(ProcessError::InputClosed),
        }
    }

    /// Fails if the process wrote a line that would confuse Orchard, which takes the next line for the
    /// response.
    pub(crate) fn check_lines(&self) -> Result<(), CaseOutcome> {
        match self.output.wrong_line {
            Some(what) => {
                Err(CaseOutcome::StopsOrchard(format!("the provider wrote {what} to standard output")))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn remarks(&self) -> &[String] {
        &self.output.remarks
    }

    /// Closes the input, waits until the process exits, and returns how it ended.
    pub(crate) async fn end(mut self, timeout: Duration) -> Result<TestedExit, ProcessError> {
        self.stdin = None;
        let deadline = Instant::now() + timeout;

        loop {
            tokio::select! {
                succeeded = self.leader.exited() => {
                    return match succeeded {
                        Ok(true) => Ok(TestedExit::Success),
                        Ok(false) => Ok(TestedExit::Other(self.leader.how_it_ended())),
                        Err(error) => Err(ProcessError::Wait(error)),
                    };
                }
                // Keep reading, so that a full pipe doesn't block its exit.
                read = self.output.read(), if self.output.is_open() => { read?; }
                () = sleep_until(deadline) => {
                    return Err(self.with_stderr(ProcessError::StillRunning(timeout)));
                }
            }
        }
    }

    fn with_stderr(&self, error: ProcessError) -> ProcessError {
        let last_stderr = String::from_utf8_lossy(&self.output.last_stderr);
        match last_stderr.lines().rev().find(|line| !line.trim().is_empty()) {
            Some(last) => {
                ProcessError::WithStderr { source: Box::new(error), line: printable(last.as_bytes()) }
            }
            None => error,
        }
    }
}

impl ProcessOutput {
    const fn is_open(&self) -> bool {
        self.stdout.is_some() || self.stderr.is_some()
    }

    /// Reads from standard output or standard error, whichever is ready. Returns false once both have ended.
    async fn read(&mut self) -> Result<bool, ProcessError> {
        if !self.is_open() {
            return Ok(false);
        }

        let mut out = vec![0; READ_BYTES];
        let mut err = vec![0; READ_BYTES];
        tokio::select! {
            read = read_some(&mut self.stdout, &mut out) => {
                self.add_stdout(out.get(..read).unwrap_or_default())?;
                if read == 0 {
                    self.stdout = None;
                }
            }
            read = read_some(&mut self.stderr, &mut err) => {
                self.last_stderr.extend_from_slice(err.get(..read).unwrap_or_default());
                let surplus = self.last_stderr.len().saturating_sub(STDERR_TAIL);
                self.last_stderr.drain(..surplus);
                if read == 0 {
                    self.stderr = None;
                }
            }
        }
        Ok(self.is_open())
    }

    /// Decodes the lines that these bytes complete, and stores the responses among them.
    fn add_stdout(&mut self, bytes: &[u8]) -> Result<(), ProcessError> {
        self.lines.push(bytes);
        while let Some(line) = self.lines.next_line() {
            let line = line?;
            let decoded = decode(&line, &LIMITS).map_err(|source| ProcessError::Frame {
                source,
                excerpt: excerpt(&line, &Mask::default()),
            })?;
            self.remarks.extend(decoded.warnings.iter().map(ToString::to_string));

            let wrong = match decoded.value {
                _ if line.starts_with("\u{feff}".as_bytes()) => Some("a byte-order mark"),
                Frame::Blank => Some("a blank line"),
                Frame::Dropped => Some("a message without an id"),
                Frame::Reply(_) | Frame::Progress(_) => None,
            };
            self.wrong_line = self.wrong_line.or(wrong);

            let Frame::Reply(Reply { id, body }) = decoded.value else { continue };
            let earlier = self.replies.insert(id, body);
            if earlier.is_some() {
                return Err(ProcessError::AnsweredTwice(id));
            }
        }
        Ok(())
    }
}
