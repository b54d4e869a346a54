//! Earlier forms of requests, results and errors, so that providers written for earlier releases keep
//! working.
//!
//! In these forms, an undo is requested with a boolean, and can be named `inverse` or be a list. Orchard has
//! none of them. A list is kept as one `Invocation` with the action `SEVERAL`, so a host must call
//! `into_calls` before it makes the calls.

use super::OldForm;
use crate::provider::json::Part;
use crate::provider::wire::request::encode_call;
use crate::provider::{
    Call, DoneState, EncodeError, EncodedFrame, ErrorCode, Invocation, Limits, Members, ProviderError,
    Request, Value, Warning,
};

/// The action of an [`Invocation`] that stands for several calls. No schema can declare it, because it isn't
/// a valid name.
const SEVERAL: &str = "x/several";
const CALLS: &str = "calls";

impl Invocation {
    /// An undo that consists of these calls, which are made in this order. Orchard doesn't accept more than
    /// one.
    pub fn all(calls: impl IntoIterator<Item = Self>) -> Option<Self> {
        let mut calls: Vec<Self> = calls.into_iter().flat_map(Self::into_calls).collect();
        if calls.len() < 2 {
            return calls.pop();
        }

        let calls = calls.into_iter().map(Value::from).collect();
        Some(Self { action: SEVERAL.to_owned(), attrs: Members::from([(CALLS.to_owned(), calls)]) })
    }

    /// The calls to make: this one, or those given to [`Self::all`].
    pub fn into_calls(self) -> Vec<Self> {
        self.several().and_then(list_of_calls).unwrap_or_else(|| vec![self])
    }

    /// The list of calls, if this stands for several.
    pub(in crate::provider) fn several(&self) -> Option<&Value> {
        self.attrs.get(CALLS).filter(|_| self.action == SEVERAL)
    }
}

fn list_of_calls(value: &Value) -> Option<Vec<Invocation>> {
    value.as_list()?.iter().map(Invocation::from_wire).collect()
}

/// Decodes an undo, which is one call or a list of calls. Returns `None` if it is invalid.
pub fn undo_calls(undo: &Value, warnings: &mut Vec<Warning>) -> Option<Vec<Invocation>> {
    let Some(calls) = list_of_calls(undo) else { return Invocation::from_wire(undo).map(|call| vec![call]) };
    warnings.push(OldForm::UndoList.into());
    Some(calls)
}

/// Renames `inverse` in the result of an action, and moves bare outputs to `outputs`.
pub fn upgrade_result(mut members: Members, warnings: &mut Vec<Warning>) -> Members {
    let has_undo = members.contains_key("undo") || members.contains_key("inverse");
    if let Some(inverse) = members.remove("inverse")
        && members.get("undo").is_none_or(Value::is_null)
        && undo_calls(&inverse, &mut Vec::new()).is_some()
    {
        warnings.push(OldForm::Inverse.into());
        members.insert("undo".to_owned(), inverse);
    }

    // Only a result with none of the protocol's members is taken for the outputs themselves.
    if has_undo || members.is_empty() || members.contains_key("outputs") {
        return members;
    }

    warnings.push(OldForm::BareOutputs.into());
    Members::from([("outputs".to_owned(), members.into())])
}

/// Like [`encode`](crate::provider::encode), but requests an undo with `"undo":true`.
pub fn encode_with_boolean_undo(request: &Request, limits: &Limits) -> Result<EncodedFrame, EncodeError> {
    let mut params = request.call.to_params();
    if let Call::Execute(_) = request.call
        && let Some((_, undo)) = params.iter_mut().find(|(name, _)| *name == "undo")
    {
        *undo = Part::Json("true");
    }

    encode_call(request.id, request.call.method(), params, limits)
}

impl ProviderError {
    /// Whether the provider couldn't decode a request because its member `undo` isn't a boolean. The action
    /// hasn't started then. The code alone doesn't prove this, because a provider may pass on the
    /// `invalid_request` of another service.
    pub fn wants_boolean_undo(&self) -> bool {
        let text = format!("{} {}", self.message, self.detail.as_deref().unwrap_or_default()).to_lowercase();
        let has = |wanted: &[&str]| {
            text.split(|next: char| !next.is_alphanumeric()).any(|word| wanted.contains(&word))
        };

        self.code == ErrorCode::InvalidRequest
            && self.more.state.is_none_or(|state| state == DoneState::None)
            && self.more.undo.is_none()
            && has(&["undo"])
            // There is no code for this, so the words of the provider's decoder have to tell.
            && (has(&["bool", "boolean"]) || text.contains("`undo` is missing or of another type"))
    }
}

impl ErrorCode {
    /// The code whose rules apply to this one. A provider's own codes are treated like `execute_failed`.
    #[must_use]
    pub fn treated_as(&self) -> Self {
        let Self::Other(code) = self else { return self.clone() };
        // The earlier names of four codes.
        match &**code {
            "invalid_attrs" => Self::ValidationFailed,
            "invalid_config" => Self::ConfigureFailed,
            "not_configured" => Self::InvalidRequest,
            "internal" => Self::InternalError,
            _ => Self::ExecuteFailed,
        }
    }
}
