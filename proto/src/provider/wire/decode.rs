//! Decodes the lines that a provider writes to stdout.

use crate::{
    json::{JsonError, Limits},
    provider::values::{Members, Parsed, SyntaxError, Value, parse},
    text::escape_bounded,
};

use super::{
    error::{HostCode, ProviderError},
    names,
    notification::{Progress, id_of},
    reply::{Body, Reply},
    request::CallId,
};

/// A line from a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Only white space.
    Blank,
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
    #[error("a line of more than {limit} bytes")]
    TooLarge {
        /// Bytes.
        limit: usize,
    },
    #[error("a line with more than {limit} values")]
    TooMany {
        /// Maximum number of values.
        limit: usize,
    },
    #[error("the line is not UTF-8 at byte {offset}")]
    NotUtf8 {
        /// Offset of the first invalid byte.
        offset: usize,
    },
    #[error("the line is not JSON: {0}")]
    NotJson(SyntaxError),
    #[error("the line is {found}, not an object")]
    NotObject { found: &'static str },
    /// The id is not a 64-bit integer.
    #[error("the id is {found}, not a 64-bit integer")]
    BadId { found: &'static str },
    /// A reply without an id.
    #[error("a response without an id")]
    NoId,
    /// The provider sent a request, but only the host can do that.
    #[error("a request with id {id}, but only the host can send requests")]
    UnexpectedRequest { id: CallId },
    /// The error in a reply has the wrong format.
    #[error("in the error of call {id}, `{member}` has the wrong type")]
    BadError {
        /// The id of the call.
        id: CallId,
        /// The invalid member, or `error` for the whole object.
        member: &'static str,
    },
    /// A reply to a call that was never sent.
    #[error("a response to call {id}, which was never sent")]
    NotIssued { id: CallId },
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

    /// Whether the line isn't part of the protocol at all, such as a banner or a log line. With `stray_stdout: log`, such lines
    /// are tolerated after the handshake.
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
    let Some((members, mut warnings)) = members(line, limits)? else {
        return Ok(Decoded { value: Frame::Blank, warnings: Vec::new() });
    };
    let frame = frame(members, &mut warnings)?;
    Ok(Decoded { value: frame, warnings })
}

/// Parses the JSON object on a line. Returns `None` for a blank line.
pub fn members(line: &[u8], limits: &Limits) -> Result<Option<(Members, Vec<Warning>)>, FrameError> {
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
    let Parsed { value, repeated, replaced } = parse(text, limits)?;
    let Value::Object(members) = value else { return Err(FrameError::NotObject { found: value.kind() }) };
    let mut warnings: Vec<Warning> = repeated.map(|name| Warning::Repeated { name }).into_iter().collect();
    warnings.extend(replaced.then_some(Warning::Replaced));
    Ok(Some((members, warnings)))
}

fn frame(mut members: Members, warnings: &mut Vec<Warning>) -> Result<Frame, FrameError> {
    let result = members.remove(names::RESULT);
    // Like in Go, an error that is null counts as missing.
    let error = members.remove(names::ERROR).filter(|error| !error.is_null());
    let Some(id) = members.get(names::ID) else {
        if result.is_some() || error.is_some() {
            return Err(FrameError::NoId);
        }
        return Ok(notification(&members, warnings));
    };
    let id = id_of(id).ok_or(FrameError::BadId { found: id.kind() })?;
    let body = match (result, error) {
        // If both are set, the error has priority.
        (_, Some(error)) => ProviderError::from_wire(&error, warnings)
            .map(|error| Body::Error(Box::new(error)))
            .map_err(|member| FrameError::BadError { id, member })?,
        (Some(result), None) => Body::Result(result),
        (None, None) if members.contains_key(names::METHOD) => {
            return Err(FrameError::UnexpectedRequest { id });
        }
        (None, None) => Body::Result(Value::Null),
    };
    Ok(Frame::Reply(Reply { id, body }))
}

fn notification(members: &Members, warnings: &mut Vec<Warning>) -> Frame {
    let method = members.get(names::METHOD).and_then(Value::as_str);
    let none = Members::new();
    let params = members.get(names::PARAMS).and_then(Value::as_object).unwrap_or(&none);
    match method {
        Some(names::PROGRESS) => {
            if let Some(progress) = Progress::from_params(params) {
                return Frame::Progress(progress);
            }
            warnings.push(Warning::Ignored { member: names::PROGRESS });
        }
        Some(method) => warnings.push(Warning::Dropped { method: format!("`{}`", shown(method)) }),
        None => warnings.push(Warning::Dropped { method: "absent".to_owned() }),
    }
    Frame::Dropped
}

/// Something that was accepted although it violates the protocol. Should be logged once per kind and provider.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Warning {
    /// A name is repeated in an object. The last value counts.
    #[error("`{name}` is set twice in one object, the last value is used")]
    Repeated {
        /// Escaped and shortened.
        name: String,
    },
    /// An incomplete surrogate pair was replaced with U+FFFD.
    #[error("an incomplete surrogate pair in a string was replaced")]
    Replaced,
    /// An extension member (`x_…`) has an unknown format and was ignored.
    #[error("`{member}` has an unknown format and was ignored")]
    Ignored { member: &'static str },
    /// A result has this member instead of `outputs`.
    #[error("the response has no `outputs`; its member `{name}` is ignored")]
    MissingOutputs {
        /// Escaped and shortened.
        name: String,
    },
    /// A message without id and with an unknown method was ignored.
    #[error("a frame without an id was ignored (method: {method})")]
    Dropped {
        /// Escaped and shortened; `absent` if there is none.
        method: String,
    },
    /// A problem in the schema.
    #[error("{place}: {message}")]
    Schema {
        /// Such as `config.retries`.
        place: String,
        message: String,
    },
    /// An undo doesn't match the schema.
    #[error("the undo calls `{action}`, {what}")]
    BadUndo {
        /// Escaped and shortened.
        action: String,
        what: String,
    },
}

/// A decoded value, and deviations that were tolerated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decoded<T> {
    pub value: T,
    pub warnings: Vec<Warning>,
}

/// Escapes and shortens a received name for log messages.
pub fn shown(name: &str) -> String {
    escape_bounded(name, 60)
}
