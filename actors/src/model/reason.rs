//! What has happened to a server that needs attention, and what to do about it.
//!
//! Operators see servers grouped by reason, each group with a remedy and a runbook.

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};

use super::{CycleOutcome, HostState};

/// Where the packages install the page that has a section for each reason.
const RUNBOOK: &str = "file:///usr/share/doc/quartermaster/reasons.md";
/// Error message of a server whose provisioning token differs from ours.
pub(crate) const WRONG_TOKEN: &str = "Incorrect provision token";

named_enum! {
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum FailureReason {
        NoReply = "no_reply",
        // The server expects another shared secret than our setting `token`.
        WrongToken = "wrong_token",
        // The server has answered with an error.
        Refused = "refused",
        InvalidReply = "invalid_reply",
        // This and the next are about provisioning.jwt, the login of a server that waits for its
        // configuration.
        ExpiredJwt = "expired_jwt",
        InvalidJwt = "invalid_jwt",
        Helper = "helper",
        // The helper's reply has no configuration, is too large, or would not bring the server into service.
        UnfitReply = "unfit_reply",
        // We have lost our connection to the broker; the server is not at fault.
        Connection = "connection",
        // The server has asked for a certificate that it must not have.
        Csr = "csr",
        // The server could not prove that it holds its new key, or a delayed request has replaced that key.
        KeyProof = "key_proof",
        // We could not issue its token or certificate, or encrypt its key.
        Signing = "signing",
        // The server could not update its software.
        Update = "update",
        // A provider step, a change on another system such as DNS, has failed.
        Step = "step",
        // It is not known whether such a step was done.
        StepUnknown = "step_unknown",
        // Such steps could not be undone.
        Undo = "undo",
        // One request got two different replies, usually from clones.
        Conflict = "conflict",
        // A running server has the same name.
        Duplicate = "duplicate",
        // It was configured and restarted, and is in provisioning mode again.
        CameBack = "came_back",
        // Another provisioner holds the server's lock.
        Busy = "busy",
        // A row of our database that may concern it can't be read, so its steps were not undone.
        Journal = "journal",
        Internal = "internal",
        Pending = "pending",
        Unconfirmed = "unconfirmed",
    }
}

impl FailureReason {
    /// Reads the reason from a cause and its message, as releases up to 0.2.0 worded it. This is only for
    /// their journals and replies: today's failures are stored with their reason.
    pub fn of(cause: &str, error: &str) -> Self {
        match cause {
            "token" if error.contains("token is expired") => Self::ExpiredJwt,
            "token" => Self::InvalidJwt,
            "empty_configuration" => Self::UnfitReply,
            "server_token" | "certificate" | "seal_key" => Self::Signing,
            _ => Self::from_name(cause).unwrap_or_else(|| Self::of_call(error)),
        }
    }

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
            Self::UnfitReply
        } else {
            Self::Internal
        }
    }

    /// The reason of servers that need attention although no attempt has failed. A pending one was refused
    /// its name, and an unconfirmed one was not seen after its restart.
    pub const fn of_state(state: HostState) -> Option<Self> {
        match state {
            HostState::Pending => Some(Self::Pending),
            HostState::Unconfirmed => Some(Self::Unconfirmed),
            _ => None,
        }
    }

    /// All names by which failures can be selected: reasons and causes.
    pub fn selectors() -> impl Iterator<Item = &'static str> {
        Self::ALL.into_iter().map(Self::name).chain(CycleOutcome::labels())
    }

    /// Shortens the message for display, and puts what has happened first.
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

    /// What to do about this server and others with the same reason. A command comes last in its text, so
    /// that it can be copied and run as it stands.
    pub fn remedy(self, host: &str) -> String {
        let text = match self {
            Self::NoReply => "check that they are on, or: quartermaster forget --cause no_reply --why gone",
            Self::WrongToken => "set `token` back if it changed, or replace their provisioning.jwt",
            Self::Refused | Self::InvalidReply | Self::KeyProof | Self::CameBack => {
                "read Choria's log on the server, and: quartermaster host {host}"
            }
            Self::ExpiredJwt => "replace provisioning.jwt in the image and on them; restart Choria",
            Self::InvalidJwt => "sign their provisioning.jwt with the key of `jwt_verify_cert`",
            Self::Helper | Self::UnfitReply => "quartermaster helper test --identity {host}",
            Self::Connection => "quartermaster check --connect",
            Self::Csr => "rename the server, or change `cert_deny_list` or `allow_reserved_names`",
            Self::Signing => "quartermaster check",
            Self::Update => "check that `upgrades_repository` has this version",
            Self::Step | Self::Undo | Self::Pending => "quartermaster host {host}",
            Self::StepUnknown | Self::Journal => {
                "check its steps, then: quartermaster retry {host} --why checked"
            }
            Self::Conflict => "rename the clone; if there is none, a reply is forged",
            Self::Duplicate => "rename one of them, or: quartermaster reject {host} --why duplicate",
            Self::Busy => "wait, or stop the other provisioner",
            Self::Internal => "report a bug with the log, unless a leader or claim was just lost",
            Self::Unconfirmed => {
                "read Choria's log, or await a rescue: quartermaster hosts --state unconfirmed"
            }
        };
        text.replace("{host}", host)
    }

    pub fn runbook(self) -> String {
        format!("{RUNBOOK}#{}", self.name())
    }
}

/// Shortens a failure of the helper, the site's program that decides what a server gets. Leaves out its
/// command. If it has exited with a message, that message comes first.
fn helper_detail(why: &str) -> String {
    let Some((_command, ending)) = why.strip_prefix("helper `").and_then(|rest| rest.split_once("` ")) else {
        return why.to_owned();
    };

    match ending.split_once("; last line on standard error: ") {
        Some((exit, line)) if exit.starts_with("exited") => format!("{line} (the helper {exit})"),
        _ => format!("the helper {ending}"),
    }
}

#[cfg(test)]
mod tests {
    use super::FailureReason as R;
    use crate::model::{CallFailure, CycleError as E, Step};

    #[test]
    fn stored_name_is_the_shown_name() {
        for reason in R::ALL {
            assert_eq!(serde_json::json!(reason), reason.name());
        }
    }

    #[test]
    fn reason_ignores_the_message() {
        let text = || "no reply: token is expired".to_owned();
        let call = |kind| E::Call { step: Step::Jwt, tries: 2, reason: text(), kind };

        for (error, reason) in [
            (call(CallFailure::NoReply), R::NoReply),
            (call(CallFailure::WrongToken), R::WrongToken),
            (call(CallFailure::Refused), R::Refused),
            (call(CallFailure::InvalidReply), R::InvalidReply),
            (call(CallFailure::TooLarge), R::UnfitReply),
            (call(CallFailure::Other), R::Internal),
            (E::InvalidReply { step: Step::Gencsr, reason: "x".to_owned() }, R::InvalidReply),
            (E::Connection { step: Step::Jwt, reason: text(), may_have_arrived: true }, R::Connection),
            (E::Token(text()), R::InvalidJwt),
            (E::KeyReplaced, R::KeyProof),
            (E::Csr(text()), R::Csr),
            (E::EmptyConfiguration, R::UnfitReply),
            (E::ServerToken(text()), R::Signing),
            (E::Certificate(text()), R::Signing),
            (E::SealKey(text()), R::Signing),
            (E::Update { version: text(), reason: text() }, R::Update),
            (E::ProviderStep { step: text(), error: text() }, R::Step),
            (E::NotUndone { first: None, left: text(), asks_operator: true }, R::StepUnknown),
            (E::NotUndone { first: None, left: text(), asks_operator: false }, R::Undo),
            (E::Conflict, R::Conflict),
            (E::Duplicate, R::Duplicate),
            (E::CameBack, R::CameBack),
            (E::AuthorityLost, R::Internal),
            (E::ActorStuck, R::Internal),
        ] {
            assert_eq!(error.reason(), reason, "{error}");
        }
    }
}
