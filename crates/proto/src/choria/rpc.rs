//! RPC requests and replies: the payload of a Choria message. A request names an agent and one of its
//! actions.
//!
//! Inputs and outputs may contain secrets, so `Debug` only shows their size.

use std::{borrow::Cow, fmt};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_kit::json::{self, JsonError, Limits};
use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use zeroize::Zeroizing;

/// The message of a host that refuses an action because another provisioner holds its lock.
pub(crate) const LOCK_REFUSAL: &str = "Could not obtain provisioning lock";

/// The status of an action's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StatusCode {
    /// 0: success.
    Ok,
    /// 1: the action failed or was refused, or the caller is not authorized.
    Aborted,
    /// 2: the agent doesn't have this action.
    UnknownAction,
    /// 3: an input is missing.
    MissingData,
    /// 4: the payload or the inputs couldn't be decoded.
    InvalidData,
    /// 5: any other error.
    UnknownError,
}

impl StatusCode {
    /// By number.
    const ALL: [Self; 6] = [
        Self::Ok,
        Self::Aborted,
        Self::UnknownAction,
        Self::MissingData,
        Self::InvalidData,
        Self::UnknownError,
    ];

    pub const fn number(self) -> u8 {
        self as u8
    }

    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }
}

/// Why a payload or an action's output was refused. Received text in messages is escaped and shortened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    #[error("cannot decode the RPC payload")]
    Json(#[source] JsonError),
    /// The host answered with a status other than 0.
    #[error("refused with status {}: {message}", code.number())]
    Refused {
        code: StatusCode,
        /// The host's message: escaped, at most 200 characters.
        message: String,
    },
    #[error("unknown RPC status code {number}")]
    Status { number: u8 },
    #[error(transparent)]
    Output(super::fields::FieldError),
}

impl RpcError {
    /// Whether another provisioner holds the host's lock. This is temporary and doesn't indicate a problem
    /// with the host.
    pub fn is_lock_refusal(&self) -> bool {
        matches!(self, Self::Refused { code: StatusCode::Aborted, message } if message == LOCK_REFUSAL)
    }

    pub(super) fn invalid(error: &serde_json::Error) -> Self {
        Self::Json(JsonError::invalid(error))
    }
}

#[derive(Clone)]
pub struct RpcRequest {
    pub agent: String,
    pub action: String,
    /// The inputs as JSON; `{}` if absent. May contain secrets.
    pub data: Box<RawValue>,
}

impl fmt::Debug for RpcRequest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "RpcRequest({:?} {:?}, {} bytes)", self.agent, self.action, self.data.get().len())
    }
}

#[derive(Clone)]
pub struct RpcReply {
    pub action: String,
    pub statuscode: StatusCode,
    /// `OK` or an error message. Untrusted.
    pub statusmsg: String,
    /// The outputs as JSON; `{}` if absent or null. May contain secrets.
    pub data: Box<RawValue>,
}

impl fmt::Debug for RpcReply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = escape_bounded(&self.statusmsg, 200);
        write!(out, "RpcReply({:?} {message:?}, {} bytes)", self.statuscode, self.data.get().len())
    }
}

#[derive(Serialize, Deserialize)]
struct WireRequest<'a> {
    agent: Cow<'a, str>,
    action: Cow<'a, str>,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
}

#[derive(Serialize, Deserialize)]
struct WireReply<'a> {
    action: Cow<'a, str>,
    statuscode: u8,
    statusmsg: Cow<'a, str>,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
}

/// Encodes the payload of a request. `data` contains the inputs as JSON and is sent unchanged.
///
/// # Errors
/// [`RpcError::Json`] if `data` is not exactly one JSON value.
pub fn encode_request(agent: &str, action: &str, data: &str) -> Result<Zeroizing<Vec<u8>>, RpcError> {
    let data: &RawValue = serde_json::from_str(data).map_err(|error| RpcError::invalid(&error))?;
    Ok(json::to_secret_bytes(&WireRequest { agent: agent.into(), action: action.into(), data: Some(data) }))
}

/// Decodes the payload of a request like a host: JSON, optionally in base64.
///
/// # Errors
/// [`RpcError::Json`] if the payload is not a request or exceeds [`Limits::FRAME`].
pub fn decode_request(payload: &[u8]) -> Result<RpcRequest, RpcError> {
    let decoded = STANDARD.decode(payload).map(Zeroizing::new);
    let bytes = decoded.as_ref().map_or(payload, |bytes| bytes);
    let wire: WireRequest<'_> = json::object(bytes, &Limits::FRAME).map_err(RpcError::Json)?;
    Ok(RpcRequest {
        agent: wire.agent.into_owned(),
        action: wire.action.into_owned(),
        data: wire.data.map_or_else(empty_object, RawValue::to_owned),
    })
}

pub fn encode_reply(reply: &RpcReply) -> Vec<u8> {
    let wire = WireReply {
        action: (&reply.action).into(),
        statuscode: reply.statuscode.number(),
        statusmsg: (&reply.statusmsg).into(),
        data: Some(&reply.data),
    };
    std::mem::take(&mut *json::to_secret_bytes(&wire))
}

/// Decodes the payload of a reply, whatever its status. [`super::agents::decode_output`] checks the status.
///
/// # Errors
/// [`RpcError::Json`] if the payload is not a reply or exceeds [`Limits::FRAME`], [`RpcError::Status`] for an
/// unknown status.
pub fn decode_reply(payload: &[u8]) -> Result<RpcReply, RpcError> {
    let wire: WireReply<'_> = json::object(payload, &Limits::FRAME).map_err(RpcError::Json)?;
    Ok(RpcReply {
        action: wire.action.into_owned(),
        statuscode: StatusCode::from_number(wire.statuscode)
            .ok_or(RpcError::Status { number: wire.statuscode })?,
        statusmsg: wire.statusmsg.into_owned(),
        data: wire.data.map_or_else(empty_object, RawValue::to_owned),
    })
}

pub(super) fn empty_object() -> Box<RawValue> {
    RawValue::from_string("{}".to_owned()).unwrap_or_else(|_| RawValue::NULL.to_owned())
}
