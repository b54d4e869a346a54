//! Queries that the daemon makes on the handles of the leader election and the journal (the instance's database).
//! They only read memory, and never wait for an actor.
//!
//! The handles are released types, so a new public method would have to stay forever. These traits give the daemon
//! the methods without that promise.

use quartermaster_proto::choria::Identity;

use crate::election::ElectionHandle;
use crate::journal::JournalHandle;
use crate::journal::attempts::ExplainedAttempt;

/// The unreleased methods of [`ElectionHandle`].
pub trait ElectionExt {
    /// Whether another instance is the leader, or has just tried to become it. A draining instance waits for this
    /// before it leaves the cluster.
    fn has_successor(&self) -> bool;
}

impl ElectionExt for ElectionHandle {
    fn has_successor(&self) -> bool {
        // Not recursive: Rust prefers the handle's inherent `pub(crate)` method of the same name, which this trait
        // exposes to other crates.
        Self::has_successor(self)
    }
}

/// The unreleased methods of [`JournalHandle`].
pub trait JournalExt {
    /// The finished attempts of a server, oldest first, with the details of their failures.
    fn explained_history(&self, host: &Identity) -> Vec<ExplainedAttempt>;
}

impl JournalExt for JournalHandle {
    fn explained_history(&self, host: &Identity) -> Vec<ExplainedAttempt> {
        // Calls the inherent method, as above.
        Self::explained_history(self, host)
    }
}
