//! What a provider reports: events for the log and the metrics, its state, a trace of its frames, and the
//! lines on its standard error, which are masked and limited in length and rate.
//!
//! A line is masked before it is kept or logged. The last lines are kept to explain errors, even those that
//! the rate limit keeps out of the log.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_common::child::printable;
use quartermaster_kit::provider::{Level, Lines, LogReader, Overlong, Value};
use quartermaster_kit::time::rounded;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::call::CallError;
use super::session::Masks;

/// The number of a process, counted from 1 for each runner.
pub(crate) type ProcessId = u64;

/// An event of a provider. All texts are masked and safe to log.
#[derive(Debug, Clone)]
pub enum ProviderEvent {
    /// A process wrote this line to standard error.
    Log(ProcessId, LogLine),
    Ready(ProcessId),
    Warning(ProcessId, String),
    /// An answer arrived after its call was given up.
    LateAnswer(ProcessId),
    /// A process wrote a line that is not a frame, or a reply that fits no request.
    BadFrame(ProcessId),
    /// A process crashed or never became ready. The next one starts after this delay at the earliest.
    Crashed(ProcessId, CallError, Duration),
    /// A process was replaced because a call could not be cancelled.
    Replaced(ProcessId, String),
    /// A process ended regularly.
    Ended(ProcessId),
    /// The provider is disabled for a while.
    Failed(CallError),
    Called(CallEnded),
    /// Bytes read and written.
    Transferred(u64, u64),
    Load(Load),
}

impl ProviderEvent {
    pub fn log(&self, provider: &str) {
        match self {
            Self::Log(process, line) => log_line(provider, *process, line),
            Self::Ready(process) => tracing::info!(provider, process, "Provider is ready"),
            Self::Warning(process, what) => tracing::warn!(provider, process, "Provider: {what}"),
            Self::LateAnswer(process) => {
                tracing::warn!(provider, process, "Provider answered a call that had already timed out");
            }
            Self::Crashed(process, error, delay) => {
                let why = error.message();
                tracing::error!(provider, process, backoff = rounded(*delay), "Provider crashed: {why}");
            }
            Self::Replaced(process, why) => {
                tracing::warn!(provider, process, "Provider process is being replaced: {why}");
            }
            Self::Ended(process) => tracing::info!(provider, process, "Provider process exited"),
            Self::Failed(error) => {
                tracing::error!(provider, "Provider failed and is temporarily disabled: {}", error.error);
            }
            Self::Called(call) => {
                let (action, code) = (call.action.as_str(), call.code);
                tracing::debug!(provider, action, code, "{} took {}", call.method, rounded(call.took));
            }
            Self::BadFrame(_) | Self::Transferred(..) | Self::Load(_) => {}
        }
    }
}

/// A line about a server has the server's name as its component.
fn log_line(provider: &str, process: ProcessId, line: &LogLine) {
    macro_rules! log {
        ($level:ident) => {
            match line.about.as_deref() {
                Some(about) => {
                    tracing::$level!(component = about, host = about, provider, process, "{}", line.text);
                }
                None => tracing::$level!(provider, process, "{}", line.text),
            }
        };
    }

    match line.level {
        Level::Trace => log!(trace),
        Level::Debug => log!(debug),
        Level::Info => log!(info),
        Level::Warn => log!(warn),
        Level::Error => log!(error),
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    pub ready: usize,
    /// Calls in the queue.
    pub queued: usize,
    /// Calls sent to a process and not answered yet.
    pub open: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallEnded {
    /// The method name of the protocol.
    pub method: &'static str,
    pub action: String,
    /// `ok` or the error code. Codes that only the provider defines are reported as `other`.
    pub code: &'static str,
    /// Time in the queue, until the call was sent.
    pub waited: Duration,
    /// Time from sending the call to its end.
    pub took: Duration,
}

/// Receives the events. Called on the runner's thread; must not block.
pub type ProviderSink = Arc<dyn Fn(ProviderEvent) + Send + Sync>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProviderSnapshot {
    pub ready: usize,
    pub queued: usize,
    /// Calls sent to a process and not answered yet.
    pub open: usize,
    pub started: u64,
    /// Why the provider is disabled at present, if it has failed.
    pub failure: Option<String>,
}

/// A frame between a runner and one of its processes, for debugging.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceLine {
    /// Time since the start of the runner.
    pub at: Duration,
    /// The process it was sent to or came from.
    pub process: ProcessId,
    /// True if we sent it.
    pub ours: bool,
    /// The frame without the newline; secrets are masked.
    pub frame: String,
}

/// Receives the frames. Called on the runner's thread; must not block for long.
pub type TraceSink = Arc<dyn Fn(TraceLine) + Send + Sync>;

/// Maximum number of bytes read at once.
const CHUNK: usize = 64 * 1024;
/// The longest line, in bytes; longer ones are split.
// limit: a message from a provider: log lines are split at {bytes}
const MAX_LINE: usize = 64 * 1024;
const MAX_LINES_PER_SECOND: u32 = 1_000;
const SECOND: Duration = Duration::from_secs(1);
/// Number of recent lines kept for errors.
const TAIL: usize = 40;
/// In characters. Errors show a shorter part, so that a secret that crosses the end of that part can still be
/// masked.
const MAX_TAIL_LINE: usize = 2048;

/// If a line is a JSON object, this member names the host it is about.
const HOST_FIELD: &str = "host";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    pub level: Level,
    /// The text, with secrets masked and control characters removed.
    pub text: String,
    /// The host or other subject, if the line names one or exactly one call was open on the process.
    pub about: Option<Arc<str>>,
    /// How many lines the rate limit has suppressed, if this line reports that. Otherwise 0.
    pub dropped: u64,
}

/// Reads standard error until it ends, and calls `emit` with each line to log.
pub(crate) async fn read_log(
    mut pipe: impl AsyncRead + Unpin,
    stderr: &RefCell<Stderr>,
    mut emit: impl FnMut(LogLine),
) {
    let now = || tokio::time::Instant::now().into_std();
    let mut chunk = vec![0; CHUNK];
    loop {
        let drop_report_time = stderr.borrow().drop_report_time();
        // If lines were dropped and nothing follows, the number of dropped lines must still be logged.
        let read = match drop_report_time {
            Some(drop_report_time) => {
                tokio::time::timeout_at(drop_report_time.into(), pipe.read(&mut chunk)).await
            }
            None => Ok(pipe.read(&mut chunk).await),
        };

        let Ok(read) = read else {
            stderr.borrow_mut().report_dropped_if_due(now(), &mut emit);
            continue;
        };

        let bytes = chunk.get(..read.unwrap_or(0)).unwrap_or_default();
        if bytes.is_empty() {
            return stderr.borrow_mut().finish(now(), &mut emit);
        }
        stderr.borrow_mut().push(bytes, now(), &mut emit);

        // Heavy output must not keep other futures from running.
        tokio::task::yield_now().await;
    }
}

/// Turns the bytes of one process's standard error into lines. Does no I/O.
#[derive(Debug)]
pub(super) struct Stderr {
    lines: Lines,
    reader: LogReader,
    masks: Masks,
    prefix: String,
    /// The last lines, each with what it is about.
    tail: VecDeque<(Option<Arc<str>>, String)>,
    /// What the only open call is for, such as a server's name.
    about: Option<Arc<str>>,
    has_partial_line: bool,
    /// The partial line began before `about` changed.
    is_line_mixed: bool,
    /// The start of the second in which lines are counted for the rate limit.
    window_start: Option<Instant>,
    lines_in_window: u32,
    dropped: u64,
}

impl Stderr {
    pub(super) fn new(provider: &str, masks: Masks) -> Self {
        Self {
            lines: Lines::new(MAX_LINE, Overlong::Split),
            reader: LogReader::default(),
            masks,
            prefix: format!("[{provider}] "),
            tail: VecDeque::new(),
            about: None,
            has_partial_line: false,
            is_line_mixed: false,
            window_start: None,
            lines_in_window: 0,
            dropped: 0,
        }
    }

    /// Handles the next bytes; calls `emit` with each line to log.
    fn push(&mut self, bytes: &[u8], now: Instant, emit: &mut impl FnMut(LogLine)) {
        self.lines.push(bytes);
        self.has_partial_line = !bytes.ends_with(b"\n");
        let lines: Vec<_> = std::iter::from_fn(|| self.lines.next_line()?.ok()).collect();
        for (index, line) in lines.iter().enumerate() {
            // Masking takes most of the time, and is wasted on a line that is neither logged nor kept.
            if lines.len() - index > TAIL && self.is_over_limit(now) {
                let event = self.reader.read(line);
                let has_fields = event.fields.keys().any(|name| name != HOST_FIELD);
                self.dropped += u64::from(has_fields || !event.message.is_empty());
                self.is_line_mixed = false;
            } else {
                self.handle_line(line, now, emit);
            }
        }
    }

    fn is_in_window(&self, now: Instant) -> bool {
        self.window_start.is_some_and(|window_start| now.saturating_duration_since(window_start) < SECOND)
    }

    fn is_over_limit(&self, now: Instant) -> bool {
        self.lines_in_window >= MAX_LINES_PER_SECOND && self.is_in_window(now)
    }

    /// When to report dropped lines, even if no more output follows.
    fn drop_report_time(&self) -> Option<Instant> {
        self.window_start
            .filter(|_| self.dropped > 0)
            .and_then(|window_start| window_start.checked_add(SECOND))
    }

    fn report_dropped_if_due(&mut self, now: Instant, emit: &mut impl FnMut(LogLine)) {
        if self.drop_report_time().is_some_and(|drop_report_time| now >= drop_report_time) {
            self.report_dropped(emit);
        }
    }

    /// Handles the end of the stream.
    fn finish(&mut self, now: Instant, emit: &mut impl FnMut(LogLine)) {
        while let Some(Ok(line)) = self.lines.finish() {
            self.handle_line(&line, now, emit);
        }
        self.report_dropped(emit);
    }

    /// Says what the next lines are about, unless they say so themselves.
    pub(crate) fn attribute_to(&mut self, about: Option<Arc<str>>) {
        self.is_line_mixed |= self.has_partial_line && about != self.about;
        self.about = about;
    }

    pub(super) fn forget_lines_about(&mut self, subject: &str) {
        self.tail.retain(|(about, _)| about.as_deref() != Some(subject));
    }

    /// The last lines, or with a subject those that are known to be about it.
    pub(super) fn last_lines(&self, subject: Option<&str>) -> Vec<String> {
        let lines = self.tail.iter().filter(|(about, _)| subject.is_none() || about.as_deref() == subject);
        lines.map(|(_, text)| text.clone()).collect()
    }

    fn handle_line(&mut self, line: &[u8], now: Instant, emit: &mut impl FnMut(LogLine)) {
        let event = self.reader.read(line);
        let mut text = event.message;

        let about = event.fields.get(HOST_FIELD).and_then(Value::as_str);
        let about = about.map(|about| Arc::from(printable(self.masks.text(about).as_bytes())));
        for (name, value) in event.fields.iter().filter(|(name, _)| *name != HOST_FIELD || about.is_none()) {
            let value = value.as_str().map_or_else(|| Value::to_json(value), str::to_owned);
            text = format!("{text} {name}={value}");
        }

        let is_mixed = std::mem::take(&mut self.is_line_mixed);
        let about = about.or_else(|| self.about.clone().filter(|_| !is_mixed));

        let text = printable(self.masks.text(&text).as_bytes());
        if text.is_empty() {
            return;
        }

        let text = format!("{}{text}", self.prefix);
        if self.tail.len() == TAIL {
            self.tail.pop_front();
        }
        self.tail.push_back((about.clone(), text.chars().take(MAX_TAIL_LINE).collect()));

        if !self.is_in_window(now) {
            self.window_start = Some(now);
            self.lines_in_window = 0;
            self.report_dropped(emit);
        }

        self.lines_in_window += 1;
        if self.lines_in_window > MAX_LINES_PER_SECOND {
            self.dropped += 1;
        } else {
            emit(LogLine { level: event.level, text, about, dropped: 0 });
        }
    }

    fn report_dropped(&mut self, emit: &mut impl FnMut(LogLine)) {
        if self.dropped > 0 {
            let dropped = std::mem::take(&mut self.dropped);
            let text = format!("{}… {dropped} more lines not logged", self.prefix);
            emit(LogLine { level: Level::Warn, text, about: self.about.clone(), dropped });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_a_flood_is_logged_or_counted() {
        let lines = [
            ("plain text", 1_500),
            (r#"{"level":"info","msg":"","zone":"example.test"}"#, 1_500),
            (r#"{"level":"info","msg":"","host":"web1"}"#, 0),
            ("", 0),
        ];
        for (line, expected) in lines {
            let (mut stderr, now) = (Stderr::new("dns", Masks::default()), Instant::now());
            let flood = "first\n".repeat(1_000) + &format!("{line}\n").repeat(1_500);
            let mut logged = Vec::new();
            stderr.push(flood.as_bytes(), now, &mut |line| logged.push(line.dropped));
            stderr.finish(now, &mut |line| logged.push(line.dropped));
            assert_eq!(logged.iter().filter(|dropped| **dropped == 0).count(), 1_000, "{line}");
            assert_eq!(logged.iter().sum::<u64>(), expected, "{line}");
        }
    }
}
