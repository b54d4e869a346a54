//! The handle of the supervisor, and the state of all children that it publishes for the status page and the health
//! checks.
//!
//! Reading that state never waits for the supervisor, so it also works while the supervisor is stuck.

use std::time::Duration;

use actix::Addr;
use tokio::sync::watch;

use super::{ChildId, ExitCause, Heartbeat, StopAll, Supervisor};

/// The process can't continue without its supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the internal supervisor has stopped")]
pub struct SupervisorEnded;

#[derive(Debug, Clone)]
pub struct SupervisorHandle {
    pub(super) addr: Addr<Supervisor>,
    pub(super) snapshot: watch::Receiver<SupervisionSnapshot>,
    pub(super) heartbeat: Heartbeat,
}

impl SupervisorHandle {
    /// The last published state of all children. Never waits for the supervisor.
    pub fn snapshot(&self) -> SupervisionSnapshot {
        self.snapshot.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<SupervisionSnapshot> {
        self.snapshot.clone()
    }

    pub fn heartbeat(&self) -> Heartbeat {
        self.heartbeat.clone()
    }

    /// Waits until the supervisor has ended, after a panic or [`SupervisorHandle::stop`].
    pub async fn ended(&self) -> SupervisorEnded {
        let mut changes = self.snapshot.clone();

        // The supervisor has the only sender, so the channel closes when it ends.
        while changes.changed().await.is_ok() {}
        SupervisorEnded
    }

    /// Stops all children, the last started first. A child that takes longer than `timeout_per_child` is
    /// abandoned. Returns the names of the abandoned children, or `None` if the supervisor was already gone.
    pub async fn stop(&self, timeout_per_child: Duration) -> Option<Vec<&'static str>> {
        self.addr.send(StopAll { timeout_per_child }).await.ok()
    }

    /// Makes the supervisor itself end in the given way.
    #[cfg(feature = "testing")]
    pub fn force(&self, ending: super::Ending) {
        self.addr.do_send(super::Force(ending));
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildState {
    /// Started, but no ping was answered yet.
    Starting,
    /// Answered the last ping.
    Running,
    /// Ended; restarts after the delay, counted from its end.
    Waiting { delay: Duration },
    /// The child that it depends on is not running. It starts with that one.
    OwnerDown,
    /// Stopped together with the process.
    Retired,
}

impl ChildState {
    /// The text shown on the status page.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Waiting { .. } => "waiting",
            Self::OwnerDown => "owner down",
            Self::Retired => "retired",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildSnapshot {
    /// Its name and the number of its last instance.
    pub child: ChildId,
    pub state: ChildState,
    /// Number of ended instances by cause, in the order of [`ExitCause::ALL`].
    pub endings: [u64; 4],
    /// Why and with what delay it was last restarted; empty before its first end.
    pub last_decision: String,
}

/// All children in start order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SupervisionSnapshot {
    pub children: Vec<ChildSnapshot>,
}

impl SupervisionSnapshot {
    pub fn child(&self, name: &str) -> Option<&ChildSnapshot> {
        self.children.iter().find(|child| child.child.name == name)
    }

    /// Whether every child is running or was stopped.
    pub fn all_running(&self) -> bool {
        self.children.iter().all(|c| matches!(c.state, ChildState::Running | ChildState::Retired))
    }
}

/// The end of an instance and the decision about it, for the log and the metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActorEnding {
    pub child: ChildId,
    pub cause: ExitCause,
    /// Explains what the owner decided.
    pub decision: String,
}
