//! The roster of servers and the scheduling of their cycles.
//!
//! `roster.rs` makes the decisions and has no side effects. `actor.rs` carries them out: it starts and owns one
//! `HostProvisioner` per cycle.
mod actor;
mod cycles;
mod entry;
mod handle;
mod messages;
#[cfg(test)]
mod operator_tests;
#[cfg(test)]
mod provided_tests;
mod queries;
#[cfg(test)]
mod restore_tests;
mod retry;
mod roster;
#[cfg(test)]
mod tests;
mod thread;
mod types;
mod view;

pub use actor::{FleetKeeper, FleetSettings, HOST_PING_EVERY, SharedRoster};
pub use entry::{ContactPhase, HostState, RosterEntry, ServerState};
pub use handle::FleetHandle;
pub use messages::FleetSnapshot;
#[cfg(feature = "testing")]
pub use messages::ForceHosts;
pub use retry::{RetryError, RetryPolicy};
pub use roster::{Clocks, Roster};
pub use types::{Admission, AfterCycle, Counts, RosterEvent, RosterSettings, Sighting, SightingOutcome};
pub use view::{
    CANNOT_CONFIRM, FailureGroup, FailureView, FleetOverview, ForgetOutcome, HostPage, HostQuery, HostView,
    MAX_PAGE, OldestWaiting, RetriedHosts, SlowestStep,
};
