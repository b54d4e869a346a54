//! What a provider sends: replies, their interpretation for each method, and progress reports.
//!
//! A reply doesn't name its method, so its result stays a plain value until the host, which knows the call,
//! interprets it.

use super::{encode_frame, shown};
use crate::provider::json::Part;
use crate::provider::{
    CallId, Decoded, Diagnostic, EncodeError, EncodedFrame, ErrorCode, FrameError, Limits, Members, Number,
    ProviderError, Schema, SchemaError, Value, Warning,
};

/// A provider's answer to one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The id of the request.
    pub id: CallId,
    /// The result or the error. If a line has both, the error counts.
    pub body: Body,
}

/// The content of a reply. The host knows which method it called and interprets the reply with the function
/// of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    /// The result; null if the reply has neither `result` nor `error`.
    Result(Value),
    /// The call failed, and this is the reply's member `error`.
    Error(Box<ProviderError>),
}

/// The state of an earlier step (a call of an action), for which a host asks if it has missed the reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// Unknown step: it is safe to send it again.
    Absent,
    /// The step has started and has no result yet.
    Running,
    /// The step succeeded with these outputs and this undo.
    Done(Executed),
    /// The step ended with this error. The lookup itself succeeded.
    Failed(Box<ProviderError>),
}

impl Body {
    /// Reads the schema.
    ///
    /// # Errors
    /// The provider's error, `host.bad_schema` or `host.unsupported_protocol`.
    pub fn describe(self) -> Result<Decoded<Schema>, ProviderError> {
        let result = self.result()?;
        let missing =
            || SchemaError::Missing("the response has no `schema`; put the schema in that field".to_owned());
        Ok(Schema::from_value(result.get("schema").ok_or_else(missing)?)?)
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

        let state = members.remove("state");
        match state.as_ref().and_then(Value::as_str) {
            Some("absent") => Ok(Decoded::new(LookupResult::Absent)),
            Some("running") => Ok(Decoded::new(LookupResult::Running)),
            Some("done") => {
                // Without this, the other members would be taken for misplaced outputs.
                members.entry("outputs".to_owned()).or_default();
                let done = Executed::from_wire(Value::Object(members)).map_err(|what| bad(&what))?;
                Ok(done.map(LookupResult::Done))
            }
            Some("failed") => {
                let mut warnings = Vec::new();
                let error = members.remove("error").unwrap_or_else(Value::empty);
                let error = ProviderError::from_wire(&error, &mut warnings)
                    .map_err(|member| bad(&format!("`{member}` has the wrong type")))?;
                Ok(Decoded { value: LookupResult::Failed(Box::new(error)), warnings })
            }
            _ => Err(bad("`state` must be `absent`, `running`, `done` or `failed`")),
        }
    }

    /// Reads the problems found in an action that wasn't executed.
    ///
    /// # Errors
    /// The provider's error, or `host.bad_frame`.
    pub fn validate(self) -> Result<Vec<Diagnostic>, ProviderError> {
        let result = self.result()?;
        let found = match result.get("diagnostics") {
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

    /// Creates the reply to `execute`. For providers.
    pub fn executed(done: Executed) -> Self {
        let undo = done.undo.map(|undo| ("undo", undo.into()));
        Self::Result([("outputs", done.outputs.into())].into_iter().chain(undo).collect())
    }

    /// Creates an empty reply. For providers.
    pub const fn empty() -> Self {
        Self::Result(Value::empty())
    }
}

/// Encodes a reply as a line. For providers.
pub fn encode_reply(reply: &Reply, limits: &Limits) -> Result<EncodedFrame, EncodeError> {
    let mut fields = vec![("id", Part::Int(reply.id.0))];
    match &reply.body {
        Body::Result(result) => fields.push(("result", Part::Value(result))),
        Body::Error(error) => fields.push(("error", error.to_part())),
    }
    encode_frame(fields, limits)
}

/// Whether the reply to an action should contain an undo.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UndoRequest {
    /// No undo. The member `undo` is omitted.
    #[default]
    Never,
    /// Only if the action has one: `"undo":{"requested":false}`. Orchard sends the equivalent `{}`, which is
    /// false in Python.
    Auto,
    /// Also if the action normally keeps its changes: `"undo":{"requested":true}`.
    Always,
}

/// A call to make later: the undo of an action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invocation {
    /// The name of an action of the same provider.
    pub action: String,
    /// Its inputs, which must match that action's schema.
    pub attrs: Members,
}

/// The result of an action.
///
/// ```
/// use quartermaster_kit::provider::{Body, Executed, Invocation, Members, Value};
///
/// // The provider has added a record, and says how to remove it.
/// let record = Members::from([("id".to_owned(), Value::from("r-17"))]);
/// let undo = Invocation { action: "remove".to_owned(), attrs: record.clone() };
/// let body = Body::executed(Executed { outputs: record, undo: Some(undo.clone()) });
///
/// // The host reads the reply.
/// assert_eq!(body.execute()?.value.undo, Some(undo));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Executed {
    /// Not converted to their declared types yet.
    pub outputs: Members,
    /// The call that reverts the action, if it can be undone.
    pub undo: Option<Invocation>,
}

impl UndoRequest {
    /// Whether the host asks for an undo.
    pub fn is_wanted(self) -> bool {
        self != Self::Never
    }

    /// Decodes the member `undo` of a request. Returns `None` if it is invalid.
    pub(super) fn from_wire(value: Option<&Value>) -> Option<Self> {
        let Some(value) = value.filter(|value| !value.is_null()) else { return Some(Self::Never) };
        match value.as_object()?.get("requested") {
            None | Some(Value::Null | Value::Bool(false)) => Some(Self::Auto),
            Some(Value::Bool(true)) => Some(Self::Always),
            Some(_) => None,
        }
    }

    pub(super) fn to_part(self) -> Option<Part<'static>> {
        match self {
            Self::Never => None,
            Self::Auto => Some(Part::Fields(vec![("requested", Part::Json("false"))])),
            Self::Always => Some(Part::Fields(vec![("requested", Part::Json("true"))])),
        }
    }
}

impl Invocation {
    /// Returns `None` if the call is invalid.
    pub(in crate::provider) fn from_wire(value: &Value) -> Option<Self> {
        let members = value.as_object()?;
        let action = members.get("action")?.as_str()?.to_owned();
        let attrs = match members.get("attrs") {
            None | Some(Value::Null) => Members::new(),
            Some(attrs) => attrs.as_object()?.clone(),
        };
        Some(Self { action, attrs })
    }

    pub(super) fn to_part(&self) -> Part<'_> {
        Part::Fields(vec![("action", Part::Text(&self.action)), ("attrs", Part::Members(&self.attrs))])
    }
}

impl Executed {
    /// Decodes the result of an action. The error describes the problem.
    pub(super) fn from_wire(result: Value) -> Result<Decoded<Self>, String> {
        let mut warnings = Vec::new();
        let mut members = match result {
            Value::Null => Members::new(),
            Value::Object(members) => members,
            other => return Err(format!("the result must be an object but is {}", other.kind())),
        };

        refuse_misplaced(&members)?;

        let invalid = "`undo` must be an object with `action` and `attrs`, or null";
        let undo = members.remove("undo").filter(|undo| !undo.is_null());
        let undo = undo.map(|undo| Invocation::from_wire(&undo).ok_or(invalid)).transpose()?;

        let outputs = match members.remove("outputs") {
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
}

/// Fails for a result whose undo or outputs would be lost without notice, because they are in the wrong field.
fn refuse_misplaced(result: &Members) -> Result<(), String> {
    let is_set = |name| result.get(name).is_some_and(|value| !value.is_null());
    if is_set("inverse") && !is_set("undo") {
        return Err("the result has the field `inverse`; rename it to `undo`".to_owned());
    }
    if matches!(result.get("undo"), Some(Value::List(_))) {
        return Err("`undo` is a list; return a single action that undoes all changes".to_owned());
    }

    let has_known_field = result.contains_key("outputs") || result.contains_key("undo");
    match result.keys().find(|name| !name.starts_with("x_")) {
        Some(name) if !has_known_field => Err(format!(
            "the result has `{}` but no `outputs`; move the outputs into that field",
            shown(name)
        )),
        _ => Ok(()),
    }
}

impl From<Invocation> for Value {
    fn from(call: Invocation) -> Self {
        [("action", call.action.into()), ("attrs", call.attrs.into())].into_iter().collect()
    }
}

/// Sent by the provider: the progress of a running call (extension `progress`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// The id of the request that is being worked on.
    pub id: CallId,
    /// The amount of work done, in any unit.
    pub done: Option<Number>,
    /// The total amount of work, in the same unit.
    pub total: Option<Number>,
    /// Describes the current work. Not escaped.
    pub message: Option<String>,
}

impl Progress {
    pub(super) fn from_params(params: &Value) -> Option<Self> {
        let id = CallId::from_wire(params.get("id")?)?;
        let number = |name| params.get(name).and_then(Value::as_number).cloned();
        Some(Self { id, done: number("done"), total: number("total"), message: params.text("message") })
    }
}

/// Encodes a progress report as a line. For providers.
pub fn encode_progress(progress: &Progress, limits: &Limits) -> Result<EncodedFrame, EncodeError> {
    let mut params = vec![("id", Part::Int(progress.id.0))];
    params.extend(progress.done.as_ref().map(|done| ("done", Part::Json(done.as_str()))));
    params.extend(progress.total.as_ref().map(|total| ("total", Part::Json(total.as_str()))));
    params.extend(progress.message.as_ref().map(|message| ("message", Part::Text(message))));
    encode_frame(vec![("method", Part::Text("x/progress")), ("params", Part::Fields(params))], limits)
}
