//! Finds the servers that moved to another broker network after the backup from which their records were restored.
//! `networks.rs` runs this on the replies of each fleet scan.
//!
//! Such a record names the old network, so the server's replies would be ignored, and it would never be renewed. This
//! is the only case in which a reply changes a recorded network, and only if the server doesn't answer in the old
//! one.

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;

use super::{FleetScanner, MAX_PINGS};
use crate::model::network::NetworkName;
use crate::servers::credential::ServerCredential;
use crate::servers::record::RecordEvent;
use crate::servers::running::{PingResult, ScanReplies};
use crate::servers::state::TrackerState;

impl FleetScanner {
    /// Assigns servers to the network of this scan if they may have moved there, and are silent in their recorded one.
    pub(super) async fn relocate_restored_servers(&self, network: &NetworkName, found: &ScanReplies) {
        if !self.store.has_several_networks() {
            return;
        }

        let candidates: Vec<_> = found
            .running
            .iter()
            .filter(|(name, shown)| may_have_moved(&self.store.lock(), name, network, shown.as_ref()))
            .cloned()
            .collect();

        let ping = async |(name, shown): (Identity, Option<ServerCredential>)| {
            (self.store.ping(&name).await, name, shown)
        };
        let mut pings = futures::stream::iter(candidates).map(ping).buffer_unordered(MAX_PINGS);
        while let Some((result, name, shown)) = pings.next().await {
            let state = &mut *self.store.lock_mut();
            // The record may have changed during the ping.
            if matches!(result, PingResult::Silent) && may_have_moved(state, &name, network, shown.as_ref()) {
                let host = state.records.recorded_name(&name).clone();
                let placement = self.settings.directory.placement_in(network);
                self.store.apply(state, &host, RecordEvent::NetworkFound(placement));
            }
        }
    }
}

/// Whether a reply in `network` may come from the server itself, although its record names another network.
///
/// A move would have given the server a newer token than the recorded one. If the reply has no verified token, the
/// other conditions decide alone.
fn may_have_moved(
    state: &TrackerState,
    name: &Identity,
    network: &NetworkName,
    shown: Option<&ServerCredential>,
) -> bool {
    state.records.get(state.records.recorded_name(name)).is_some_and(|record| {
        let is_elsewhere = record.placement.network.as_ref().is_some_and(|recorded| recorded != network);
        is_elsewhere
            && !record.is_unmonitored()
            && state.predates_restore(record)
            && shown.is_none_or(|shown| shown.issued > record.credential.issued)
    })
}
