//! Providers that don't accept an object as the request for an undo.
//!
//! In the member `undo` of a request, we ask a provider program to return the call that reverses its action.
//! The protocol has an object there, but providers that were built for an early release expect `true`.

use quartermaster_kit::provider::{ErrorCode, OldForm, UndoRequest};

use super::call::{CallError, CallOutcome, ProviderCall, ProviderRequest};
use super::connection::Connection;

/// How an undo is requested.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UndoForm {
    /// With an object. A process that refuses it and asks for a boolean gets `true` from then on.
    #[default]
    Auto,
    /// With `true`.
    Boolean,
    /// Not at all. An undo that the provider returns anyway is kept.
    Never,
}

/// Handles the error of a call that was sent with [`UndoForm::Auto`]. Returns true if the provider hasn't
/// started the action and wants it with a boolean. Adds a hint to other errors that the member `undo` may
/// have caused.
pub(super) fn switch_to_boolean(process: &Connection, call: &ProviderCall, error: &mut CallError) -> bool {
    let has_undo =
        matches!(&call.request, ProviderRequest::Execute(execute) if execute.undo != UndoRequest::Never);
    if !has_undo || error.outcome != CallOutcome::Failed || *error.code() != ErrorCode::InvalidRequest {
        return false;
    }

    if error.error.wants_boolean_undo() {
        process.undo_form.set(UndoForm::Boolean);
        process.warn([OldForm::BooleanUndo]);
        return true;
    }

    error.error.message.push_str(
        "; if the provider cannot parse the field `undo`, set `compat.undo` to `boolean` or `never`",
    );
    false
}
