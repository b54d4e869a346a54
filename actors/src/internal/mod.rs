//! What our packages share only with each other. Any release may change or remove it.

mod settings;

use std::sync::Arc;

use quartermaster_proto::choria::Identity;
use quartermaster_runtime::supervise::AskError;

pub use self::settings::*;
use crate::election::ElectionHandle;
use crate::fleet::{FleetHandle, HostQuery};
use crate::link::Servers;
pub use crate::link::seams::*;
use crate::rehearsal::{RehearsalSite, Rehearser};

/// Like [`Rehearser::new`], with any resolver.
pub fn rehearser(site: RehearsalSite, brokers: Servers, resolver: Arc<dyn SrvResolver>) -> Rehearser {
    Rehearser::with_resolver(site, brokers, resolver)
}

/// Like [`FleetHandle::forget_all`]. Also returns the servers that it has left out.
pub async fn forget_matching(
    fleet: &FleetHandle,
    query: HostQuery,
) -> Result<(usize, Vec<Identity>), AskError> {
    fleet.forget_matching(query).await
}

/// Whether another instance has just tried to become the leader, or is it.
pub fn has_successor(election: &ElectionHandle) -> bool {
    election.has_successor()
}
