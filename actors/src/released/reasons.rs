//! The released forms of the reasons for which a server needs attention (`FailureReason`), and of the lists of
//! reasons for which its preflight check fails (`RehearsalReason::ALL` and `EVERY`).
//!
//! These exist only for programs written against a release, which may match on every variant or rely on the length
//! of `ALL`. So nothing may be added here. New reasons go into the current types in `model`, and convert to
//! `FailureReason::Internal`. In this file, `living` names the current types.

use quartermaster_kit::named_enum;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

use crate::fleet::Advice;
use crate::internal::{self as living, Variants as _};
use crate::model::{HostState, RehearsalReason};

named_enum! {
    /// Why a server needs attention. docs/reasons.md explains each reason.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum FailureReason {
        NoReply = "no_reply",
        WrongToken = "wrong_token",
        Refused = "refused",
        InvalidReply = "invalid_reply",
        ExpiredJwt = "expired_jwt",
        InvalidJwt = "invalid_jwt",
        Helper = "helper",
        UnfitReply = "unfit_reply",
        Connection = "connection",
        Csr = "csr",
        KeyProof = "key_proof",
        Signing = "signing",
        Update = "update",
        Step = "step",
        StepUnknown = "step_unknown",
        Undo = "undo",
        Conflict = "conflict",
        Duplicate = "duplicate",
        CameBack = "came_back",
        Busy = "busy",
        Journal = "journal",
        Internal = "internal",
        Pending = "pending",
        Unconfirmed = "unconfirmed",
    }
}

impl From<living::FailureReason> for FailureReason {
    /// A reason that was added after the release becomes `Internal`.
    fn from(reason: living::FailureReason) -> Self {
        Self::from_name(reason.name()).unwrap_or(Self::Internal)
    }
}

impl From<FailureReason> for living::FailureReason {
    fn from(reason: FailureReason) -> Self {
        Self::from_name(reason.name()).unwrap_or(Self::Internal)
    }
}

impl FailureReason {
    /// Derives the reason from a failure's cause, such as the name of the step that failed, and from its message as
    /// releases up to 0.2.0 worded it.
    pub fn of(cause: &str, error: &str) -> Self {
        living::FailureReason::of_old_message(cause, error).into()
    }

    /// The reason of a server that needs attention although no attempt has failed. A pending server was not
    /// admitted, and an unconfirmed one was not seen after its restart.
    pub const fn of_state(state: HostState) -> Option<Self> {
        match state {
            HostState::Pending => Some(Self::Pending),
            HostState::Unconfirmed => Some(Self::Unconfirmed),
            _ => None,
        }
    }

    /// All names by which failures can be selected: reasons and causes.
    pub fn selectors() -> impl Iterator<Item = &'static str> {
        living::FailureReason::selectors()
    }

    /// Shortens a message of the form `step: why` for display, and puts what has happened first.
    pub fn detail(self, error: &str) -> String {
        let Some((step, why)) = error.split_once(": ") else { return error.to_owned() };

        match self {
            Self::NoReply | Self::WrongToken | Self::Refused | Self::InvalidReply => {
                format!("{} ({step})", why.trim_start_matches("the server refused: "))
            }
            Self::ExpiredJwt | Self::InvalidJwt => why
                .trim_start_matches("failed to verify the provisioning token: ")
                .replacen("token is expired: it ended", "expired", 1),
            Self::Csr | Self::UnfitReply | Self::KeyProof => why.to_owned(),
            Self::Helper => helper_detail(why),
            _ => error.to_owned(),
        }
    }

    /// The fix for this server and others with the same reason.
    pub fn remedy(self, host: &str) -> String {
        living::FailureReason::from(self).remedy(host)
    }

    pub fn runbook(self) -> String {
        living::FailureReason::from(self).runbook()
    }
}

/// Shortens the error of a helper by leaving out its command. If the helper has exited with a message, that message
/// comes first.
fn helper_detail(why: &str) -> String {
    let Some((_command, ending)) = why.strip_prefix("helper `").and_then(|rest| rest.split_once("` ")) else {
        return why.to_owned();
    };

    match ending.split_once("; last line on standard error: ") {
        Some((exit, line)) if exit.starts_with("exited") => format!("{line} (the helper {exit})"),
        _ => format!("the helper {ending}"),
    }
}

impl Advice {
    /// The explanation and the fix that operators see for a server that has failed with this reason and message.
    pub fn new(reason: FailureReason, error: &str, host: &Identity) -> Self {
        Self::about(reason.into(), reason.detail(error), host)
    }
}

impl RehearsalReason {
    /// All values, in the order of their declaration.
    pub const EVERY: &[Self] = Self::VARIANTS;

    /// The values of version 0.3.0. An array's length is a part of its type, so this one can't grow. [`Self::EVERY`]
    /// has all values.
    pub const ALL: [Self;
        [
            "provisioning_jwt",
            "broker_gone",
            "other_token",
            "caller_denied",
            "call_refused",
            "not_admitted",
            "name_refused",
            "rules_fail",
            "would_defer",
            "reply_unfit",
            "cannot_sign",
            "facts_unknown",
            "route_unknown",
            "helper_decides",
            "not_rehearsed",
        ]
        .len()] = [
        Self::ProvisioningJwt,
        Self::BrokerGone,
        Self::OtherToken,
        Self::CallerDenied,
        Self::CallRefused,
        Self::NotAdmitted,
        Self::NameRefused,
        Self::RulesFail,
        Self::WouldDefer,
        Self::ReplyUnfit,
        Self::CannotSign,
        Self::FactsUnknown,
        Self::RouteUnknown,
        Self::HelperDecides,
        Self::NotRehearsed,
    ];
}
