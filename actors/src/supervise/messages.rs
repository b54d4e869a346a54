//! Messages between supervisors and their children, and how a child's end is reported.

use std::fmt;
use std::time::Duration;

use actix::{Message, Recipient};
use quartermaster_proto::named_enum;

use super::Liveness;

/// Sent by a child's [`ExitNotice`] to its owner when an instance has ended.
#[derive(Debug, Clone, Message)]
#[rtype(result = "()")]
pub struct ChildExited {
    pub child: ChildId,
    /// Never [`ExitCause::Stuck`], which only the owner can detect.
    pub cause: ExitCause,
    /// The reason, if the child gave one.
    pub detail: Option<String>,
}

/// Liveness check of a child. The answer shows that its mailbox is processed and says whether its own work makes progress.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "Liveness")]
pub struct Ping;

/// Asks a child to stop now. Draining happens earlier, through the run state.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "()")]
pub struct Stop;

/// Asks the overseer to stop all children, the last started first.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "Vec<&'static str>")]
pub(super) struct StopAll {
    /// Timeout for each child; after it the child is abandoned.
    pub each: Duration,
}

named_enum! {
    /// Why an actor ended. Each cause has its own counter.
    pub enum ExitCause {
        /// It stopped by itself or on request.
        Stopped = "stopped",
        /// A handler or an actor future panicked.
        Panicked = "panicked",
        /// It made no progress in time and was replaced. The old instance may still exist but gets no messages.
        Stuck = "stuck",
        /// It reported that it can't continue, with a reason.
        Failed = "failed",
    }
}

impl ExitCause {
    /// The index in [`ExitCause::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }
}

impl fmt::Display for ExitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Identifies one instance of a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChildId {
    /// The name of the child in logs and metric labels.
    pub name: &'static str,
    /// Number of this instance, starting at 1. Notices of older instances are ignored.
    pub generation: u64,
}

impl fmt::Display for ChildId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.name, self.generation)
    }
}

/// A field of every supervised actor. Dropping it, which happens however the actor ends, notifies the owner.
///
/// Uses `std::thread::panicking` in `Drop` to detect a panic, since actix calls `stopped` in both cases.
#[derive(Debug)]
pub struct ExitNotice {
    child: ChildId,
    owner: Recipient<ChildExited>,
    failure: Option<String>,
}

impl ExitNotice {
    /// Creates the notice for one instance. The actor has to keep it as a field.
    pub const fn new(child: ChildId, owner: Recipient<ChildExited>) -> Self {
        Self { child, owner, failure: None }
    }

    pub const fn child(&self) -> ChildId {
        self.child
    }

    /// Sets the reason of a failure; the actor then has to stop itself. Only the first reason counts.
    pub fn fail(&mut self, reason: impl Into<String>) {
        self.failure.get_or_insert_with(|| reason.into());
    }
}

impl Drop for ExitNotice {
    fn drop(&mut self) {
        let detail = self.failure.take();
        let cause = if std::thread::panicking() {
            ExitCause::Panicked
        } else if detail.is_some() {
            ExitCause::Failed
        } else {
            ExitCause::Stopped
        };
        // `do_send` ignores the mailbox capacity, so the notice is only lost if the owner is gone.
        self.owner.do_send(ChildExited { child: self.child, cause, detail });
    }
}
