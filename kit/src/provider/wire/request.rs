//! Requests of the host, for each method: encoding, and decoding for providers.

use super::{encode_frame, parse_line_members, shown};
use crate::provider::json::Part;
use crate::provider::{
    CallId, EncodeError, EncodedFrame, ErrorCode, HostHello, Limits, Members, Path, ProviderError,
    UndoRequest, Value,
};

// The methods of Orchard, and our extensions.
const DESCRIBE: &str = "describe";
const CONFIGURE: &str = "configure";
const EXECUTE: &str = "execute";
const SHUTDOWN: &str = "shutdown";
const PING: &str = "x/ping";
const LOOKUP: &str = "x/lookup";
const VALIDATE: &str = "x/validate";

/// A message from the host that the provider must answer with one reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Chosen by the host, and repeated in the reply.
    pub id: CallId,
    /// The members `method` and `params`.
    pub call: Call,
}

/// A method and its parameters. Providers without extensions only receive the first four methods, without our
/// extension members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Requests the schema.
    Describe,
    /// Configures the provider. Sent once per process, before the first action.
    Configure(Configure),
    /// Runs an action.
    Execute(Execute),
    /// Ends the provider.
    Shutdown,
    /// Checks whether the provider is responsive (extension `ping`).
    Ping,
    /// Asks for the result of an earlier step (extension `lookup`).
    Lookup {
        /// The key from the call's context.
        key: String,
    },
    /// Checks an action without running it (extension `validate`).
    Validate(Validate),
}

/// The provider's configuration. Values are converted to their declared types.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Configure {
    /// The values of the attributes that the schema declares in `config`.
    pub config: Members,
    /// The active extensions. Only for providers that declare extensions.
    pub host: Option<HostHello>,
}

/// An action to run. Attributes are converted to their declared types.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Execute {
    /// One of the names in the schema's `actions`.
    pub action: String,
    /// The action's inputs. An optional one without a default may be missing.
    pub attrs: Members,
    /// Whether the reply should contain an undo.
    pub undo: UndoRequest,
    /// The origin of the call. Only with the extension `call_context`.
    pub context: Option<CallContext>,
}

/// The origin of a call. Providers can use it to ignore duplicates and to connect traces.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallContext {
    /// The id of the run.
    pub run: String,
    /// The name of the step.
    pub step: String,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The same for all attempts of a step.
    pub key: String,
    /// Remaining time in milliseconds; `None` without a time limit.
    pub deadline_ms: Option<u64>,
    /// A W3C `traceparent` header.
    pub traceparent: Option<String>,
}

/// An action to check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Validate {
    /// One of the names in the schema's `actions`.
    pub action: String,
    /// `null` for values that are not known yet.
    pub attrs: Members,
    /// The paths of these values.
    pub unknown: Vec<Path>,
}

/// Encodes a request as a line. The buffer is wiped when dropped.
pub fn encode(request: &Request, limits: &Limits) -> Result<EncodedFrame, EncodeError> {
    encode_call(request.id, request.call.method(), request.call.to_params(), limits)
}

fn encode_call(
    id: CallId,
    method: &str,
    params: Vec<(&str, Part<'_>)>,
    limits: &Limits,
) -> Result<EncodedFrame, EncodeError> {
    let fields =
        vec![("id", Part::Int(id.0)), ("method", Part::Text(method)), ("params", Part::Fields(params))];
    encode_frame(fields, limits)
}

impl Call {
    /// The request's member `method`, such as `execute` or `x/ping`.
    pub const fn method(&self) -> &'static str {
        match self {
            Self::Describe => DESCRIBE,
            Self::Configure(_) => CONFIGURE,
            Self::Execute(_) => EXECUTE,
            Self::Shutdown => SHUTDOWN,
            Self::Ping => PING,
            Self::Lookup { .. } => LOOKUP,
            Self::Validate(_) => VALIDATE,
        }
    }

    fn to_params(&self) -> Vec<(&'static str, Part<'_>)> {
        match self {
            Self::Describe | Self::Shutdown | Self::Ping => Vec::new(),
            Self::Configure(configure) => {
                let mut params = vec![("config", Part::Members(&configure.config))];
                params.extend(configure.host.as_ref().map(|host| ("x_host", host.to_part())));
                params
            }
            Self::Execute(execute) => {
                let mut params =
                    vec![("action", Part::Text(&execute.action)), ("attrs", Part::Members(&execute.attrs))];
                params.extend(execute.undo.to_part().map(|undo| ("undo", undo)));
                params.extend(execute.context.as_ref().map(|context| ("x_call", context.to_part())));
                params
            }
            Self::Lookup { key } => vec![("key", Part::Text(key))],
            Self::Validate(validate) => vec![
                ("action", Part::Text(&validate.action)),
                ("attrs", Part::Members(&validate.attrs)),
                ("unknown", Part::List(validate.unknown.iter().map(Path::to_part).collect())),
            ],
        }
    }
}

impl CallContext {
    pub(super) fn to_part(&self) -> Part<'_> {
        let mut fields = vec![
            ("run", Part::Text(&self.run)),
            ("step", Part::Text(&self.step)),
            ("attempt", Part::Count(self.attempt.into())),
            ("key", Part::Text(&self.key)),
        ];
        fields.extend(self.deadline_ms.map(|left| ("deadline_ms", Part::Count(left))));
        fields.extend(self.traceparent.as_ref().map(|parent| ("traceparent", Part::Text(parent))));
        Part::Fields(fields)
    }
}

/// Encodes an action whose attributes are already JSON texts. The caller must have checked that each contains
/// exactly one value of the declared type.
pub fn encode_raw_action(
    id: CallId,
    action: &str,
    attrs: &[(&str, &str)],
    context: Option<&CallContext>,
    limits: &Limits,
) -> Result<EncodedFrame, EncodeError> {
    let attrs = attrs.iter().map(|(name, json)| (*name, Part::Json(json))).collect();
    let mut params = vec![("action", Part::Text(action)), ("attrs", Part::Fields(attrs))];
    params.extend(context.map(|context| ("x_call", context.to_part())));
    encode_call(id, EXECUTE, params, limits)
}

/// Sent by the host: cancels a running call, which must still be answered (extension `cancel`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cancel {
    /// The id of the request to cancel.
    pub id: CallId,
    /// Why the host gives up, such as `cancelled`. May be empty.
    pub reason: String,
    /// Milliseconds until the process is killed.
    pub grace_ms: u64,
}

/// Encodes a [`Cancel`] as a line.
pub fn encode_cancel(cancel: &Cancel, limits: &Limits) -> Result<EncodedFrame, EncodeError> {
    let params = vec![
        ("id", Part::Int(cancel.id.0)),
        ("reason", Part::Text(&cancel.reason)),
        ("grace_ms", Part::Count(cancel.grace_ms)),
    ];
    let fields = vec![("method", Part::Text("x/cancel")), ("params", Part::Fields(params))];
    encode_frame(fields, limits)
}

/// A line from a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Incoming {
    /// Only white space.
    Blank,
    /// A request that must be answered.
    Request(Request),
    /// Cancels a call, which must still be answered.
    Cancel(Cancel),
    /// A message without id and with an unknown method. Must not be answered.
    Unknown,
}

/// Why a request is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct RequestError {
    /// The id for the reply; `None` if it couldn't be read.
    pub id: Option<CallId>,
    /// The error for the reply.
    pub error: ProviderError,
}

/// Decodes a line from a host, with or without its line end.
///
/// # Errors
/// The error to reply with, and the id.
pub fn decode_incoming(line: &[u8], limits: &Limits) -> Result<Incoming, RequestError> {
    let fail = |id, code, message: String| RequestError { id, error: ProviderError::new(code, message) };
    let members = parse_line_members(line, limits)
        .map_err(|error| fail(None, ErrorCode::InvalidRequest, error.to_string()))?;
    let Some((mut members, _)) = members else { return Ok(Incoming::Blank) };

    let params = members.remove("params");
    let method = members.get("method").and_then(Value::as_str);
    // `None` means invalid. That is reported below, once the id for the reply is known.
    let params = match params {
        None if matches!(method, Some(CONFIGURE | EXECUTE)) => None,
        None | Some(Value::Null) => Some(Members::new()),
        Some(Value::Object(params)) => Some(params),
        Some(_) => None,
    };

    let Some(id) = members.get("id") else {
        let params = params.filter(|_| method == Some("x/cancel"));
        return Ok(params.and_then(|params| cancel(&params)).map_or(Incoming::Unknown, Incoming::Cancel));
    };
    let Some(id) = CallId::from_wire(id) else {
        return Err(fail(None, ErrorCode::InvalidRequest, "`id` must be a 64-bit integer".to_owned()));
    };

    let bad = |name: &str| {
        fail(Some(id), ErrorCode::InvalidRequest, format!("`{name}` is missing or has the wrong type"))
    };
    let (method, params) = method.zip(params).ok_or_else(|| bad("method` or `params"))?;

    let call = match method {
        DESCRIBE => Call::Describe,
        SHUTDOWN => Call::Shutdown,
        PING => Call::Ping,
        CONFIGURE => Call::Configure(configure(params).map_err(bad)?),
        EXECUTE => Call::Execute(execute(params).map_err(bad)?),
        LOOKUP => Call::Lookup { key: text(&params, "key").map_err(bad)? },
        VALIDATE => Call::Validate(validate(params).map_err(bad)?),
        other => {
            let known = "describe, configure, execute, shutdown";
            let message = format!("no such method: {}; known: {known}", shown(other));
            return Err(fail(Some(id), ErrorCode::UnknownMethod, message));
        }
    };

    Ok(Incoming::Request(Request { id, call }))
}

fn text(params: &Members, name: &'static str) -> Result<String, &'static str> {
    params.get(name).and_then(Value::as_str).map(str::to_owned).ok_or(name)
}

/// Reads an object; empty if missing or null.
fn object(params: &mut Members, name: &'static str) -> Result<Members, &'static str> {
    match params.remove(name) {
        None | Some(Value::Null) => Ok(Members::new()),
        Some(Value::Object(members)) => Ok(members),
        Some(_) => Err(name),
    }
}

fn configure(mut params: Members) -> Result<Configure, &'static str> {
    let host = params.get("x_host").map(|host| HostHello::from_value(host).ok_or("x_host")).transpose()?;
    Ok(Configure { config: object(&mut params, "config")?, host })
}

fn execute(mut params: Members) -> Result<Execute, &'static str> {
    let undo = UndoRequest::from_wire(params.get("undo")).ok_or("undo")?;
    let context = params.get("x_call").map(|context| context_of(context).ok_or("x_call")).transpose()?;
    Ok(Execute { action: text(&params, "action")?, attrs: object(&mut params, "attrs")?, undo, context })
}

fn context_of(value: &Value) -> Option<CallContext> {
    Some(CallContext {
        run: value.text("run")?,
        step: value.text("step")?,
        attempt: value.get("attempt")?.as_u64()?.try_into().ok()?,
        key: value.text("key")?,
        deadline_ms: value.get("deadline_ms").and_then(Value::as_u64),
        traceparent: value.text("traceparent"),
    })
}

fn validate(mut params: Members) -> Result<Validate, &'static str> {
    let unknown = match params.get("unknown") {
        None | Some(Value::Null) => Vec::new(),
        Some(list) => {
            let paths = list.as_list().and_then(|paths| paths.iter().map(Path::from_value).collect());
            paths.ok_or("unknown")?
        }
    };

    Ok(Validate { action: text(&params, "action")?, attrs: object(&mut params, "attrs")?, unknown })
}

fn cancel(params: &Members) -> Option<Cancel> {
    Some(Cancel {
        id: CallId::from_wire(params.get("id")?)?,
        reason: text(params, "reason").unwrap_or_default(),
        grace_ms: params.get("grace_ms").and_then(Value::as_u64).unwrap_or_default(),
    })
}
