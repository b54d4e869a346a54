//! The provider protocol: JSON Lines between a *host*, such as Quartermaster, and its providers, the processes that
//! execute actions for it. Both sides use these types. See crates/proto/README.md.
//!
//! Suggested reading order: [`Value`]s and [`Type`]s, the [`Schema`] that a provider declares, and the messages.

mod convert;
mod extension;
mod json;
pub mod kit;
mod lines;
mod mask;
mod number;
mod pipes;
mod schema;
mod types;
mod value;
mod wire;

pub use crate::json::Limits;
pub use convert::validate;
pub use extension::{Extension, Extensions, HostHello, HostOffer, PROTOCOL};
pub use json::SyntaxError;
pub use lines::{Level, Lines, LogEvent, LogReader, Overlong};
pub use mask::{Mask, excerpt};
pub use number::{Number, NumberError};
pub use schema::{
    ActionSchema, AnyEncoding, AttrSchema, Attrs, Declared, PathMarks, Schema, SchemaError, SchemaFault,
};
pub use types::{Field, MAX_NAME, MAX_TYPE_DEPTH, Type, TypeError, is_name};
pub use value::{Members, Path, Segment, ValidationError, Value};
pub use wire::error::{
    Diagnostic, DiagnosticSeverity, DoneState, ErrorCode, ErrorExtensions, HostCode, ProviderError,
};
pub use wire::reply::{
    Body, Executed, Invocation, LookupResult, Progress, Reply, UndoRequest, encode_progress, encode_reply,
};
pub use wire::request::{
    Call, CallContext, Cancel, Configure, Execute, Incoming, Request, RequestError, Validate,
    decode_incoming, encode, encode_cancel, encode_raw_action,
};
pub use wire::{CallId, Decoded, EncodeError, EncodedFrame, Frame, FrameError, Warning, decode};
