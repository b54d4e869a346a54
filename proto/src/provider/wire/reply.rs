//! Replies of a provider, and their interpretation for each method.

use zeroize::Zeroizing;

use crate::{
    json::Limits,
    provider::{
        schema::{Schema, SchemaError},
        values::{Members, Part, Value},
    },
};

use super::{
    decode::{Decoded, FrameError, Warning, shown},
    error::{Diagnostic, ErrorCode, ProviderError},
    names,
    request::{CallId, EncodeError, encode_frame},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The id of the request.
    pub id: CallId,
    pub body: Body,
}

/// The content of a reply. The host knows which method it called and interprets the reply with the function of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    /// The result; null if the reply has neither `result` nor `error`.
    Result(Value),
    Error(Box<ProviderError>),
}

/// The state of an earlier step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// Unknown step: it is safe to send it again.
    Absent,
    Running,
    Done(Executed),
    Failed(Box<ProviderError>),
}

impl Body {
    /// Reads the schema.
    ///
    /// # Errors
    /// The provider's error, `host.bad_schema` or `host.unsupported_protocol`.
    pub fn describe(self) -> Result<Decoded<Schema>, ProviderError> {
        let result = self.result()?;
        let schema = result.as_object().and_then(|members| members.get(names::SCHEMA));
        Ok(Schema::from_value(
            schema.ok_or_else(|| SchemaError::Missing("the response has no `schema`".to_owned()))?,
        )?)
    }

    /// Accepts any result.
    pub fn configure(self) -> Result<(), ProviderError> {
        if let Self::Error(error) = self { Err(*error) } else { Ok(()) }
    }

    /// Accepts any result.
    pub fn shutdown(self) -> Result<(), ProviderError> {
        self.configure()
    }

    /// Reads the outputs and the undo.
    ///
    /// # Errors
    /// The provider's error, or `host.bad_frame`.
    pub fn execute(self) -> Result<Decoded<Executed>, ProviderError> {
        Executed::from_wire(self.result()?).map_err(|what| FrameError::BadResult(what).into())
    }

    /// Accepts any result, and the error `unknown_method`: both show that the provider is responsive.
    ///
    /// # Errors
    /// The provider's other errors.
    pub fn ping(self) -> Result<(), ProviderError> {
        match self.result() {
            Err(error) if error.code != ErrorCode::UnknownMethod => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads the state of an earlier step.
    ///
    /// # Errors
    /// The provider's error, or `host.bad_frame`.
    pub fn lookup(self) -> Result<Decoded<LookupResult>, ProviderError> {
        let bad = |what: &str| ProviderError::from(FrameError::BadResult(what.to_owned()));
        let Value::Object(mut members) = self.result()? else {
            return Err(bad("the result must be an object"));
        };
        let state = members.remove(names::LOOKUP_STATE);
        let found = |value| Ok(Decoded { value, warnings: Vec::new() });
        match state.as_ref().and_then(Value::as_str) {
            Some("absent") => found(LookupResult::Absent),
            Some("running") => found(LookupResult::Running),
            Some("done") => {
                // Without this, a missing `outputs` would cause a warning about the other members.
                members.entry(names::OUTPUTS.to_owned()).or_default();
                let done = Executed::from_wire(Value::Object(members)).map_err(|what| bad(&what))?;
                Ok(Decoded { value: LookupResult::Done(done.value), warnings: done.warnings })
            }
            Some("failed") => {
                let mut warnings = Vec::new();
                let error = members.remove(names::ERROR).unwrap_or_else(Value::empty);
                let error = ProviderError::from_wire(&error, &mut warnings)
                    .map_err(|member| bad(&format!("`{member}` has the wrong type")))?;
                Ok(Decoded { value: LookupResult::Failed(Box::new(error)), warnings })
            }
            _ => Err(bad("`state` must be absent, running, done or failed")),
        }
    }

    /// Reads the problems found in an action that wasn't executed.
    ///
    /// # Errors
    /// The provider's error, or `host.bad_frame`.
    pub fn validate(self) -> Result<Vec<Diagnostic>, ProviderError> {
        let result = self.result()?;
        let found = match result.as_object().and_then(|members| members.get(names::DIAGNOSTICS)) {
            None | Some(Value::Null) if result.is_null() || result.as_object().is_some() => Some(Vec::new()),
            None => None,
            Some(list) => Diagnostic::list_from_wire(list),
        };
        let what = "`diagnostics` must be a list of objects with severity, path and message";
        found.ok_or_else(|| FrameError::BadResult(what.to_owned()).into())
    }

    fn result(self) -> Result<Value, ProviderError> {
        match self {
            Self::Result(result) => Ok(result),
            Self::Error(error) => Err(*error),
        }
    }

    /// Creates the reply to `describe`. For providers.
    pub fn described(schema: Value) -> Self {
        Self::Result([(names::SCHEMA, schema)].into_iter().collect())
    }

    /// Creates the reply to `execute`. For providers.
    pub fn executed(done: Executed) -> Self {
        Self::Result(Value::Object(done.into_members()))
    }

    /// Creates an empty reply. For providers.
    pub const fn empty() -> Self {
        Self::Result(Value::empty())
    }
}

/// Encodes a reply as a line. For providers.
pub fn encode_reply(reply: &Reply, limits: &Limits) -> Result<Zeroizing<Vec<u8>>, EncodeError> {
    let mut fields = vec![(names::ID, Part::Int(reply.id.0))];
    match &reply.body {
        Body::Result(result) => fields.push((names::RESULT, Part::Value(result))),
        Body::Error(error) => fields.push((names::ERROR, error.to_part())),
    }
    encode_frame(fields, limits)
}

/// Whether the reply to an action should contain an undo.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UndoRequest {
    /// No undo. The member `undo` is omitted.
    #[default]
    Never,
    /// Only if the action has one: `"undo":{}`.
    Auto,
    /// Also if the action normally keeps its changes: `"undo":{"requested":true}`.
    Always,
}

/// A call to make later: the undo of an action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invocation {
    pub action: String,
    pub attrs: Members,
}

/// The result of an action.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Executed {
    /// Not converted to their declared types yet.
    pub outputs: Members,
    /// The call that reverts the action, if it can be undone.
    pub undo: Option<Invocation>,
}

impl UndoRequest {
    /// Decodes the member `undo` of a request. Returns `None` if it is invalid.
    pub(super) fn from_wire(value: Option<&Value>) -> Option<Self> {
        let Some(value) = value.filter(|value| !value.is_null()) else { return Some(Self::Never) };
        match value.as_object()?.get(names::REQUESTED) {
            None | Some(Value::Null | Value::Bool(false)) => Some(Self::Auto),
            Some(Value::Bool(true)) => Some(Self::Always),
            Some(_) => None,
        }
    }

    pub(super) fn to_part(self) -> Option<Part<'static>> {
        match self {
            Self::Never => None,
            Self::Auto => Some(Part::Fields(Vec::new())),
            Self::Always => Some(Part::Fields(vec![(names::REQUESTED, Part::Flag(true))])),
        }
    }
}

impl Invocation {
    /// Returns `None` if the call is invalid.
    pub(super) fn from_wire(value: &Value) -> Option<Self> {
        let members = value.as_object()?;
        let action = members.get(names::ACTION)?.as_str()?.to_owned();
        let attrs = match members.get(names::ATTRS) {
            None | Some(Value::Null) => Members::new(),
            Some(attrs) => attrs.as_object()?.clone(),
        };
        Some(Self { action, attrs })
    }

    pub(super) fn to_part(&self) -> Part<'_> {
        Part::Fields(vec![
            (names::ACTION, Part::Text(&self.action)),
            (names::ATTRS, Part::Members(&self.attrs)),
        ])
    }
}

impl Executed {
    /// Decodes the result of an action. The error describes the problem.
    pub(super) fn from_wire(result: Value) -> Result<Decoded<Self>, String> {
        let mut members = match result {
            Value::Null => Members::new(),
            Value::Object(members) => members,
            other => return Err(format!("the result must be an object but is {}", other.kind())),
        };
        let undo = match members.remove(names::UNDO).filter(|undo| !undo.is_null()) {
            None => None,
            Some(undo) => Some(
                Invocation::from_wire(&undo)
                    .ok_or("`undo` must be an object with `action` and `attrs`, or null")?,
            ),
        };
        let mut warnings = Vec::new();
        let outputs = match members.remove(names::OUTPUTS) {
            Some(Value::Object(outputs)) => outputs,
            Some(Value::Null) => Members::new(),
            Some(other) => return Err(format!("`outputs` must be an object but is {}", other.kind())),
            None => {
                // These members were probably meant as outputs.
                warnings
                    .extend(members.keys().next().map(|name| Warning::MissingOutputs { name: shown(name) }));
                Members::new()
            }
        };
        Ok(Decoded { value: Self { outputs, undo }, warnings })
    }

    /// Encodes the result.
    pub(super) fn into_members(self) -> Members {
        let mut members = Members::from([(names::OUTPUTS.to_owned(), Value::Object(self.outputs))]);
        members.extend(self.undo.map(|undo| (names::UNDO.to_owned(), undo.into())));
        members
    }
}

impl From<Invocation> for Value {
    fn from(call: Invocation) -> Self {
        [(names::ACTION, call.action.into()), (names::ATTRS, call.attrs.into())].into_iter().collect()
    }
}
