//! The states of servers as operators see them, and the number of servers in each state. The API, the command line,
//! the metrics and the web UI all use these names.
//!
//! States in provisioning mode come from the roster, which is each instance's own list of such servers. Later
//! states come from the servers' stored records, which a cluster shares. `Counts::join` counts the shared records
//! only once.

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named_enum! {
    /// State of a host. The names are the same in the API, on the command line, in metrics and in the web UI.
    #[derive(Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum HostState {
        /// Waiting in the queue.
        Waiting = "waiting",
        /// Being provisioned.
        Provisioning = "provisioning",
        /// Told to restart or to update itself, and not seen since.
        Restarting = "restarting",
        /// Running outside provisioning mode.
        Serving = "serving",
        /// Not confirmed in service, for example because it was not seen in time after its restart or update.
        Unconfirmed = "unconfirmed",
        /// Failed, and waiting for the next attempt.
        Retrying = "retrying",
        /// Deferred or shut down by the rules or the helper. A server is also deferred while its network is unreachable.
        Deferred = "deferred",
        /// Failed, and not retried until an operator requests it or the host sends a new startup event.
        Failed = "failed",
        /// Was serving, and has been silent for long although nothing was changed.
        Absent = "absent",
        /// Not admitted under its name, until an operator accepts it.
        Pending = "pending",
    }
}

impl HostState {
    /// Whether the state comes from a server's record, and not from the roster of one instance.
    pub(crate) const fn is_recorded(self) -> bool {
        matches!(self, Self::Restarting | Self::Serving | Self::Unconfirmed | Self::Absent)
    }
}

/// Number of hosts by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Counts {
    /// Hosts waiting in the queue.
    pub waiting: usize,
    /// Hosts being provisioned.
    pub provisioning: usize,
    /// Hosts included in `provisioning` that have not answered yet and are overdue, or whose attestation is awaited.
    pub silent: usize,
    /// Hosts that were told to restart or to update themselves, and have not been seen since.
    pub restarting: usize,
    /// Hosts running outside provisioning mode.
    pub serving: usize,
    /// Hosts that are not confirmed in service, for example because they were not seen in time after a restart.
    pub unconfirmed: usize,
    /// Hosts that failed and are waiting for the next attempt.
    pub retrying: usize,
    /// Hosts that were deferred, or shut down by the rules or the helper.
    pub deferred: usize,
    /// Hosts that failed and are not retried until an operator requests it or they send a new startup event.
    pub failed: usize,
    /// Hosts that were serving, and have been silent for long although nothing was changed.
    #[serde(default)]
    pub absent: usize,
    /// Hosts that are not admitted under their names, until an operator accepts them.
    #[serde(default)]
    pub pending: usize,
    /// Hosts whose provider steps still have to be undone after a failed or deferred attempt.
    pub pending_undo: usize,
    /// Hosts included in `pending_undo` that need an operator's decision.
    pub undecided: usize,
}

impl Counts {
    pub const fn of(mut self, state: HostState) -> usize {
        *self.of_mut(state)
    }

    /// Adds the servers of other instances of a cluster.
    ///
    /// Each pair has the counts of an instance, and the part of them that comes from the records that all instances
    /// share. That part is in our own counts already, so it is subtracted. The caller must ensure that no server is
    /// counted in the rosters of two instances.
    pub fn join(&mut self, others: &[(Self, Self)]) {
        for (counts, _) in others {
            for state in HostState::ALL {
                *self.of_mut(state) = self.of(state).saturating_add(counts.of(state));
            }
            self.silent = self.silent.saturating_add(counts.silent);
            self.pending_undo = self.pending_undo.saturating_add(counts.pending_undo);
            self.undecided = self.undecided.saturating_add(counts.undecided);
        }

        // Subtract last, so that no count is cut off at zero on the way.
        for (_, shared) in others {
            for state in HostState::ALL {
                *self.of_mut(state) = self.of(state).saturating_sub(shared.of(state));
            }
        }
    }

    pub(crate) const fn of_mut(&mut self, state: HostState) -> &mut usize {
        match state {
            HostState::Waiting => &mut self.waiting,
            HostState::Provisioning => &mut self.provisioning,
            HostState::Restarting => &mut self.restarting,
            HostState::Serving => &mut self.serving,
            HostState::Unconfirmed => &mut self.unconfirmed,
            HostState::Retrying => &mut self.retrying,
            HostState::Deferred => &mut self.deferred,
            HostState::Failed => &mut self.failed,
            HostState::Absent => &mut self.absent,
            HostState::Pending => &mut self.pending,
        }
    }
}
