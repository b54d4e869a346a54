//! The ways in which a provisioning attempt (`Attempt`) can end, the name of each outcome, and whether the server is
//! retried. `host` produces an `AttemptOutcome`, and `scheduler`, `servers`, the journal and the metrics consume it.
//!
//! A failure has two classifications. Its *cause* mostly names the failed step, and is a metric label. Its *reason*
//! says what went wrong, and selects the advice for operators. Both come from fixed sets, and never from the
//! message text.

use quartermaster_common::supervise::ExitCause;
use quartermaster_common::text::counted;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::attestation::MachineKey;

use super::failure::decider;
use crate::model::reason::FailureReason;
use crate::model::{AttemptResult, Step};

/// Maximum length of an error message, in characters.
pub(super) const MAX_ERROR_CHARS: usize = 500;

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// The server is configured and was told to restart.
    Provisioned,
    /// The server was told to update itself. It returns in provisioning mode with the new version.
    Updating,
    /// The server was told to shut down, as requested by the helper.
    ShutDown {
        /// The helper's message, truncated and escaped.
        message: String,
    },
    /// The server is no longer in provisioning mode.
    AlreadyServing,
    /// The helper deferred the server.
    Deferred {
        /// The helper's message, truncated and escaped.
        message: String,
    },
    /// Admission refused the machine the name that it claims.
    Pending(PendingMachine),
    /// Another provisioner holds the server's provisioning lock. That lock is on the server itself, unlike a claim.
    Busy,
    /// This instance was paused or is stopping. The server was not changed.
    Interrupted,
    /// Another instance of the cluster has claimed the server. Nothing was done.
    Elsewhere,
    /// Provider steps of an earlier attempt were undone. The server can start again.
    Undone,
    Failed(AttemptError),
}

/// A machine that waits for an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingMachine {
    pub reason: String,
    /// The machine's verified host key.
    pub key: Option<MachineKey>,
    /// The name belongs to a known host key, or its server is being reprovisioned. Such a machine is listed however
    /// many are pending.
    pub is_known: bool,
}

impl AttemptOutcome {
    /// The cause with which the attempt of a pending machine is stored and counted.
    pub const PENDING: &str = "pending";

    /// The result in the journal and in the API.
    pub const fn result(&self) -> AttemptResult {
        match self {
            Self::Provisioned => AttemptResult::Provisioned,
            Self::Updating => AttemptResult::Updating,
            Self::ShutDown { .. } => AttemptResult::ShutDown,
            Self::AlreadyServing => AttemptResult::Serving,
            Self::Deferred { .. } | Self::Pending(_) => AttemptResult::Deferred,
            Self::Busy => AttemptResult::Busy,
            Self::Interrupted => AttemptResult::Interrupted,
            Self::Elsewhere => AttemptResult::Elsewhere,
            Self::Undone => AttemptResult::Undone,
            Self::Failed(_) => AttemptResult::Failed,
        }
    }

    /// The value of the metric label `cause`: the result, or the cause of the failure.
    pub const fn label(&self) -> &'static str {
        if let Some(cause) = self.cause() { cause } else { self.result().name() }
    }

    /// Why the server was not provisioned, if the result doesn't say it.
    pub const fn cause(&self) -> Option<&'static str> {
        match self {
            Self::Failed(error) => Some(error.cause()),
            Self::Pending(_) => Some(Self::PENDING),
            _ => None,
        }
    }

    /// All values of the metric label `cause`.
    pub fn labels() -> impl Iterator<Item = &'static str> {
        use AttemptResult::{Elsewhere, Failed, Lost, Running, Undone};

        // Failures are counted by their cause. `Elsewhere` and `Undone` did not try to provision the server. `Lost` and
        // `Running` are not the result of any `AttemptOutcome`.
        let uncounted = [Failed, Lost, Running, Elsewhere, Undone];
        let results = AttemptResult::ALL.into_iter().filter(move |result| !uncounted.contains(result));

        // Provider steps have a cause of their own, and `Canary` only waits for earlier servers to come up.
        let steps =
            Step::ALL.into_iter().filter(|step| !matches!(step, Step::Before | Step::After | Step::Canary));

        results
            .map(AttemptResult::name)
            .chain(steps.map(Step::name))
            .chain(AttemptError::CAUSES)
            .chain([Self::PENDING])
    }

    /// The error, if the attempt failed.
    pub const fn error(&self) -> Option<&AttemptError> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }

    /// The error message of a failure, or the helper's message.
    pub fn message(&self) -> Option<String> {
        match self {
            Self::Failed(error) => Some(error.message()),
            Self::Pending(machine) => Some(machine.reason.clone()),
            Self::Deferred { message } | Self::ShutDown { message } if !message.is_empty() => {
                Some(message.clone())
            }
            Self::Deferred { .. }
            | Self::ShutDown { .. }
            | Self::Provisioned
            | Self::Updating
            | Self::AlreadyServing
            | Self::Busy
            | Self::Interrupted
            | Self::Elsewhere
            | Self::Undone => None,
        }
    }
}

/// What happens to a server after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryRule {
    /// Retry with exponential backoff. A server that did not answer and probably does not exist is forgotten
    /// instead.
    Backoff,
    /// Like `Backoff`, but the server is never forgotten, because the failure says nothing about the server.
    BackoffAndKeep,
    /// The attempt's actor ended or got stuck. Like `BackoffAndKeep`, but a server that may be configured first gets
    /// time to restart.
    AttemptLost,
    /// Don't retry until an operator has checked the server, because a retry would fail in the same way.
    Operator,
}

/// How one try of an RPC call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallFailure {
    /// The request was sent, but no reply arrived in time.
    NoReply,
    /// The server answered with an error.
    Refused,
    /// The server expects another provisioning token.
    WrongToken,
    InvalidReply,
    /// The request is larger than the broker allows.
    TooLarge,
    /// There was no connection to the broker. This says nothing about the server.
    Disconnected,
    /// The request could not be signed or queued.
    Other,
}

impl CallFailure {
    const fn reason(self) -> FailureReason {
        match self {
            Self::NoReply => FailureReason::NoReply,
            Self::Refused => FailureReason::Refused,
            Self::WrongToken => FailureReason::WrongToken,
            Self::InvalidReply => FailureReason::InvalidReply,
            Self::TooLarge => FailureReason::UnfitReply,
            Self::Disconnected => FailureReason::Connection,
            Self::Other => FailureReason::Internal,
        }
    }
}

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttemptError {
    /// All tries of an RPC call failed, or the call failed with an error that can't be retried.
    #[error("{} failed after {}: {reason}", step.name(), attempts_text(*.tries))]
    Call {
        step: Step,
        /// Number of tries.
        tries: u32,
        /// Error of the last try.
        reason: String,
        kind: CallFailure,
        /// The message with which the server has refused the call.
        refusal: Option<String>,
    },
    /// There was no connection to the broker.
    #[error("{} {}: {reason}", step.name(), if *.may_have_arrived { "may have reached the server, but the connection was lost" } else { "was not requested" })]
    Connection {
        step: Step,
        reason: String,
        /// At least one try was sent.
        may_have_arrived: bool,
    },
    /// The reply can't be used.
    #[error("{} returned an invalid reply: {reason}", step.name())]
    InvalidReply { step: Step, reason: String },
    #[error("the server's provisioning.jwt was rejected: {message}")]
    Token { reason: FailureReason, message: String },
    /// The server did not prove that it owns the key it sent.
    #[error("the server could not prove possession of its Ed25519 key: {0}")]
    KeyProof(String),
    /// The server created a new key after the one that this attempt uses.
    #[error("a delayed request replaced the server's Ed25519 key; the next attempt starts over")]
    KeyReplaced,
    #[error("the server's certificate request was refused: {0}")]
    Csr(String),
    /// `reason` begins with who has failed: the helper or the rules.
    #[error("{reason}")]
    Helper { reason: String, details: Option<HelperDetails> },
    #[error("the rules or the helper produced an empty configuration")]
    EmptyConfiguration,
    #[error("could not issue the server's token: {0}")]
    ServerToken(String),
    #[error("could not issue the server's certificate: {0}")]
    Certificate(String),
    /// The server would not come into service with the helper's configuration, or that configuration has locked the
    /// server out twice.
    #[error("the server would not come into service with this configuration: {0}")]
    UnusableConfiguration(String),
    #[error("could not encrypt the server's private key: {0}")]
    SealKey(String),
    #[error("could not upgrade Choria to version {version}: {reason}")]
    Update {
        /// The requested version.
        version: String,
        reason: String,
    },
    #[error("step {step} failed: {error}")]
    ProviderStep { step: String, error: String },
    /// It is unknown whether a provider step was executed.
    #[error("the outcome of step {step} is unknown: {error}")]
    ProviderStepUnknown { step: String, error: String },
    /// Provider steps could not be undone.
    #[error("{}not undone: {left}", first.as_ref().map_or_default(|first| format!("{first}; ")))]
    NotUndone {
        /// Why the attempt failed before the undo; `None` if it did not fail.
        first: Option<String>,
        /// The steps that were not undone.
        left: String,
        /// True if the outcome of a step is unknown, so an operator must check it.
        asks_operator: bool,
    },
    /// Between `configure` and the restart, this instance lost leadership or its claim, the lock that keeps
    /// other instances off the server.
    #[error("this instance lost leadership, or its claim on the server, before it could restart the server")]
    AuthorityLost,
    /// A request got two different replies.
    #[error(
        "received two different replies to one request: two machines have this name, such as clones, or one reply is forged"
    )]
    Conflict,
    /// A running server has the same name.
    #[error(
        "a running server has the same name; rename one of the two machines, or shut this one down with `reject`"
    )]
    Duplicate,
    /// The server was provisioned, but did not leave provisioning mode.
    #[error("the server is still in provisioning mode after its restart")]
    CameBack,
    #[error("internal error: the provisioning task ended unexpectedly ({0})")]
    ActorEnded(ExitCause),
    #[error("internal error: the provisioning task made no progress and was replaced")]
    ActorStuck,
    /// The attempt's actor was lost after `configure` may have been sent, so it is unknown whether the server was told
    /// to restart.
    #[error("an internal error interrupted the attempt while the server was being configured")]
    RestartLost,
}

/// A failure of the rules or the helper, in the parts that operators see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelperDetails {
    /// What has happened, without the helper's command.
    pub(crate) summary: String,
    /// The last line that the helper has written, or its error.
    pub(crate) output: Option<String>,
}

pub(super) fn attempts_text(count: u32) -> String {
    counted(count, "attempt", "attempts")
}

/// How a failure is counted, shown and retried.
struct FailureClass {
    cause: &'static str,
    reason: FailureReason,
    retry: RetryRule,
}

impl AttemptError {
    /// The rules, or else the helper, have failed for the reason `why`.
    pub fn helper(has_rules: bool, why: &str) -> Self {
        Self::helper_with(has_rules, why, HelperDetails { summary: why.to_owned(), output: None })
    }

    pub(crate) fn helper_with(has_rules: bool, why: &str, details: HelperDetails) -> Self {
        let reason = format!("{} failed: {why}", decider(has_rules));
        Self::Helper { reason, details: Some(details) }
    }

    /// The server's provisioning.jwt is missing or malformed.
    pub const fn invalid_token(message: String) -> Self {
        Self::Token { reason: FailureReason::InvalidJwt, message }
    }

    /// All values of [`Self::cause`] that aren't names of steps.
    const CAUSES: [&str; 13] = [
        "unfit_reply",
        "duplicate",
        "connection",
        "token",
        "key_proof",
        "csr",
        "empty_configuration",
        "conflict",
        "step",
        "step_unknown",
        "came_back",
        "actor",
        "stuck",
    ];

    const fn class(&self) -> FailureClass {
        use FailureReason as Reason;
        use RetryRule::{AttemptLost, Backoff, BackoffAndKeep, Operator};

        let (cause, reason, retry) = match self {
            Self::Call { step, kind, .. } => (step.name(), kind.reason(), Backoff),
            Self::Connection { .. } => ("connection", Reason::Connection, BackoffAndKeep),
            Self::InvalidReply { step, .. } => (step.name(), Reason::InvalidReply, Backoff),
            Self::Token { reason, .. } => ("token", *reason, Backoff),
            Self::KeyProof(_) | Self::KeyReplaced => ("key_proof", Reason::KeyProof, Backoff),
            Self::Csr(_) => ("csr", Reason::Csr, Backoff),
            Self::Helper { .. } => (Step::Helper.name(), Reason::Helper, Backoff),
            Self::EmptyConfiguration => ("empty_configuration", Reason::UnfitReply, Backoff),
            Self::ServerToken(_) => (Step::ServerToken.name(), Reason::Signing, Backoff),
            Self::Certificate(_) => (Step::Certificate.name(), Reason::Signing, Backoff),
            Self::UnusableConfiguration(_) => ("unfit_reply", Reason::UnfitReply, Backoff),
            Self::SealKey(_) => (Step::SealKey.name(), Reason::Signing, Backoff),
            Self::Update { .. } => (Step::Update.name(), Reason::Update, Backoff),
            Self::ProviderStep { .. } => ("step", Reason::Step, Backoff),
            Self::ProviderStepUnknown { .. } | Self::NotUndone { asks_operator: true, .. } => {
                ("step_unknown", Reason::StepUnknown, Operator)
            }
            Self::NotUndone { .. } => (Step::Undo.name(), Reason::Undo, Backoff),
            // These two count like a lost reply to the restart: the server may still start with its new configuration.
            Self::AuthorityLost => (Step::Restart.name(), Reason::Internal, Backoff),
            Self::RestartLost => (Step::Restart.name(), Reason::Internal, AttemptLost),
            Self::Conflict => ("conflict", Reason::Conflict, Backoff),
            Self::Duplicate => ("duplicate", Reason::Duplicate, Backoff),
            Self::CameBack => ("came_back", Reason::CameBack, Backoff),
            Self::ActorEnded(_) => ("actor", Reason::Internal, AttemptLost),
            Self::ActorStuck => ("stuck", Reason::Internal, AttemptLost),
        };
        FailureClass { cause, reason, retry }
    }

    /// The cause, one of a fixed set. Servers are grouped by it, and it is a metric label.
    pub const fn cause(&self) -> &'static str {
        self.class().cause
    }

    /// The reason that operators see.
    pub(crate) const fn reason(&self) -> FailureReason {
        self.class().reason
    }

    /// Whether and how the roster retries the server after this failure.
    pub const fn retry(&self) -> RetryRule {
        self.class().retry
    }

    /// Whether the helper or our own keys are the cause, so that other servers would fail too.
    pub(crate) const fn is_ours(&self) -> bool {
        matches!(
            self,
            Self::Helper { .. }
                | Self::EmptyConfiguration
                | Self::ServerToken(_)
                | Self::Certificate(_)
                | Self::UnusableConfiguration(_)
                | Self::SealKey(_)
        )
    }

    /// Whether the server has refused the `restart` request, which it does if its new configuration is invalid.
    pub(crate) fn is_refused_restart(&self) -> bool {
        matches!(
            self,
            Self::Call { step: Step::Restart, kind: CallFailure::Refused | CallFailure::WrongToken, .. }
        )
    }

    /// The error message, truncated and without control characters.
    pub fn message(&self) -> String {
        escape_bounded(&self.to_string(), MAX_ERROR_CHARS)
    }
}
