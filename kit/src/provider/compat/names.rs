//! Names that earlier releases of this crate had. They remain so that providers written for those still
//! compile.

use crate::provider::{
    Body, CallContext, CallId, Decoded, DiagnosticSeverity, EncodeError, EncodedFrame, ErrorCode,
    ErrorExtensions, HostCode, Limits, LookupResult, Schema, ValidationError, Value, encode_raw_action,
};

#[doc(hidden)]
#[deprecated(note = "use `ValidationError`")]
pub type Complaint = ValidationError;

#[doc(hidden)]
#[deprecated(note = "use `LookupResult`")]
pub type Found = LookupResult;

#[doc(hidden)]
#[deprecated(note = "use `ErrorExtensions`")]
pub type More = ErrorExtensions;

#[doc(hidden)]
#[deprecated(note = "use `Decoded`")]
pub type Read<T> = Decoded<T>;

#[doc(hidden)]
#[deprecated(note = "use `DiagnosticSeverity`")]
pub type Severity = DiagnosticSeverity;

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "they stand in for variants")]
impl ErrorCode {
    #[deprecated(note = "use `ErrorCode::ValidationFailed`")]
    pub const InvalidAttrs: Self = Self::ValidationFailed;
    #[deprecated(note = "use `ErrorCode::ConfigureFailed`")]
    pub const InvalidConfig: Self = Self::ConfigureFailed;
    #[deprecated(note = "use `ErrorCode::InvalidRequest`")]
    pub const NotConfigured: Self = Self::InvalidRequest;
    #[deprecated(note = "use `ErrorCode::ExecuteFailed`")]
    pub const Failed: Self = Self::ExecuteFailed;
    #[deprecated(note = "use `ErrorCode::InternalError`")]
    pub const Internal: Self = Self::InternalError;
}

#[doc(hidden)]
impl HostCode {
    #[deprecated(note = "use `name`")]
    pub const fn as_str(self) -> &'static str {
        self.name()
    }
}

#[doc(hidden)]
impl Body {
    #[deprecated(note = "use `kit::Responder`")]
    pub fn described(schema: &Schema) -> Self {
        Self::Result(Value::object([("schema", schema.to_value())]))
    }
}

/// The arguments of [`encode_raw_action`].
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct Relay<'a> {
    pub action: &'a str,
    pub attrs: &'a [(&'a str, &'a str)],
    pub context: Option<&'a CallContext>,
}

#[doc(hidden)]
#[deprecated(note = "use `encode_raw_action`")]
pub fn encode_relay(id: CallId, relay: &Relay<'_>, limits: &Limits) -> Result<EncodedFrame, EncodeError> {
    encode_raw_action(id, relay.action, relay.attrs, relay.context, limits)
}

/// Issues the ids of calls, from 1.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct CallIds {
    last: i64,
}

impl CallIds {
    pub const fn new() -> Self {
        Self { last: 0 }
    }

    /// Returns `None` if all ids were used.
    pub fn issue(&mut self) -> Option<CallId> {
        self.last = self.last.checked_add(1)?;
        Some(CallId(self.last))
    }

    pub fn issued(&self, id: CallId) -> bool {
        (1..=self.last).contains(&id.0)
    }
}
