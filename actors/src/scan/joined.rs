//! Detects two declared networks whose brokers are connected, such as the peers of one cluster. `networks.rs` runs this
//! on the replies of each fleet scan.
//!
//! All servers of such networks answer in both, and each would look like a machine in the wrong network. What brokers
//! say about themselves doesn't tell the cases apart: peers have different IDs, and separate clusters may have the same
//! name. So a server that has answered in another network is pinged through that network, with the reply address of its
//! own. The reply only arrives if the brokers pass messages between the two.

use std::collections::HashSet;

use futures::future::join_all;
use quartermaster_proto::choria::Identity;

use super::FleetScanner;
use crate::model::network::NetworkName;
use crate::servers::running::{PingResult, RunningServers, ScanReplies, ping_through};

/// How many servers are pinged in each direction, because a single one may have just stopped.
const MAX_PINGS: usize = 3;

type Network<'a> = (&'a NetworkName, &'a dyn RunningServers);
type Scans<'a> = [(&'a NetworkName, ScanReplies)];

impl FleetScanner {
    /// Updates the pairs of joined networks. A pair stays as it is if the scans say nothing about it.
    pub(super) async fn detect_joined_networks(&self, scans: &Scans<'_>) {
        let reachable = self.store.connections().filter(|(_, servers)| servers.problem().is_none());
        let networks: Vec<Network<'_>> = reachable.map(|(name, servers)| (name, servers.as_ref())).collect();

        let mut checks = Vec::new();
        for (position, &one) in networks.iter().enumerate() {
            for &other in networks.iter().skip(position + 1) {
                checks.push(async move { (one.0, other.0, self.are_joined(one, other, scans).await) });
            }
        }

        for (one, other, are_joined) in join_all(checks).await {
            if let Some(are_joined) = are_joined {
                self.store.lock_mut().networks.set_joined(one, other, are_joined);
            }
        }
    }

    async fn are_joined(&self, one: Network<'_>, other: Network<'_>, scans: &Scans<'_>) -> Option<bool> {
        let mut pings = Vec::new();
        for (home, found_in) in [(one, other), (other, one)] {
            for name in self.misplaced_names(home.0, found_in.0, scans) {
                pings.push(async move { ping_through(home.1, found_in.1, &name).await });
            }
        }

        let results = join_all(pings).await;
        if results.iter().any(|result| matches!(result, PingResult::Answered { .. })) {
            return Some(true);
        }

        let is_scanned = |network| replies_of(scans, network).is_some_and(|found| found.loss.is_none());
        let are_all_silent = results.iter().all(|result| matches!(result, PingResult::Silent));
        (are_all_silent && is_scanned(one.0) && is_scanned(other.0)).then_some(false)
    }

    /// Some names that have answered in `found_in`, although they belong to `home`. A name without a recorded network
    /// counts if it has answered in both.
    fn misplaced_names(
        &self,
        home: &NetworkName,
        found_in: &NetworkName,
        scans: &Scans<'_>,
    ) -> Vec<Identity> {
        let names = |network| replies_of(scans, network).into_iter().flat_map(|found| &found.running);
        let at_home: HashSet<_> = names(home).map(|(name, _)| name).collect();

        let state = self.store.lock();
        let belongs_home = |name: &&Identity| {
            let record = state.records.get(state.records.recorded_name(name));
            let recorded = record.and_then(|record| record.placement.network.as_ref());
            recorded.map_or_else(|| at_home.contains(name), |recorded| recorded == home)
        };
        names(found_in).map(|(name, _)| name).filter(belongs_home).take(MAX_PINGS).cloned().collect()
    }
}

fn replies_of<'a>(scans: &'a Scans<'_>, network: &NetworkName) -> Option<&'a ScanReplies> {
    scans.iter().find(|(name, _)| *name == network).map(|(_, found)| found)
}
