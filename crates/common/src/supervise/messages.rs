//! Messages between supervisors and their children, and how a child's end is reported.

use std::fmt;

use actix::{Message, MessageResponse, Recipient};
use quartermaster_kit::named_enum;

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

/// Liveness check of a child. The answer shows that its mailbox is processed and says whether its own work
/// makes progress.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "Liveness")]
pub struct Ping;

/// Asks a child to stop now. It doesn't wait for work in progress, which must have been finished before.
#[derive(Debug, Clone, Copy, Message)]
#[rtype(result = "()")]
pub struct Stop;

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

/// A child's answer to a [`Ping`].
#[derive(Debug, Clone, PartialEq, Eq, MessageResponse)]
pub enum Liveness {
    /// The mailbox is processed and the child makes progress.
    Alive,
    /// The mailbox is processed, but the child's own work makes no progress. Contains the reason. The child
    /// counts as stuck.
    Stalled(String),
}

/// Implements the messages of supervised actors: `Ping`, `Stop` and, with the feature `testing`, `Force`.
///
/// `supervised!(MyActor)` answers every ping with [`Liveness::Alive`].
/// `supervised!(MyActor, |me| me.liveness())` lets the actor report that its own work has stalled.
#[macro_export]
macro_rules! supervised {
    ($actor:ty) => {
        $crate::supervised!($actor, |_me: &$actor| $crate::supervise::Liveness::Alive);
    };
    ($actor:ty, $liveness:expr) => {
        impl ::actix::Handler<$crate::supervise::Ping> for $actor {
            type Result = $crate::supervise::Liveness;

            fn handle(&mut self, _: $crate::supervise::Ping, _: &mut Self::Context) -> Self::Result {
                let liveness: fn(&$actor) -> $crate::supervise::Liveness = $liveness;
                liveness(self)
            }
        }

        impl ::actix::Handler<$crate::supervise::Stop> for $actor {
            type Result = ();

            fn handle(&mut self, _: $crate::supervise::Stop, ctx: &mut Self::Context) {
                ::actix::ActorContext::stop(ctx);
            }
        }

        $crate::forced_endings!($actor);
    };
}

/// The fail points of [`supervised!`]. Empty without the feature `testing`.
#[cfg(feature = "testing")]
#[doc(hidden)]
#[macro_export]
macro_rules! forced_endings {
    ($actor:ty) => {
        impl ::actix::Handler<$crate::supervise::Force> for $actor {
            type Result = ();

            fn handle(&mut self, force: $crate::supervise::Force, ctx: &mut Self::Context) {
                $crate::supervise::force(self, force.0, ctx);
            }
        }
    };
}

/// The fail points of [`supervised!`]. Empty without the feature `testing`.
#[cfg(not(feature = "testing"))]
#[doc(hidden)]
#[macro_export]
macro_rules! forced_endings {
    ($actor:ty) => {};
}
