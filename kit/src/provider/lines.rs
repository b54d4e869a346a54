//! Splits the output of a provider into lines of limited length, and parses those on stderr. Only a line feed
//! ends a line.

use bytes::{Bytes, BytesMut};

use super::json::parse;
use super::{FrameError, Limits, Members, Value};

/// What to do with a line that exceeds the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlong {
    /// Return an error and ignore everything after it.
    Refuse,
    /// Split it into pieces of the maximum length.
    Split,
}

/// Splits received chunks into lines. Buffers at most the maximum length of a line plus one chunk.
///
/// ```
/// use quartermaster_kit::provider::{Lines, Overlong};
/// let mut lines = Lines::new(16, Overlong::Refuse);
/// lines.push(b"one\r\ntw");
/// assert_eq!(lines.next_line().unwrap().unwrap(), "one");
/// assert!(lines.next_line().is_none());
/// lines.push(b"o\n");
/// assert_eq!(lines.next_line().unwrap().unwrap(), "two");
/// lines.push(b"a line of seventeen");
/// assert!(lines.next_line().unwrap().is_err());
/// ```
#[derive(Debug)]
pub struct Lines {
    buffer: BytesMut,
    /// Number of bytes at the start of the buffer that are known to contain no line feed.
    scanned: usize,
    limit: usize,
    overlong: Overlong,
    refused: bool,
}

impl Lines {
    /// `limit` is the maximum length of a line in bytes, without its end (a line feed, optionally after a
    /// carriage return).
    pub fn new(limit: usize, overlong: Overlong) -> Self {
        Self { buffer: BytesMut::new(), scanned: 0, limit: limit.max(1), overlong, refused: false }
    }

    /// Adds received bytes. After an error they are discarded.
    pub fn push(&mut self, bytes: &[u8]) {
        if !self.refused {
            self.buffer.extend_from_slice(bytes);
        }
    }

    /// Returns the next complete line without its end, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`FrameError::TooLarge`], once, as soon as a line exceeds the limit.
    pub fn next_line(&mut self) -> Option<Result<Bytes, FrameError>> {
        // Only search up to the limit and a carriage return. This avoids searching a long line again and
        // again.
        let search_end = self.buffer.len().min(self.limit + 2);
        let unscanned = self.buffer.get(self.scanned..search_end).unwrap_or_default();
        let end = unscanned.iter().position(|byte| *byte == b'\n').map(|at| self.scanned + at);

        // A carriage return is part of the line's end, so it doesn't count towards the limit.
        let is_within_limit = |end: usize| {
            end <= self.limit || (end == self.limit + 1 && self.buffer.get(self.limit) == Some(&b'\r'))
        };

        match end {
            Some(end) if is_within_limit(end) => Some(Ok(self.take_line(end, 1))),
            None if self.buffer.is_empty() || is_within_limit(self.buffer.len()) => {
                self.scanned = self.buffer.len();
                None
            }
            _ if self.overlong == Overlong::Split => Some(Ok(self.take_line(self.split_offset(), 0))),
            _ => Some(self.refuse()),
        }
    }

    /// Returns the rest of the input after the last line feed, or `None` if there is none. Call this at the
    /// end of the input.
    ///
    /// # Errors
    /// [`FrameError::TooLarge`].
    pub fn finish(&mut self) -> Option<Result<Bytes, FrameError>> {
        if let Some(line) = self.next_line() {
            return Some(line);
        }
        (!self.buffer.is_empty()).then(|| Ok(self.take_line(self.buffer.len(), 0)))
    }

    /// Number of buffered bytes.
    pub fn held(&self) -> usize {
        self.buffer.len()
    }

    /// Removes `end` bytes and the line feed after them. A final carriage return is dropped before a line
    /// feed and at the end of the input, but not where a long line is split.
    fn take_line(&mut self, end: usize, line_feed_length: usize) -> Bytes {
        let mut line = self.buffer.split_to((end + line_feed_length).min(self.buffer.len()));
        line.truncate(end);
        if line.last() == Some(&b'\r') && (line_feed_length > 0 || self.buffer.is_empty()) {
            line.truncate(end.saturating_sub(1));
        }

        self.scanned = 0;
        line.freeze()
    }

    /// Where to split a line that is too long: at the limit, or up to three bytes before it to avoid
    /// splitting a character.
    fn split_offset(&self) -> usize {
        let continues = |at: usize| self.buffer.get(at).is_some_and(|byte| byte & 0xc0 == 0x80);
        let mut places = (self.limit.saturating_sub(3).max(1)..=self.limit).rev();
        places.find(|at| !continues(*at)).unwrap_or(self.limit)
    }

    fn refuse(&mut self) -> Result<Bytes, FrameError> {
        self.refused = true;
        self.buffer = BytesMut::new();
        self.scanned = 0;
        Err(FrameError::TooLarge { limit: self.limit })
    }
}

/// The severity of a log line, in ascending order. Names are read without regard to case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// `trace`, or a numeric level below 20.
    Trace,
    /// `debug`, or a numeric level from 20 to 29.
    Debug,
    /// The default.
    Info,
    /// `warn` or `warning`, or a numeric level from 40 to 49.
    Warn,
    /// `error`, `err`, `fatal`, `critical` or `panic`, or a numeric level of 50 or more.
    Error,
}

/// A parsed line of stderr.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEvent {
    /// A line that names none has [`Level::Info`], or [`Level::Error`] during a panic.
    pub level: Level,
    /// Not escaped.
    pub message: String,
    /// Other members of a JSON line.
    pub fields: Members,
}

/// Parses the log of one process: JSON objects with `level` and `msg`, prefixes such as `[WARN]`, and panics
/// of Go and Rust. All other lines are treated as plain text.
///
/// ```
/// use quartermaster_kit::provider::{Level, LogReader};
/// let mut log = LogReader::default();
/// let event = log.read(br#"{"level":"warn","msg":"slow zone","zone":"example.test"}"#);
/// assert_eq!((event.level, event.message.as_str()), (Level::Warn, "slow zone"));
/// assert_eq!(log.read(b"[ERROR] no route").message, "no route");
/// ```
#[derive(Debug, Default)]
pub struct LogReader {
    /// Set after the start of a panic. The following lines are also errors, until one has its own level.
    in_panic: bool,
}

impl LogReader {
    /// Parses the next line, with or without its line end. Invalid UTF-8 is replaced with U+FFFD.
    pub fn read(&mut self, line: &[u8]) -> LogEvent {
        let text = String::from_utf8_lossy(line);
        let text = text.trim_end_matches(['\r', '\n']);

        if let Some(event) = parse_json_line(text).or_else(|| parse_prefixed_line(text)) {
            self.in_panic = false;
            return event;
        }

        self.in_panic |= starts_panic(text);
        let level = if self.in_panic { Level::Error } else { Level::Info };
        LogEvent { level, message: text.to_owned(), fields: Members::new() }
    }
}

/// Parses a JSON line. Lines that exceed [`Limits::EVENT`] are treated as plain text.
fn parse_json_line(text: &str) -> Option<LogEvent> {
    if !text.trim_ascii_start().starts_with('{') {
        return None;
    }

    let Value::Object(mut fields) = parse(text, &Limits::EVENT).ok()?.value else { return None };
    let level = match fields.get("level")? {
        Value::String(name) => Level::from_name(name)?,
        // Some loggers use numbers: 30 is info, 40 is warn.
        Value::Number(number) => Level::from_number(number.as_u64()?),
        _ => return None,
    };
    let message = fields.get("msg")?.as_str()?.to_owned();

    fields.remove("level");
    fields.remove("msg");
    Some(LogEvent { level, message, fields })
}

/// Parses `[WARN] …`.
fn parse_prefixed_line(text: &str) -> Option<LogEvent> {
    let (name, rest) = text.trim_ascii_start().strip_prefix('[')?.split_once(']')?;
    let level = Level::from_name(name.trim_ascii())?;
    Some(LogEvent { level, message: rest.trim_ascii_start().to_owned(), fields: Members::new() })
}

fn starts_panic(text: &str) -> bool {
    let rust = text.starts_with("thread '") && text.contains("panicked at");
    rust || ["panic: ", "fatal error: ", "runtime error: "].iter().any(|start| text.starts_with(start))
}

impl Level {
    fn from_name(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "trace" => Some(Self::Trace),
            "debug" => Some(Self::Debug),
            "info" | "notice" => Some(Self::Info),
            "warn" | "warning" => Some(Self::Warn),
            "error" | "err" | "fatal" | "critical" | "panic" => Some(Self::Error),
            _ => None,
        }
    }

    const fn from_number(number: u64) -> Self {
        match number {
            0..20 => Self::Trace,
            20..30 => Self::Debug,
            30..40 => Self::Info,
            40..50 => Self::Warn,
            _ => Self::Error,
        }
    }
}
