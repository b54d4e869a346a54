//! The inputs, results and limits of the roster.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use super::entry::HostState;
use super::retry::RetryPolicy;
use crate::host::Resume;

/// The limits and delays of a roster.
#[derive(Debug, Clone, Copy)]
pub struct RosterSettings {
    /// Maximum number of waiting servers.
    pub queue: usize,
    /// Maximum number of concurrent cycles, not counting those in `silent`.
    pub in_flight: usize,
    /// Maximum number of additional cycles that wait for the first answer of a server.
    pub silent: usize,
    /// The discovery interval. A server that has not been seen for two intervals is considered gone.
    pub interval: Duration,
    /// Retry delay if another provisioner holds a server's lock. The server keeps the lock for two minutes.
    pub busy: Duration,
    /// Delays after failed attempts.
    pub retry: RetryPolicy,
    /// A restarted server becomes unconfirmed if it is not seen within this time.
    pub confirm_within: Duration,
    /// Whether this instance has a login that reaches running servers.
    pub sees_restarts: bool,
}

/// How a server was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sighting {
    /// The server answered discovery.
    Answered,
    /// The server published a startup event.
    Started {
        /// Digest of the event's ID.
        event: u64,
        /// The event's timestamp, in Unix seconds by the server's clock.
        stamp: i64,
        /// The current time, in Unix seconds by this instance's clock.
        now: i64,
    },
}

/// The result of a sighting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SightingOutcome {
    /// The server is now in the queue.
    Queued,
    /// The queue is full. If the server exists, it will answer the next discovery.
    QueueFull,
    /// Nothing to do: the server is already in a cycle or waiting.
    Known,
    /// The startup event is a duplicate, out of order, or older than two discovery intervals.
    Replayed,
    /// The server is still in provisioning mode after its restart. This counts as a failed attempt.
    CameBack {
        /// When it was told to restart.
        restarted: std::time::Instant,
        /// Number of the failed attempt.
        attempt: u32,
        /// Delay before the next attempt. `None` if the server is given up.
        retry_in: Option<Duration>,
    },
}

/// A server whose cycle may start now.
#[derive(Debug)]
pub struct Admission {
    pub identity: Identity,
    /// Number of the cycle, unique in this roster.
    pub cycle: u64,
    /// Number of the attempt, starting at 1.
    pub attempt: u32,
    /// The helper's decision from an earlier cycle in which the server was busy.
    pub decision: Option<Arc<HelperReply>>,
    /// Where to continue an interrupted cycle.
    pub resume: Option<Resume>,
    /// Time in the queue.
    pub waited: Duration,
}

/// What the end of a cycle means for its server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AfterCycle {
    /// Nothing more to do for now.
    Done {
        /// The server has already left provisioning mode.
        serves: bool,
    },
    /// The server never answered and was removed. If it exists, the next discovery finds it again.
    Gone,
    /// The attempt failed, or the helper deferred the server.
    Retry {
        /// Delay before the next attempt. `None` if the server is given up.
        retry_in: Option<Duration>,
    },
    /// The server gets another cycle, and this one doesn't count as an attempt. For example, the instance was paused.
    Requeued,
    /// Another instance is working on the server, so it was removed from this roster.
    Elsewhere,
    /// The cycle no longer belongs to this roster, for example because its actor was replaced.
    Unknown,
}

/// A state change outside of a cycle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RosterEvent {
    /// The server has disappeared and was removed.
    AgedOut(Identity),
    /// The server needs nothing more and was removed from the list.
    Released(Identity),
    /// The server was not seen in time after its restart.
    Unconfirmed(Identity),
}

/// Number of hosts by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Counts {
    /// Hosts waiting in the queue.
    pub waiting: usize,
    /// Hosts being provisioned.
    pub provisioning: usize,
    /// Hosts included in `provisioning` that have not answered yet and are overdue.
    pub silent: usize,
    /// Hosts that were told to restart or to update themselves, and have not been seen since.
    pub restarting: usize,
    /// Hosts running outside provisioning mode.
    pub serving: usize,
    /// Hosts that were not seen in time after they were told to restart or to update themselves.
    pub unconfirmed: usize,
    /// Hosts that failed and are waiting for the next attempt.
    pub retrying: usize,
    /// Hosts that were deferred or shut down at the helper's request.
    pub deferred: usize,
    /// Hosts that failed and are not retried until an operator requests it or they send a new startup event.
    pub failed: usize,
    /// Hosts whose provider steps still have to be undone after a failed or deferred attempt.
    pub pending_undo: usize,
    /// Hosts included in `pending_undo` that need an operator's decision.
    pub undecided: usize,
}

impl Counts {
    pub const fn of(mut self, state: HostState) -> usize {
        *self.of_mut(state)
    }

    pub(super) const fn of_mut(&mut self, state: HostState) -> &mut usize {
        match state {
            HostState::Waiting => &mut self.waiting,
            HostState::Provisioning => &mut self.provisioning,
            HostState::Restarting => &mut self.restarting,
            HostState::Serving => &mut self.serving,
            HostState::Unconfirmed => &mut self.unconfirmed,
            HostState::Retrying => &mut self.retrying,
            HostState::Deferred => &mut self.deferred,
            HostState::Failed => &mut self.failed,
        }
    }
}
