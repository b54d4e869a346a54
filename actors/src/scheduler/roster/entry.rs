//! The entry for one server in the roster. The roster changes entries, and the `Scheduler` reads them to answer
//! queries.
//!
//! A server waits in the queue, gets a provisioning attempt, and then either leaves provisioning mode or waits for
//! another attempt. It is in exactly one `ServerState` at a time. The entry also holds what must outlive an
//! attempt: earlier failures, provider steps, and the point from which an interrupted attempt continues.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;
use quartermaster_proto::helper::HelperReply;
use quartermaster_providers::steps::StepLog;

use super::Sighting;
use super::queue::QueuePosition;
use crate::host::Commitment;
use crate::journal::{AttemptFailure, LastCommand, ServerHistory};
use crate::model::failure::Failure;
use crate::model::reason::FailureReason;
use crate::model::{AttemptError, AttemptOutcome, AttemptResult, HostState};
use crate::scheduler::Advice;

/// Whether the server in an attempt has answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContactPhase {
    /// The first RPC call is in progress.
    Contacting,
    /// The server did not answer soon. The attempt keeps waiting, but no longer counts against the concurrency
    /// limit `in_flight`.
    Silent,
    Answered,
}

/// How a server left provisioning mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// The server was sent this command, which ends its process. `Reprovision` is sent to a running server outside any
    /// attempt, and the entry then waits for that server to enter provisioning mode.
    Told(LastCommand),
    /// The server replied that it is no longer in provisioning mode.
    Reported,
    /// The server disappeared after an attempt that may have configured it.
    Vanished,
}

/// A server's state and its times. All instants come from tokio's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    /// In the queue.
    Waiting { since: Instant, position: QueuePosition },
    /// In an attempt.
    Provisioning {
        attempt_id: u64,
        since: Instant,
        phase: ContactPhase,
        /// The server has been seen in service since the start of the attempt. This takes effect when the attempt ends.
        is_in_service: bool,
    },
    /// The server has left provisioning mode, or is about to. Its record in `crate::servers` says whether it came
    /// into service. `began` is the start of its attempt.
    Left { how: Departure, since: Instant, began: Instant },
    /// Waiting for the next attempt, after a failure or because the helper deferred the server.
    Retrying { since: Instant, until: Instant, began: Instant, deferred: bool },
    /// Admission refused the machine the name that it claims. The machine is rechecked at `until`, because its host
    /// key attestation or an operator's invitation may arrive late.
    Pending { since: Instant, until: Instant },
    /// Not retried, until an operator requests it or the server sends a new startup event.
    Failed { since: Instant },
}

impl ServerState {
    /// The state's name in the user interface, in queries and in metrics. `None` if only the server's record
    /// knows it.
    ///
    /// Operators see a server that was shut down as `deferred`.
    pub const fn name(&self) -> Option<HostState> {
        Some(match self {
            Self::Waiting { .. } => HostState::Waiting,
            Self::Provisioning { .. } => HostState::Provisioning,
            Self::Left { how: Departure::Told(LastCommand::ShutDown), .. }
            | Self::Retrying { deferred: true, .. } => HostState::Deferred,
            Self::Left { .. } => return None,
            Self::Retrying { .. } => HostState::Retrying,
            Self::Pending { .. } => HostState::Pending,
            Self::Failed { .. } => HostState::Failed,
        })
    }

    /// The result of the successful attempt that led to this state.
    ///
    /// `None` unless the server has left, and also after a reprovision request, which is not the result of an attempt.
    pub const fn result(&self) -> Option<AttemptResult> {
        let Self::Left { how, .. } = self else { return None };
        match how {
            Departure::Told(LastCommand::Restart) | Departure::Vanished => Some(AttemptResult::Provisioned),
            Departure::Told(LastCommand::Update) => Some(AttemptResult::Updating),
            Departure::Told(LastCommand::ShutDown) => Some(AttemptResult::ShutDown),
            Departure::Told(LastCommand::Reprovision) => None,
            Departure::Reported => Some(AttemptResult::Serving),
        }
    }

    pub const fn since(&self) -> Instant {
        match self {
            Self::Waiting { since, .. }
            | Self::Provisioning { since, .. }
            | Self::Left { since, .. }
            | Self::Retrying { since, .. }
            | Self::Pending { since, .. }
            | Self::Failed { since } => *since,
        }
    }
}

impl AttemptFailure<Instant> {
    /// The cause under which the helper's message for a deferral is stored. A deferral is not a failure and
    /// is not shown as one.
    pub(super) const DEFERRED: &str = "deferred";

    /// What happened, such as `no_reply`. In contrast, `cause` says where the attempt failed, such as `helper`.
    /// `parts` is the structured form of the message, which failures from earlier releases lack.
    pub(crate) fn reason(&self) -> FailureReason {
        match &self.parts {
            Some(parts) => parts.reason,
            None => self.reason.unwrap_or(FailureReason::Internal),
        }
    }

    /// The explanation and the fix that operators are shown for this failure.
    pub(crate) fn advice(&self, host: &Identity) -> Advice {
        let detail = self.parts.as_ref().map_or_else(|| self.error.clone(), Failure::detail);
        Advice::new(self.reason(), detail, host)
    }

    pub(super) fn of(error: &AttemptError, at: Instant) -> Self {
        let parts = Failure::of(error);
        let failure = Self::new(error.cause(), Some(parts.reason), error.message(), at);
        Self { parts: Some(parts), ..failure }
    }
}

/// A server in the roster.
#[derive(Debug)]
pub struct RosterEntry {
    pub state: ServerState,
    /// Failures and sightings, which the journal saves with the state.
    pub history: ServerHistory<Instant>,
    /// When the server was last assumed to be there although it was not seen: at an operator's retry, or when its
    /// interrupted attempt was restored. This keeps it in the queue, and is never shown as a sighting.
    pub(super) presumed_present_at: Option<Instant>,
    /// The host key that the machine presented when it was last found pending.
    pub presented_host_key: Option<MachineKey>,
    /// Time in the queue before the latest attempt.
    pub waited: Duration,
    /// The helper's response, kept for the next attempt while another provisioner holds Choria's provisioning lock on
    /// the server.
    pub(super) reply: Option<Arc<HelperReply>>,
    /// Whether the server may be configured already, and where its next attempt continues.
    pub(super) commitment: Commitment,
    /// The log of provider steps, until they are finished or undone.
    pub steps: Option<StepLog>,
    /// True if the roster's count of servers with steps to undo (`Counts::pending_undo`) includes this one.
    pub(super) is_in_pending_undo: bool,
    /// Another instance has tried the server more recently, and reports it. See `elsewhere.rs`.
    pub is_hidden: bool,
    /// The machine is pending, and is queued or in an attempt to recheck its admission. Operators still see it as
    /// pending.
    pub is_rechecking: bool,
    /// When the state's timeout expires.
    pub(super) due: Option<Instant>,
    /// Whether the server has answered discovery or a call. Otherwise, only a startup event is known of it, and anyone
    /// could have sent that.
    pub(super) has_answered: bool,
    /// When a startup event said that the server is back in provisioning mode after its restart. Because
    /// events can be forged, this only counts once the server answers discovery.
    pub(super) return_announced_at: Option<Instant>,
    /// The server has been seen in service since it last left. A ping and a startup event may both report that.
    pub(super) is_confirmed: bool,
}

impl RosterEntry {
    /// Creates an entry with a placeholder state. The caller must set the real one.
    pub fn new(now: Instant) -> Self {
        Self {
            state: ServerState::Left { how: Departure::Vanished, since: now, began: now },
            history: ServerHistory::new(now),
            presumed_present_at: None,
            presented_host_key: None,
            waited: Duration::ZERO,
            reply: None,
            commitment: Commitment::default(),
            steps: None,
            is_in_pending_undo: false,
            is_hidden: false,
            is_rechecking: false,
            due: None,
            has_answered: false,
            return_announced_at: None,
            is_confirmed: false,
        }
    }

    /// When the server was last seen, or assumed to be there. The timeouts for absent servers count from this time.
    pub(crate) fn last_present(&self) -> Instant {
        self.presumed_present_at.map_or(self.history.last_seen, |at| at.max(self.history.last_seen))
    }

    /// Whether the attempt is still waiting for an answer, and no longer counts against `in_flight`.
    pub(super) const fn is_silent(&self) -> bool {
        matches!(self.state, ServerState::Provisioning { phase: ContactPhase::Silent, .. })
    }

    /// Whether the attempt is making the first call to a server that is known only from its startup event.
    pub(super) const fn is_first_contact(&self) -> bool {
        !self.has_answered
            && matches!(self.state, ServerState::Provisioning { phase: ContactPhase::Contacting, .. })
    }

    /// Whether the server is in provisioning mode and between attempts. False if it waits for an operator because
    /// journal data that may concern it is unreadable.
    pub(crate) fn is_idle(&self) -> bool {
        self.state.name().is_some_and(|name| name != HostState::Provisioning)
            && !self.has_unreadable_journal_data()
    }

    /// Whether a startup event is a repetition of the newest one seen, or is older than that one.
    ///
    /// `stamp` is the event's time by the server's clock.
    pub(super) fn is_replayed_event(&self, event_digest: u64, stamp: i64) -> bool {
        self.history.newest_event.is_some_and(|(known, newest)| known == event_digest || stamp < newest)
    }

    /// The number of the running or next attempt, starting at 1. Attempts that were lost in a crash count
    /// too.
    pub const fn attempt(&self) -> u32 {
        // `lost` counts the attempts that don't lengthen the backoff: interrupted ones, and those before a `retry`.
        self.history.failures.saturating_add(self.history.lost).saturating_add(1)
    }

    /// Records a failed attempt.
    pub(super) fn count_failure(&mut self, failure: AttemptFailure<Instant>) {
        self.history.failures += 1;
        self.history.failing_since.get_or_insert(failure.at);
        self.note_failure(failure);
    }

    /// Records a failure or deferral without counting a failed attempt. If the cause is the same as before, `since` is
    /// kept.
    pub(super) fn note_failure(&mut self, mut failure: AttemptFailure<Instant>) {
        if let Some(last) = &self.history.failure
            && last.cause == failure.cause
        {
            failure.since = last.since;
        }
        self.history.failure = Some(Box::new(failure));
    }

    /// Why the last attempt failed. `None` if the helper deferred the server, or the machine was not admitted.
    pub(crate) fn last_failure(&self) -> Option<&AttemptFailure<Instant>> {
        let is_failure = |cause: &str| cause != AttemptFailure::DEFERRED && cause != AttemptOutcome::PENDING;
        self.history.failure.as_deref().filter(|failure| is_failure(&failure.cause))
    }

    /// Why the last attempt did not admit the machine.
    pub(crate) fn admission_refusal(&self) -> Option<&AttemptFailure<Instant>> {
        self.history.failure.as_deref().filter(|failure| failure.cause == AttemptOutcome::PENDING)
    }

    /// Why the server is retrying or failed. `None` in other states, and if another instance reports it.
    pub fn failing(&self) -> Option<&AttemptFailure<Instant>> {
        if self.is_hidden {
            return None;
        }

        match self.state.name() {
            Some(HostState::Retrying | HostState::Failed) => self.last_failure(),
            _ => None,
        }
    }

    /// Why the server needs attention. Unlike [`Self::failing`], a failure also counts during the next attempt, so
    /// that a server that keeps failing doesn't appear healthy during each retry.
    pub(crate) fn problem(&self) -> Option<&AttemptFailure<Instant>> {
        if self.is_hidden {
            return None;
        }
        if self.is_rechecking {
            return self.admission_refusal();
        }

        match self.state {
            ServerState::Pending { .. } => self.admission_refusal(),
            ServerState::Waiting { .. } | ServerState::Provisioning { is_in_service: false, .. } => {
                self.last_failure()
            }
            _ => self.failing(),
        }
    }

    /// Clears the failures after a successful attempt.
    pub(super) fn clear_failures(&mut self) {
        self.history.failures = 0;
        self.history.lost = 0;
        self.history.failure = None;
        self.history.failing_since = None;
    }

    /// Remembers a startup event for `is_replayed_event`, or that the server has answered a discovery.
    pub(super) const fn note_sighting(&mut self, sighting: Sighting) {
        match sighting {
            Sighting::Started { event, stamp, .. } => self.history.newest_event = Some((event, stamp)),
            Sighting::Answered => self.has_answered = true,
        }
    }
}
