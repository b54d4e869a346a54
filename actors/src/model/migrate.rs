//! Derives a `FailureReason` for failures that versions up to 0.2.0 recorded, which have only a cause and a
//! message. Journal migration uses it.
//!
//! Matching on message text is safe here, because the wording of those releases can no longer change. Current code
//! must not depend on the wording of a message.

use super::reason::{FailureReason, WRONG_TOKEN};

impl FailureReason {
    /// The reason for a failure with this `cause`, which is a short label for the kind of error, and this message.
    ///
    /// `token` is about the server's provisioning.jwt, and `UnfitReply` means an unusable configuration. A cause that
    /// is not also the name of a reason is treated as a failed RPC call.
    pub(crate) fn of_old_message(cause: &str, error: &str) -> Self {
        match cause {
            "token" if error.contains("token is expired") => Self::ExpiredJwt,
            "token" => Self::InvalidJwt,
            "empty_configuration" => Self::UnfitReply,
            "server_token" | "certificate" | "seal_key" => Self::Signing,
            _ => Self::from_name(cause).unwrap_or_else(|| Self::of_call(error)),
        }
    }

    /// The reason for a failed RPC call, whose message has the form `step: why`.
    fn of_call(error: &str) -> Self {
        let Some((step, why)) = error.split_once(": ") else { return Self::Internal };

        let is_invalid_reply = why.starts_with("invalid reply")
            || why.starts_with("the reply is invalid")
            || step.ends_with("invalid reply");

        if why.starts_with("no reply") {
            Self::NoReply
        } else if why.starts_with("the server refused") {
            if why.contains(WRONG_TOKEN) { Self::WrongToken } else { Self::Refused }
        } else if is_invalid_reply {
            Self::InvalidReply
        } else if why.starts_with("the request has") {
            // "the request has N bytes": the configuration was larger than the broker accepts.
            Self::UnfitReply
        } else {
            Self::Internal
        }
    }
}
