//! The replies of instances, as commands and other instances read them.

use async_nats::Message;
use quartermaster_common::exit::Exit;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::api::{ApiError, UnreadableRows};

/// The error code of a reply that this program can't read.
const UNREADABLE: &str = "unreadable_reply";
/// The field of a response that has [`UnreadableRows`].
const UNREADABLE_ROWS: &str = "unreadable_rows";

/// Error response. The headers `Nats-Service-Error` and `Nats-Service-Error-Code` contain the error, too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct ErrorReply {
    /// Identity of the instance.
    pub instance: String,
    /// Details of the error.
    pub error: ErrorBody,
}

/// Details of an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct ErrorBody {
    /// Stable error code for programs: `bad_input`, `forbidden`, `unknown_host`, `committed`, `not_now`, `busy`,
    /// `unavailable` or `too_large`.
    pub code: String,
    /// Corresponding HTTP status code.
    pub status: u16,
    /// Error message.
    pub message: String,
    /// Invalid part of the request, as a JSON pointer. Missing unless the code is `bad_input`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

impl ErrorBody {
    /// Another instance's refusal of the input, as an error of this instance.
    pub(crate) fn as_bad_input(&self) -> Option<ApiError> {
        let at = self.at.clone()?;
        let what = self.message.strip_prefix(&format!("{at}: ")).unwrap_or(&self.message).to_owned();
        Some(ApiError::BadInput { at, what })
    }
}

impl From<&ApiError> for ErrorBody {
    fn from(error: &ApiError) -> Self {
        Self {
            code: error.code().to_owned(),
            status: error.status(),
            message: quartermaster_common::text::chain(error),
            at: error.at().map(str::to_owned),
        }
    }
}

/// Why a message is not the reply of an instance.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAReply {
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the field `instance` is missing")]
    NoInstance,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct InstanceReply {
    pub instance: String,
    /// The response, or the error reported by the instance.
    pub body: Result<Value, ErrorBody>,
}

impl InstanceReply {
    /// Parses a message that is not encrypted.
    pub(crate) fn of(message: &Message) -> Result<Self, NotAReply> {
        let is_error =
            message.headers.as_ref().is_some_and(|headers| headers.get("Nats-Service-Error").is_some());
        Self::parse(&message.payload, is_error)
    }

    pub(crate) fn parse(payload: &[u8], is_error: bool) -> Result<Self, NotAReply> {
        let body: Value = serde_json::from_slice(payload)?;
        let instance = body.get("instance").and_then(Value::as_str).ok_or(NotAReply::NoInstance)?.to_owned();

        if !is_error {
            return Ok(Self { instance, body: Ok(body) });
        }
        Ok(match serde_json::from_value::<ErrorReply>(body) {
            Ok(reply) => Self { instance, body: Err(reply.error) },
            Err(error) => Self::unreadable(&instance, error),
        })
    }

    /// The error for a reply that this program can't read.
    pub(crate) fn unreadable(instance: &str, why: impl std::fmt::Display) -> Self {
        let message = format!(
            "the instance's reply cannot be parsed: {why}; use the same version of `quartermaster` \
             as the instance"
        );
        let error = ErrorBody { code: UNREADABLE.to_owned(), status: 502, message, at: None };
        Self { instance: instance.to_owned(), body: Err(error) }
    }

    fn has_error(&self, code: &str) -> bool {
        self.body.as_ref().is_err_and(|error| error.code == code)
    }

    pub(crate) fn is_unreadable(&self) -> bool {
        self.has_error(UNREADABLE)
    }

    /// True if the server is between its configuration and its restart, and can't be changed now.
    pub(crate) fn is_committed(&self) -> bool {
        self.has_error("committed")
    }

    /// True if the instance has left a `reprovision` to the one that reprovisions servers.
    pub(crate) fn is_without_plan(&self) -> bool {
        self.body.as_ref().is_ok_and(|body| !body.get("reprovision").is_some_and(Value::is_object))
    }

    /// True if the instance doesn't know the requested host.
    pub(crate) fn is_unknown_host(&self) -> bool {
        self.has_error("unknown_host")
    }
}

/// The replies of all instances, sorted by instance.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct InstanceReplies {
    pub replies: Vec<InstanceReply>,
    /// Instances that responded to the ping but not to the request.
    pub silent: Vec<String>,
    /// False if the request went to one instance.
    pub asked_all: bool,
}

impl InstanceReplies {
    /// True if all known instances replied without an error, none would lose the change at a restart, and all could
    /// read the rows that the selectors need.
    pub(crate) fn is_success(&self) -> bool {
        let is_complete = |body: &Value| {
            body.get("unsaved") != Some(&Value::Bool(true)) && body.get(UNREADABLE_ROWS).is_none()
        };
        self.silent.is_empty() && self.replies.iter().all(|reply| reply.body.as_ref().is_ok_and(is_complete))
    }

    /// The servers that the instances have not selected, because their rows can't be read.
    pub(crate) fn unreadable_rows(&self) -> Option<UnreadableRows> {
        let found =
            self.bodies().filter_map(|body| UnreadableRows::deserialize(body.get(UNREADABLE_ROWS)?).ok());
        UnreadableRows::join(found)
    }

    pub(crate) fn exit(&self) -> Exit {
        if self.is_success() { Exit::Success } else { Exit::Failure }
    }

    /// Adds an error if every instance has left a `reprovision` to another one, as they do during a failover.
    pub(crate) fn require_reprovision_plan(&mut self) {
        let is_left_to_others = self.replies.iter().all(InstanceReply::is_without_plan);
        if !is_left_to_others || !self.is_success() {
            return;
        }
        let Some(first) = self.replies.first() else { return };

        let message = "the request was not accepted, because the instance that reprovisions servers did not \
            respond. Run the command again without --instance; if that instance has failed, another one takes \
            over in about a minute";
        let error =
            ErrorBody { code: "not_now".to_owned(), status: 409, message: message.to_owned(), at: None };
        self.replies.push(InstanceReply { instance: first.instance.clone(), body: Err(error) });
    }

    /// The responses of all instances that did not report an error.
    pub(crate) fn bodies(&self) -> impl Iterator<Item = &Value> {
        self.replies.iter().filter_map(|reply| reply.body.as_ref().ok())
    }
}
