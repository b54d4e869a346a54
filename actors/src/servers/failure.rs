//! Why a server is not in service, as its record stores it: a kind for decisions, and a text for operators.
//!
//! The tracker's loops pass a [`RecordFailure`] with the event that marks a server as failed. Records from 0.2.0 have
//! no kind and are recognized by their texts, so those texts must never change.

use serde::{Deserialize, Serialize};

/// The message for operators about a server that did not come back after its restart.
pub(crate) const NOT_SEEN: &str =
    "no answer since its restart: check that it is running and can reach its broker";

// These texts identify the failure in a stored record that has no kind.
const NO_ANSWER: &str = "no answer after the restart";
const NO_RETURN: &str = "not provisioned again after `reprovision` or an upgrade";
const PENDING: &str = "it is pending: ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecordFailureKind {
    /// The server was not seen after its restart.
    NoAnswer,
    /// The server was not seen after a reprovision request or an upgrade.
    NoReturn,
    /// The server is in provisioning mode after a reprovision request, and waits for an operator because admission
    /// could not verify that the name is its own.
    Pending,
    /// The rules or the helper have shut the server down after a reprovision request.
    Retired,
    /// The server was not seen after its restart, and has returned to provisioning mode since.
    Rescued,
    /// Any other failure, or a kind that this release doesn't know.
    #[serde(other)]
    Other,
}

impl RecordFailureKind {
    /// Derives the kind for a record of an earlier release, which only has the text.
    pub(crate) fn of_old_text(text: &str) -> Self {
        match text {
            NO_ANSWER => Self::NoAnswer,
            NO_RETURN => Self::NoReturn,
            _ if text.starts_with(PENDING) => Self::Pending,
            _ => Self::Other,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct RecordFailure {
    pub kind: RecordFailureKind,
    pub text: String,
}

impl RecordFailure {
    pub(crate) fn no_answer() -> Self {
        Self { kind: RecordFailureKind::NoAnswer, text: NO_ANSWER.to_owned() }
    }

    pub(crate) fn no_return() -> Self {
        Self { kind: RecordFailureKind::NoReturn, text: NO_RETURN.to_owned() }
    }

    pub(crate) fn pending(reason: &str) -> Self {
        Self { kind: RecordFailureKind::Pending, text: format!("{PENDING}{reason}") }
    }

    pub(crate) fn retired() -> Self {
        Self {
            kind: RecordFailureKind::Retired,
            text: "retired: shut down by the rules or the helper".to_owned(),
        }
    }

    pub(crate) fn other(text: impl Into<String>) -> Self {
        Self { kind: RecordFailureKind::Other, text: text.into() }
    }
}
