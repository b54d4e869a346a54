//! The stored form of a server in provisioning mode and of its running provisioning attempt. The roster (an
//! instance's list of these servers) and the attempts write these types to the journal, so that a restarted process
//! can continue.
//!
//! The JSON is part of the file format, so a change of shape needs a conversion in `migrate.rs`. Times are in Unix
//! milliseconds, and [`Clocks`] converts them from and to instants.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::attempts::{HelperRecord, StepRecord};
use crate::model::failure::Failure;
use crate::model::reason::FailureReason;

/// The start of a provisioning attempt. `attempt` counts the tries for this server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptStarted {
    #[serde(rename = "cycle")]
    pub attempt_id: u64,
    pub attempt: u32,
    pub at_ms: i64,
    /// The server before the attempt.
    pub server: SavedServer,
}

/// A step that is about to change the server. The intent is stored before the step runs, so that the next process
/// knows after a crash what may have happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub step: String,
    pub at_ms: i64,
    /// All steps so far, including this one.
    pub steps: Vec<StepRecord>,
    pub helper: Option<HelperRecord>,
}

/// A server's entry in the roster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedServer {
    pub state: SavedState,
    #[serde(flatten)]
    pub history: ServerHistory<i64>,
    /// What the next attempt has to finish.
    pub unfinished: Option<Unfinished>,
}

/// When a server was seen, and how its attempts failed. `T` is a point in time: Unix milliseconds in the
/// journal, and an `Instant` in the roster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerHistory<T> {
    /// Number of consecutive failed attempts.
    pub failures: u32,
    /// Number of attempts since the last success that don't lengthen the wait: those that a restart of the
    /// instance or of the roster's actor has interrupted, and those before an operator's `retry`.
    ///
    /// The next attempt has the number `failures + lost + 1`, but only `failures` sets the backoff. This has nothing
    /// to do with a server that did not come back.
    #[serde(default)]
    pub lost: u32,
    /// Time of the first of the consecutive failures.
    #[serde(rename = "failing_since_ms")]
    pub failing_since: Option<T>,
    /// The last failure, until an attempt succeeds. Boxed, because most servers have none.
    pub failure: Option<Box<AttemptFailure<T>>>,
    #[serde(rename = "first_seen_ms")]
    pub first_seen: T,
    #[serde(rename = "last_seen_ms")]
    pub last_seen: T,
    /// Digest and timestamp of the newest startup event, to recognize repeated and outdated ones.
    pub newest_event: Option<(u64, i64)>,
}

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptFailure<T> {
    /// The kind of error, from a fixed set that is also used as a metric label. A deferral has one too.
    pub cause: Cow<'static, str>,
    /// The problem by which operators see servers grouped, and which selects the runbook. `None` if the helper has
    /// deferred the server.
    pub reason: Option<FailureReason>,
    /// The full error message, limited in length and without control characters.
    pub error: String,
    /// The message in structured form: the reason, the failed step, our own text, and that of the server,
    /// helper or provider. Missing if the message has no parts, or is from an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parts: Option<Failure>,
    #[serde(rename = "at_ms")]
    pub at: T,
    /// Time of the first of the consecutive failures with this cause.
    #[serde(rename = "since_ms")]
    pub since: T,
    /// The helper run of the failed attempt, if there was one.
    pub helper: Option<HelperRecord>,
}

impl<T: Copy> AttemptFailure<T> {
    pub fn new(cause: &'static str, reason: Option<FailureReason>, error: String, at: T) -> Self {
        Self { cause: Cow::Borrowed(cause), reason, error, parts: None, at, since: at, helper: None }
    }
}

impl<T: Copy> ServerHistory<T> {
    /// The history of a server that was first seen now.
    pub const fn new(now: T) -> Self {
        Self {
            failures: 0,
            lost: 0,
            failing_since: None,
            failure: None,
            first_seen: now,
            last_seen: now,
            newest_event: None,
        }
    }

    /// Converts all times.
    pub(crate) fn map_times<U>(self, map_time: impl Fn(T) -> U) -> ServerHistory<U> {
        ServerHistory {
            failures: self.failures,
            lost: self.lost,
            failing_since: self.failing_since.map(&map_time),
            failure: self.failure.map(|failure| {
                let AttemptFailure { cause, reason, error, parts, at, since, helper } = *failure;
                Box::new(AttemptFailure {
                    cause,
                    reason,
                    error,
                    parts,
                    at: map_time(at),
                    since: map_time(since),
                    helper,
                })
            }),
            first_seen: map_time(self.first_seen),
            last_seen: map_time(self.last_seen),
            newest_event: self.newest_event,
        }
    }
}

/// The last command sent to a server that ends its process. The server takes a while to execute it, and still
/// answers discovery until then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LastCommand {
    /// Restart and leave provisioning mode.
    Restart,
    /// Update and return in provisioning mode.
    Update,
    /// Go out of service and return in provisioning mode.
    Reprovision,
    ShutDown,
}

/// A server's state between its attempts. Some variants share their names with states that operators see, but
/// `Restarting`, `Serving` and `Unconfirmed` only say how the server has left provisioning mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "snake_case")]
pub enum SavedState {
    /// Waiting in the queue, or in an attempt.
    Waiting,
    /// Sent a `LastCommand`: to restart, update itself, reprovision or shut down. Whether the server came up is
    /// stored separately, by the module `servers`. `began_ms` is the start of its attempt.
    Restarting { command: LastCommand, since_ms: i64, began_ms: i64 },
    /// The server has reported that it left provisioning mode. Earlier releases also stored this state if an event
    /// had shown that, and then set `by_event`.
    Serving { since_ms: i64, by_event: bool },
    /// The server has disappeared after an attempt that may have configured it. `command` is then always `Restart`,
    /// even if none was sent, and `SavedServer::unfinished` says what is left to do.
    ///
    /// Earlier releases also stored this state if the server was not seen in time. Without `unfinished`, it is
    /// restored like `Restarting`.
    Unconfirmed { command: LastCommand, since_ms: i64, began_ms: i64 },
    /// Waiting for the next attempt, until `until_ms`. `deferred` says that the last one ended in a deferral, or
    /// that the machine is `pending`.
    Retrying { since_ms: i64, until_ms: i64, began_ms: i64, deferred: bool },
    /// Not retried automatically.
    Failed { since_ms: i64 },
}

/// What the next attempt has to finish, instead of starting over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unfinished {
    /// `configure` may have been sent, but no reply is known.
    Configure,
    /// The server is configured, and `restart` has certainly not been sent.
    Restart,
    /// The server is configured, and `restart` may have been sent. Despite the name, no restart is confirmed.
    Restarted,
}

/// The same moment on both clocks, to convert between them.
#[derive(Debug, Clone, Copy)]
pub struct Clocks {
    /// Tokio's clock.
    pub now: Instant,
    /// Unix time in milliseconds.
    pub wall_ms: i64,
}

impl Clocks {
    /// Converts an instant to Unix milliseconds.
    pub fn wall(self, then: Instant) -> i64 {
        let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        match then.checked_duration_since(self.now) {
            Some(ahead) => self.wall_ms.saturating_add(ms(ahead)),
            None => self.wall_ms.saturating_sub(ms(self.now.duration_since(then))),
        }
    }

    /// Converts a time in the past. A time in the future becomes now, because it means that the wall clock was set
    /// back.
    pub fn past(self, wall_ms: i64) -> Instant {
        let ago = u64::try_from(self.wall_ms.saturating_sub(wall_ms)).unwrap_or(0);
        self.now.checked_sub(Duration::from_millis(ago)).unwrap_or(self.now)
    }

    /// The time remaining until then.
    pub fn until(self, wall_ms: i64) -> Duration {
        Duration::from_millis(u64::try_from(wall_ms.saturating_sub(self.wall_ms)).unwrap_or(0))
    }
}
