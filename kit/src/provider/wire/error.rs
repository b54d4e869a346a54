//! Errors of calls and their codes.
//!
//! The code tells the host whether it may retry, and whether there may be something to undo. A received code
//! never becomes `ErrorCode::Host`, so a provider can't pose as the host.

use std::fmt;
use std::time::Duration;

use crate::named_enum;
use crate::provider::json::Part;
use crate::provider::{Invocation, Members, Path, Value, Warning};
use crate::text::escape_bounded;
use crate::time::whole_ms;

/// Maximum length of a printed message, in characters. The field contains the whole message.
const MAX_SHOWN: usize = 200;

/// Why a call failed, created by the provider or by the host.
///
/// The message may contain secrets that the provider received. Apply a [`Mask`](crate::provider::Mask) before
/// logging it. `Display` shows the code and the message, escaped and shortened.
///
/// ```
/// use quartermaster_kit::provider::{ErrorCode, ProviderError};
///
/// let error = ProviderError::new(ErrorCode::Unavailable, "the zone is locked")
///     .with_detail("a transfer to ns2 is in progress");
///
/// assert!(error.code.may_retry());
/// assert_eq!(error.to_string(), "unavailable: the zone is locked");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {}", escape_bounded(message, MAX_SHOWN))]
pub struct ProviderError {
    /// Tells the host whether something may have changed, and whether a retry may succeed.
    pub code: ErrorCode,
    /// A short message, not escaped.
    pub message: String,
    /// A detailed message, not escaped.
    pub detail: Option<String>,
    /// Values of our extensions.
    pub more: Box<ErrorExtensions>,
}

/// Members of an error that are our extensions (`x_…`). All are optional.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ErrorExtensions {
    /// How long to wait before a retry.
    pub retry_after: Option<Duration>,
    /// How much of the call was done.
    pub state: Option<DoneState>,
    /// A call that reverts the changes already made.
    pub undo: Option<Invocation>,
    /// Problems with single attributes.
    pub diagnostics: Vec<Diagnostic>,
}

named_enum! {
    /// How much of a failed call was done.
    pub enum DoneState {
        /// Nothing was changed.
        None = "none",
        /// Some of the changes were made.
        Partial = "partial",
        /// All changes were made, although the call failed.
        Done = "done",
    }
}

named_enum! {
    /// Whether a [`Diagnostic`] stands in the way of the action.
    pub enum DiagnosticSeverity {
        /// The action can't run with these attributes.
        Error = "error",
        /// The action works, but may not do what was intended.
        Warning = "warning",
    }
}

/// A problem with an attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    /// A diagnostic that is received without one is an error.
    pub severity: DiagnosticSeverity,
    /// The attribute; empty for the whole call.
    pub path: Path,
    /// Not escaped.
    pub message: String,
}

impl ProviderError {
    /// An error without detail and extensions. `code` is an [`ErrorCode`] or a [`HostCode`].
    pub fn new(code: impl Into<ErrorCode>, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into(), detail: None, more: Box::default() }
    }

    /// Sets the longer explanation, such as the output of a command. `Display` doesn't show it.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.detail = Some(detail.into());
        self
    }

    /// Tells the host how much of the call was done (`x_state`).
    #[must_use]
    pub fn with_state(mut self, state: DoneState) -> Self {
        self.more.state = Some(state);
        self
    }

    /// The code, if the error was created by the host.
    pub const fn host_code(&self) -> Option<HostCode> {
        if let ErrorCode::Host(code) = self.code { Some(code) } else { None }
    }

    /// Decodes the member `error`. Like in Go, code and message are optional. Invalid extensions are ignored.
    ///
    /// # Errors
    /// The name of the member with the wrong type.
    pub(super) fn from_wire(error: &Value, warnings: &mut Vec<Warning>) -> Result<Self, &'static str> {
        let members = error.as_object().ok_or("error")?;
        let text = |name| match members.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.to_string())),
            Some(_) => Err(name),
        };

        let code = ErrorCode::from_wire(&text("code")?.unwrap_or_default());
        let mut found = Self::new(code, text("message")?.unwrap_or_default());
        found.detail = text("detail")?.filter(|detail| !detail.is_empty());

        found.more.retry_after =
            extension_member(members, "x_retry_after_ms", warnings, Value::as_u64).map(Duration::from_millis);
        found.more.state =
            extension_member(members, "x_state", warnings, |value| DoneState::from_name(value.as_str()?));
        // Ignoring a list of calls would leave their changes in place without notice.
        if matches!(members.get("x_undo"), Some(Value::List(_))) {
            return Err("x_undo");
        }
        found.more.undo = extension_member(members, "x_undo", warnings, Invocation::from_wire);
        found.more.diagnostics =
            extension_member(members, "x_diagnostics", warnings, Diagnostic::list_from_wire)
                .unwrap_or_default();

        Ok(found)
    }

    /// Encodes the member `error`.
    pub(super) fn to_part(&self) -> Part<'_> {
        let mut fields =
            vec![("code", Part::Text(self.code.as_str())), ("message", Part::Text(&self.message))];

        fields.extend(self.detail.as_ref().map(|detail| ("detail", Part::Text(detail))));
        fields.extend(self.more.retry_after.map(|wait| ("x_retry_after_ms", Part::Count(whole_ms(wait)))));
        fields.extend(self.more.state.map(|state| ("x_state", Part::Text(state.name()))));
        fields.extend(self.more.undo.as_ref().map(|undo| ("x_undo", undo.to_part())));
        if !self.more.diagnostics.is_empty() {
            fields.push(("x_diagnostics", Diagnostic::list_to_part(&self.more.diagnostics)));
        }

        Part::Fields(fields)
    }
}

/// Reads an optional extension member. Returns `None` if it is missing, null or invalid, and adds a warning
/// if it is invalid.
fn extension_member<T>(
    members: &Members,
    member: &'static str,
    warnings: &mut Vec<Warning>,
    read: impl Fn(&Value) -> Option<T>,
) -> Option<T> {
    let value = members.get(member).filter(|value| !value.is_null())?;
    let found = read(value);
    if found.is_none() {
        warnings.push(Warning::Ignored { member });
    }
    found
}

impl Diagnostic {
    /// Decodes a list of diagnostics. Returns `None` if one is invalid.
    pub(super) fn list_from_wire(value: &Value) -> Option<Vec<Self>> {
        value.as_list()?.iter().map(Self::from_wire).collect()
    }

    fn from_wire(value: &Value) -> Option<Self> {
        let members = value.as_object()?;
        let severity = match members.get("severity").map(Value::as_str) {
            None => DiagnosticSeverity::Error,
            Some(text) => DiagnosticSeverity::from_name(text?)?,
        };
        let path = match members.get("path") {
            None | Some(Value::Null) => Path::default(),
            Some(path) => Path::from_value(path)?,
        };

        Some(Self { severity, path, message: members.get("message")?.as_str()?.to_owned() })
    }

    pub(super) fn list_to_part(diagnostics: &[Self]) -> Part<'_> {
        let each = diagnostics.iter().map(|one| {
            Part::Fields(vec![
                ("severity", Part::Text(one.severity.name())),
                ("path", one.path.to_part()),
                ("message", Part::Text(&one.message)),
            ])
        });
        Part::List(each.collect())
    }
}

/// Why a call failed. Providers can also use their own codes.
///
/// The first seven are defined by Orchard, the others are our extensions.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ErrorCode {
    /// `invalid_request`: the request is malformed or not understood.
    InvalidRequest,
    /// `unknown_method`: the provider doesn't implement the request's method.
    UnknownMethod,
    /// `unknown_action`: the provider has no action with this name.
    UnknownAction,
    /// `validation_failed`: a value is missing or invalid. Nothing was changed.
    ValidationFailed,
    /// `configure_failed`: the configuration can't be used.
    ConfigureFailed,
    /// `execute_failed`: the action failed. It may have made changes.
    ExecuteFailed,
    /// `internal_error`: a bug in the provider. The action may have made changes.
    InternalError,
    /// `not_found`: the object doesn't exist. An undo with this error counts as successful.
    NotFound,
    /// `conflict`: the action conflicts with the current state of the target.
    Conflict,
    /// `denied`: the target refused the action.
    Denied,
    /// `unavailable`: nothing was changed, and a retry may succeed.
    Unavailable,
    /// `rate_limited`: nothing was changed, and a retry may succeed.
    RateLimited,
    /// `cancelled`: the call was cancelled by the host.
    Cancelled,
    /// A provider's own code. Treated like `execute_failed`.
    Other(Box<str>),
    /// An error created by the host. Providers can't send these codes: when received, they become
    /// [`ErrorCode::Other`].
    Host(HostCode),
}

named_enum! {
    /// Errors created by the host.
    pub enum HostCode {
        /// The provider's program could not be started.
        SpawnFailed = "host.spawn_failed",
        /// The schema is invalid.
        BadSchema = "host.bad_schema",
        /// The provider uses another protocol version or requires an unsupported extension.
        UnsupportedProtocol = "host.unsupported_protocol",
        /// The checksum of the executable differs from the pinned one.
        ChecksumMismatch = "host.checksum_mismatch",
        /// The provider didn't reply in time.
        Timeout = "host.timeout",
        /// The provider's process ended before it replied.
        Exited = "host.exited",
        /// A line is not a valid message, or a reply doesn't match any call.
        BadFrame = "host.bad_frame",
        /// A message exceeds the limits.
        FrameTooLarge = "host.frame_too_large",
        /// The outputs don't match the schema.
        BadOutputs = "host.bad_outputs",
        /// The provider has another schema after a restart.
        SchemaChanged = "host.schema_changed",
        /// Too many calls are queued.
        Overloaded = "host.overloaded",
        /// The provider is shutting down.
        Closed = "host.closed",
    }
}

const CODES: [(ErrorCode, &str); 13] = [
    (ErrorCode::InvalidRequest, "invalid_request"),
    (ErrorCode::UnknownMethod, "unknown_method"),
    (ErrorCode::UnknownAction, "unknown_action"),
    (ErrorCode::ValidationFailed, "validation_failed"),
    (ErrorCode::ConfigureFailed, "configure_failed"),
    (ErrorCode::ExecuteFailed, "execute_failed"),
    (ErrorCode::InternalError, "internal_error"),
    (ErrorCode::NotFound, "not_found"),
    (ErrorCode::Conflict, "conflict"),
    (ErrorCode::Denied, "denied"),
    (ErrorCode::Unavailable, "unavailable"),
    (ErrorCode::RateLimited, "rate_limited"),
    (ErrorCode::Cancelled, "cancelled"),
];

impl ErrorCode {
    /// The codes that providers should use.
    pub fn advised() -> impl Iterator<Item = Self> {
        CODES.into_iter().map(|(code, _)| code)
    }

    /// Parses a code from a message.
    pub fn from_wire(text: &str) -> Self {
        let known = CODES.into_iter().find(|(_, name)| *name == text);
        known.map_or_else(|| Self::Other(text.into()), |(code, _)| code)
    }

    /// The code as text. Providers' own codes are unchanged.
    pub fn as_str(&self) -> &str {
        if let Self::Other(text) = self { text } else { self.label() }
    }

    /// A metric label with a fixed set of values: providers' own codes become `other`.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Other(_) => "other",
            Self::Host(code) => code.name(),
            known => CODES.iter().find(|(code, _)| code == known).map_or("other", |(_, text)| text),
        }
    }

    /// Whether the call can be retried: nothing was changed, and a retry may succeed.
    pub const fn may_retry(&self) -> bool {
        matches!(self, Self::Unavailable | Self::RateLimited)
    }

    /// Whether an undo that fails with this code counts as successful.
    pub const fn is_undone(&self) -> bool {
        matches!(self, Self::NotFound)
    }

    /// Whether the code guarantees that nothing was changed.
    pub const fn nothing_done(&self) -> bool {
        !matches!(
            self,
            Self::ExecuteFailed | Self::InternalError | Self::Cancelled | Self::Other(_) | Self::Host(_)
        )
    }
}

impl From<HostCode> for ErrorCode {
    fn from(code: HostCode) -> Self {
        Self::Host(code)
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A provider's own code must not look like one of the host's in a log.
        let poses_as_host = matches!(self, Self::Other(code) if code.starts_with("host."));
        write!(out, "{}{}", if poses_as_host { "provider:" } else { "" }, escape_bounded(self.as_str(), 60))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_comes_back_from_its_text() {
        for code in ErrorCode::advised() {
            assert_eq!(ErrorCode::from_wire(code.as_str()), code);
        }
    }

    #[test]
    fn a_code_of_its_own_is_kept_and_something_may_have_been_done() {
        let code = ErrorCode::from_wire("quota_exhausted");
        assert_eq!((code.as_str(), code.may_retry(), code.nothing_done()), ("quota_exhausted", false, false));
    }

    #[test]
    fn a_provider_cannot_pose_as_the_host() {
        for code in HostCode::ALL {
            assert_eq!(ErrorCode::from_wire(code.name()), ErrorCode::Other(code.name().into()));
            assert!(code.name().starts_with("host."));
            assert_eq!(ErrorCode::from_wire(code.name()).to_string(), format!("provider:{}", code.name()));
        }
    }

    #[test]
    fn a_policy_may_repeat_only_what_did_nothing_and_may_work_later() {
        let may: Vec<_> = ErrorCode::advised().filter(ErrorCode::may_retry).collect();
        assert_eq!(may, [ErrorCode::Unavailable, ErrorCode::RateLimited]);

        let undone: Vec<_> = ErrorCode::advised().filter(ErrorCode::is_undone).collect();
        assert_eq!(undone, [ErrorCode::NotFound]);

        let unsure: Vec<_> = ErrorCode::advised().filter(|code| !code.nothing_done()).collect();
        assert_eq!(unsure, [ErrorCode::ExecuteFailed, ErrorCode::InternalError, ErrorCode::Cancelled]);
    }

    #[test]
    fn a_code_prints_on_one_line() {
        assert_eq!(ErrorCode::from_wire("a\nb").to_string(), "a\\nb");
        assert_eq!(ErrorCode::from_wire(&"x".repeat(99)).to_string().chars().count(), 60);
    }
}
