//! Messages between host and provider, one per line: what all have in common, and how a host decodes them.
//!
//! Names that begin with `x_` or `x/` are our extensions. The others are defined by Orchard. Size and nesting
//! are checked before a frame is built, and before a line is parsed.
//!
//! Messages are taken from a [`Value`] instead of being derived. A line must become one anyway, which keeps all
//! digits and only warns about repeated names, and the type of a result is only known once its call is found.

pub(super) mod error;
pub(super) mod reply;
pub(super) mod request;

use std::fmt;

use zeroize::Zeroizing;

use super::json::{JsonStyle, Parsed, Part, measure, parse, write};
use super::{Body, DoneState, HostCode, Limits, Members, Progress, ProviderError, Reply, SyntaxError, Value};
use crate::json::JsonError;
use crate::text::escape_bounded;

/// The id of a call. Unique within a provider process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub i64);

impl fmt::Display for CallId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

impl CallId {
    /// Ids must be JSON integers: no strings, fractions or exponents.
    fn from_wire(value: &Value) -> Option<Self> {
        value.as_number()?.as_str().parse().ok().map(Self)
    }
}

/// A message as a line, including the line feed. Wiped when dropped.
pub type EncodedFrame = Zeroizing<Vec<u8>>;

/// Why a message couldn't be encoded. Nothing was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The line would exceed [`Limits::max_bytes`].
    #[error("the protocol message was not sent, because it has {size} bytes, more than the limit of {limit}")]
    TooLarge {
        /// Bytes, without the line feed.
        size: usize,
        /// Bytes.
        limit: usize,
    },
    /// The message would exceed [`Limits::max_depth`].
    #[error(
        "the protocol message was not sent, because it is nested {depth} levels deep, more than the limit \
        of {limit}"
    )]
    TooDeep {
        /// Its nesting, including the objects around the values.
        depth: usize,
        /// The maximum nesting.
        limit: usize,
    },
}

impl From<EncodeError> for ProviderError {
    fn from(error: EncodeError) -> Self {
        Self::new(HostCode::FrameTooLarge, error.to_string()).with_state(DoneState::None)
    }
}

/// Encodes an object with these fields as a line.
fn encode_frame(fields: Vec<(&str, Part<'_>)>, limits: &Limits) -> Result<EncodedFrame, EncodeError> {
    let frame = Part::Fields(fields);
    let (size, depth) = measure(&frame);
    if size > limits.max_bytes {
        return Err(EncodeError::TooLarge { size, limit: limits.max_bytes });
    }
    if depth > limits.max_depth {
        return Err(EncodeError::TooDeep { depth, limit: limits.max_depth });
    }

    let mut text = write(&frame, JsonStyle::Message, 1);
    text.push('\n');
    Ok(Zeroizing::new(std::mem::take(&mut *text).into_bytes()))
}

/// A line from a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Only white space.
    Blank,
    /// The result or the error of a call. The host must check whether it has sent that call.
    Reply(Reply),
    /// The progress of a running call. The host must check whether the provider may send it.
    Progress(Progress),
    /// A message without id and with an unknown method. A warning contains the method.
    Dropped,
}

/// Why a line is not a valid message, or a reply doesn't match any call. Doesn't repeat the line; use
/// [`excerpt`](super::excerpt) to show its start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The line exceeds the maximum length.
    #[error("received a line of more than {limit} bytes")]
    TooLarge {
        /// Bytes.
        limit: usize,
    },
    /// The line exceeds [`Limits::max_items`].
    #[error("received a line with more than {limit} values")]
    TooMany {
        /// Maximum number of values.
        limit: usize,
    },
    /// The line is binary data, or text in another encoding.
    #[error("the line is not UTF-8 at byte {offset}")]
    NotUtf8 {
        /// Offset of the first invalid byte.
        offset: usize,
    },
    /// The line is text that can't be parsed, such as a banner.
    #[error("the line is not JSON: {0}")]
    NotJson(SyntaxError),
    /// The line is valid JSON, but every message must be an object.
    #[error("the line is {found}, not an object")]
    NotObject {
        /// What it is instead, as [`Value::kind`] names it.
        found: &'static str,
    },
    /// The id is not a 64-bit integer.
    #[error("the message id is {found}, not a 64-bit integer")]
    BadId {
        /// What it is instead, as [`Value::kind`] names it.
        found: &'static str,
    },
    /// A reply without an id.
    #[error("received a response without an id")]
    NoId,
    /// The provider sent a request, but only the host can do that.
    #[error("received a request with id {id}, but providers cannot send requests")]
    UnexpectedRequest {
        /// The id that the provider gave its request.
        id: CallId,
    },
    /// The error in a reply has the wrong format.
    #[error("the field `{member}` has the wrong type in the error response to call {id}")]
    BadError {
        /// The id of the call.
        id: CallId,
        /// The invalid member, or `error` for the whole object.
        member: &'static str,
    },
    /// A reply to a call that was never sent.
    #[error("received a response to call {id}, which was never sent")]
    NotIssued {
        /// The id in the reply.
        id: CallId,
    },
    /// The result doesn't match the called method.
    #[error("{0}")]
    BadResult(String),
}

impl FrameError {
    /// The matching error code.
    pub const fn code(&self) -> HostCode {
        match self {
            Self::TooLarge { .. } | Self::TooMany { .. } => HostCode::FrameTooLarge,
            _ => HostCode::BadFrame,
        }
    }

    /// Whether the line isn't part of the protocol at all, such as a banner or a log line. With the setting
    /// `stray_stdout: log`, such lines are tolerated.
    pub const fn is_stray(&self) -> bool {
        matches!(self, Self::NotUtf8 { .. } | Self::NotJson(_) | Self::NotObject { .. })
    }
}

impl From<FrameError> for ProviderError {
    fn from(error: FrameError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

impl From<SyntaxError> for FrameError {
    fn from(error: SyntaxError) -> Self {
        match error {
            SyntaxError::Limit(JsonError::TooLarge { limit, .. }) => Self::TooLarge { limit },
            SyntaxError::Limit(JsonError::TooMany { limit }) => Self::TooMany { limit },
            other => Self::NotJson(other),
        }
    }
}

/// Decodes a line from a provider, with or without its line end. A byte order mark is ignored.
///
/// # Errors
/// [`FrameError`]. The host must end the session, unless it tolerates stray lines.
pub fn decode(line: &[u8], limits: &Limits) -> Result<Decoded<Frame>, FrameError> {
    let Some((members, mut warnings)) = parse_line_members(line, limits)? else {
        return Ok(Decoded::new(Frame::Blank));
    };
    let frame = frame_from_members(members, &mut warnings)?;
    Ok(Decoded { value: frame, warnings })
}

/// Parses the JSON object on a line. Returns `None` for a blank line.
fn parse_line_members(line: &[u8], limits: &Limits) -> Result<Option<(Members, Vec<Warning>)>, FrameError> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);

    if line.len() > limits.max_bytes {
        return Err(FrameError::TooLarge { limit: limits.max_bytes });
    }
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }

    let text =
        std::str::from_utf8(line).map_err(|error| FrameError::NotUtf8 { offset: error.valid_up_to() })?;
    let Parsed { value, repeated_name, has_replaced_surrogate } = parse(text, limits)?;
    let Value::Object(members) = value else { return Err(FrameError::NotObject { found: value.kind() }) };

    let mut warnings: Vec<Warning> =
        repeated_name.map(|name| Warning::Repeated { name }).into_iter().collect();
    warnings.extend(has_replaced_surrogate.then_some(Warning::Replaced));
    Ok(Some((members, warnings)))
}

fn frame_from_members(mut members: Members, warnings: &mut Vec<Warning>) -> Result<Frame, FrameError> {
    let result = members.remove("result");
    // Like in Go, an error that is null counts as missing.
    let error = members.remove("error").filter(|error| !error.is_null());

    let Some(id) = members.get("id") else {
        if result.is_some() || error.is_some() {
            return Err(FrameError::NoId);
        }
        return Ok(notification(&members, warnings));
    };

    let id = CallId::from_wire(id).ok_or(FrameError::BadId { found: id.kind() })?;
    let body = match (result, error) {
        // If both are set, the error has priority.
        (_, Some(error)) => ProviderError::from_wire(&error, warnings)
            .map(|error| Body::Error(Box::new(error)))
            .map_err(|member| FrameError::BadError { id, member })?,
        (Some(result), None) => Body::Result(result),
        (None, None) if members.contains_key("method") => {
            return Err(FrameError::UnexpectedRequest { id });
        }
        (None, None) => Body::Result(Value::Null),
    };
    Ok(Frame::Reply(Reply { id, body }))
}

fn notification(members: &Members, warnings: &mut Vec<Warning>) -> Frame {
    let method = members.get("method").and_then(Value::as_str);
    match method {
        Some("x/progress") => {
            if let Some(progress) = members.get("params").and_then(Progress::from_params) {
                return Frame::Progress(progress);
            }
            warnings.push(Warning::Ignored { member: "x/progress" });
        }
        Some(method) => warnings.push(Warning::Dropped { method: format!("`{}`", shown(method)) }),
        None => warnings.push(Warning::Dropped { method: "absent".to_owned() }),
    }
    Frame::Dropped
}

/// Something that was accepted although it violates the protocol. Should be logged once per kind and
/// provider.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Warning {
    /// A name is repeated in an object. The last value counts.
    #[error("`{name}` is set twice in one object; the last value is used")]
    Repeated {
        /// Escaped and shortened.
        name: String,
    },
    /// An incomplete surrogate pair was replaced with U+FFFD.
    #[error("an incomplete Unicode surrogate pair in a string was replaced with U+FFFD")]
    Replaced,
    /// An extension member (`x_…`) has an unknown format and was ignored.
    #[error("`{member}` has an unknown format and was ignored")]
    Ignored {
        /// Its name, or `x/progress` for a whole progress report.
        member: &'static str,
    },
    /// A result has this member instead of `outputs`.
    #[error("the response has no `outputs`; its field `{name}` is ignored")]
    MissingOutputs {
        /// Escaped and shortened.
        name: String,
    },
    /// A message without id and with an unknown method was ignored.
    #[error("a protocol message without an id was ignored (method: {method})")]
    Dropped {
        /// Escaped and shortened; `absent` if there is none.
        method: String,
    },
    /// A problem in the schema.
    #[error("{place}: {message}")]
    Schema {
        /// Such as `config.retries`.
        place: String,
        /// What is wrong there.
        message: String,
    },
    /// An undo doesn't match the schema.
    #[error("the returned undo action is `{action}`, {what}")]
    BadUndo {
        /// Escaped and shortened.
        action: String,
        /// The mismatch, as the end of a sentence: `which the schema does not declare`.
        what: String,
    },
}

/// A decoded value, and deviations that were tolerated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded<T> {
    /// It can be used even if there are warnings.
    pub value: T,
    /// What the sender should correct, for the caller to log.
    pub warnings: Vec<Warning>,
}

impl<T> Decoded<T> {
    /// A value without warnings.
    pub const fn new(value: T) -> Self {
        Self { value, warnings: Vec::new() }
    }

    /// Converts the value and keeps the warnings.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Decoded<U> {
        Decoded { value: change(self.value), warnings: self.warnings }
    }
}

/// Escapes and shortens a received name for log messages.
pub(super) fn shown(name: &str) -> String {
    escape_bounded(name, 60)
}
