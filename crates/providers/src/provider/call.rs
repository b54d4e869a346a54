//! Calls to a provider and their errors. For each method, this file has its request, how the request is
//! encoded, and how the reply is read.
//!
//! Methods that begin with `x/` are optional, and are only sent to a provider that supports them. Errors with
//! a `HostCode` come from us, not from the provider. Every error has a `CallOutcome`, which tells the caller
//! whether the action may have run.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{
    Body, Call, CallContext, CallId, Decoded, Diagnostic, EncodedFrame, ErrorCode, Execute, Executed,
    Extension, HostCode, LookupResult, Members, Path, Progress, ProviderError, Request, Schema, UndoRequest,
    Validate,
};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::session::ProviderSession;
use super::settings::UndoForm;

#[derive(Debug, Clone)]
pub struct ProviderCall {
    pub request: ProviderRequest,
    /// Timeout of this call. `None` uses the timeout of the action or the provider; zero means no timeout.
    pub timeout: Option<Duration>,
    /// What the call is for, such as a server's name. Stderr lines of the process are attributed to it while
    /// no other call is open there.
    pub about: Option<Arc<str>>,
}

#[derive(Debug, Clone)]
pub enum ProviderRequest {
    Execute(Execute),
    /// Execute an action whose attributes are already JSON text.
    ExecuteJson(JsonAction),
    /// Ask what became of the call with this key (`x/lookup`). The provider must support it.
    Lookup(String),
    /// Check these attributes (`x/validate`). The values at these paths are not known yet. The provider must
    /// support it.
    Validate(Execute, Vec<Path>),
}

/// An action whose attributes are a JSON object in text form. Attributes that the provider doesn't declare
/// are removed. Values that fit their declared type as they are get passed on without being parsed.
#[derive(Clone, Default)]
pub struct JsonAction {
    pub action: String,
    /// The JSON object. May contain secrets.
    pub attrs: Zeroizing<Vec<u8>>,
    /// The run and step it belongs to, for providers that support it.
    pub context: Option<CallContext>,
}

impl fmt::Debug for JsonAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JsonAction")
            .field("action", &self.action)
            .field("attrs", &format_args!("{} bytes", self.attrs.len()))
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone)]
pub enum ProviderReply {
    /// The outputs of an action and the call that undoes it.
    Executed(Executed),
    Found(LookupResult),
    Diagnosed(Vec<Diagnostic>),
}

impl ProviderReply {
    /// The result of an action. `None` if this answers another request.
    pub fn executed(self) -> Option<Executed> {
        if let Self::Executed(done) = self { Some(done) } else { None }
    }
}

/// Receives progress reports. The channel is bounded; reports that don't fit are dropped.
pub(crate) type ProgressSink = mpsc::Sender<Progress>;

impl ProviderCall {
    pub const fn new(request: ProviderRequest) -> Self {
        Self { request, timeout: None, about: None }
    }

    pub fn execute(action: impl Into<String>, attrs: Members) -> Self {
        let execute = Execute { action: action.into(), attrs, ..Execute::default() };
        Self::new(ProviderRequest::Execute(execute))
    }

    pub fn action(&self) -> Option<&str> {
        match &self.request {
            ProviderRequest::Execute(action) | ProviderRequest::Validate(action, _) => Some(&action.action),
            ProviderRequest::ExecuteJson(action) => Some(&action.action),
            ProviderRequest::Lookup(_) => None,
        }
    }

    /// The method name of the protocol.
    pub const fn method(&self) -> &'static str {
        match self.request {
            ProviderRequest::Execute(_) | ProviderRequest::ExecuteJson(_) => "execute",
            ProviderRequest::Lookup(_) => "x/lookup",
            ProviderRequest::Validate(..) => "x/validate",
        }
    }

    /// The extension of the protocol that the provider must support.
    const fn extension(&self) -> Option<Extension> {
        match self.request {
            ProviderRequest::Execute(_) | ProviderRequest::ExecuteJson(_) => None,
            ProviderRequest::Lookup(_) => Some(Extension::Lookup),
            ProviderRequest::Validate(..) => Some(Extension::Validate),
        }
    }

    /// The name in error messages: the action that is executed, or the method.
    pub(super) fn name(&self) -> &str {
        self.action().filter(|_| self.extension().is_none()).unwrap_or(self.method())
    }

    /// Whether this call must run alone.
    pub(super) fn is_exclusive(&self, schema: &Schema) -> bool {
        self.action().and_then(|action| schema.actions.get(action)).is_some_and(|action| action.exclusive)
    }

    pub(super) fn effective_timeout(&self, session: &ProviderSession) -> Option<Duration> {
        let timeouts = &session.settings.timeouts;
        let declared = match &self.request {
            ProviderRequest::Execute(Execute { action, .. })
            | ProviderRequest::ExecuteJson(JsonAction { action, .. }) => {
                session.schema.actions.get(action).and_then(|action| action.timeout).or(timeouts.execute)
            }
            // These change nothing, and share the limit of `configure`.
            ProviderRequest::Lookup(_) | ProviderRequest::Validate(..) => Some(timeouts.configure),
        };
        self.timeout.or(declared).filter(|limit| !limit.is_zero())
    }

    pub(super) fn asks_for_undo(&self) -> bool {
        matches!(&self.request, ProviderRequest::Execute(execute) if execute.undo.is_wanted())
    }

    /// Encodes the request. Checks attributes against the schema and registers secrets for masking.
    pub(super) fn encode(&self, id: CallId, session: &ProviderSession) -> Result<EncodedFrame, CallError> {
        if let Some(extension) = self.extension()
            && !session.has(extension)
        {
            let message =
                format!("provider `{}` does not support `{}`", session.settings.name, self.method());
            return Err(CallError::refused(ErrorCode::UnknownMethod, message));
        }

        let limit = self.effective_timeout(session);
        let call = match &self.request {
            ProviderRequest::Execute(execute) => {
                let undo = if session.settings.compat.undo == UndoForm::Never {
                    UndoRequest::Never
                } else {
                    execute.undo
                };
                Call::Execute(Execute { undo, ..session.check_execute(execute, limit)? })
            }
            ProviderRequest::ExecuteJson(action) => return session.encode_json_action(id, action, limit),
            ProviderRequest::Lookup(key) => Call::Lookup { key: key.clone() },
            ProviderRequest::Validate(Execute { action, attrs, .. }, unknown) => {
                session.mask_attrs(action, attrs);
                let (action, attrs, unknown) = (action.clone(), attrs.clone(), unknown.clone());
                Call::Validate(Validate { action, attrs, unknown })
            }
        };

        session.encode(&Request { id, call }, self.name())
    }

    /// Reads the reply, registers secrets in it for masking, and adds tolerated problems to `warnings`. An
    /// error with outcome unknown means that the reply doesn't fit the request.
    pub(super) fn read_reply(
        &self,
        body: Body,
        session: &ProviderSession,
        warnings: &mut Vec<String>,
    ) -> Result<ProviderReply, CallError> {
        let failed = |error: ProviderError| {
            let is_bad_frame = error.host_code() == Some(HostCode::BadFrame);
            CallError::new(if is_bad_frame { CallOutcome::Unknown } else { CallOutcome::Failed }, error)
        };

        let decoded = match &self.request {
            ProviderRequest::Execute(_) | ProviderRequest::ExecuteJson(_) => match body.execute() {
                Ok(done) => done.map(ProviderReply::Executed),
                Err(mut error) => {
                    // A failed action can have an undo too, for the part that was done.
                    warnings.extend(session.read_undo(&mut error.more.undo));
                    return Err(failed(error));
                }
            },
            ProviderRequest::Lookup(_) => body.lookup().map_err(failed)?.map(ProviderReply::Found),
            ProviderRequest::Validate(..) => {
                Decoded::new(ProviderReply::Diagnosed(body.validate().map_err(failed)?))
            }
        };

        warnings.extend(decoded.warnings.iter().map(ToString::to_string));
        let mut answer = decoded.value;
        let undo = match &mut answer {
            ProviderReply::Executed(done) | ProviderReply::Found(LookupResult::Done(done)) => {
                Some(&mut done.undo)
            }
            ProviderReply::Found(LookupResult::Failed(error)) => Some(&mut error.more.undo),
            ProviderReply::Found(LookupResult::Absent | LookupResult::Running)
            | ProviderReply::Diagnosed(_) => None,
        };
        warnings.extend(undo.into_iter().flat_map(|undo| session.read_undo(undo)));

        if let ProviderReply::Executed(done) = &mut answer {
            session.read_outputs(self.name(), done, warnings)?;
        }
        Ok(answer)
    }
}

/// What is known about the effect of a call that ended with an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    /// The provider never received the call. It is safe to retry.
    NotSent,
    /// The provider reported a failure; its code and state say how much was done.
    Failed,
    /// The call was sent but not answered. Never retry or undo it automatically, and don't assume that it
    /// failed.
    Unknown,
}

/// A failed call. All texts are masked and contain no secrets of the provider.
#[derive(Debug, Clone)]
pub struct CallError {
    pub outcome: CallOutcome,
    pub error: Box<ProviderError>,
    /// The last lines that its process wrote to standard error, oldest first, if they may explain the error.
    pub stderr: Vec<String>,
}

impl CallError {
    pub fn new(outcome: CallOutcome, error: ProviderError) -> Self {
        Self { outcome, error: Box::new(error), stderr: Vec::new() }
    }

    pub fn host(outcome: CallOutcome, code: HostCode, message: impl Into<String>) -> Self {
        Self::new(outcome, ProviderError::new(code, message))
    }

    /// An error found before the call was sent, with a code that providers use too.
    pub fn refused(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::new(CallOutcome::NotSent, ProviderError::new(code, message))
    }

    pub(super) fn cancelled() -> Self {
        Self::refused(ErrorCode::Cancelled, "the provider call was canceled before it was sent")
    }

    pub fn answered(error: ProviderError) -> Self {
        Self::new(CallOutcome::Failed, error)
    }

    #[must_use]
    pub(crate) const fn with_outcome(mut self, outcome: CallOutcome) -> Self {
        self.outcome = outcome;
        self
    }

    #[must_use]
    pub(crate) fn with_texts(mut self, change: impl Fn(&str) -> String) -> Self {
        self.error.message = change(&self.error.message);
        self.error.detail = self.error.detail.as_deref().map(&change);
        self.stderr = self.stderr.iter().map(|line| change(line)).collect();
        self
    }

    pub const fn code(&self) -> &ErrorCode {
        &self.error.code
    }

    pub fn message(&self) -> &str {
        &self.error.message
    }

    pub const fn host_code(&self) -> Option<HostCode> {
        self.error.host_code()
    }

    /// Whether a restart would fail in the same way until somebody changes the provider or its configuration.
    pub(super) const fn is_permanent(&self) -> bool {
        matches!(
            self.error.code,
            ErrorCode::Host(
                HostCode::BadSchema
                    | HostCode::UnsupportedProtocol
                    | HostCode::ChecksumMismatch
                    | HostCode::SchemaChanged
            ) | ErrorCode::ValidationFailed
        )
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)?;
        match self.outcome {
            CallOutcome::Unknown => f.write_str(" (outcome unknown)"),
            CallOutcome::NotSent | CallOutcome::Failed => Ok(()),
        }
    }
}

impl std::error::Error for CallError {}
