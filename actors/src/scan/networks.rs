//! Scans all broker networks concurrently, and merges their replies into one fleet scan for `mod.rs`.
//!
//! A deployment can have several separate broker networks, and each server's record names the one that it belongs to.
//! A reply only counts in that network. A network that can't be scanned is left out, so it neither delays the others
//! nor makes its servers look absent.

use std::collections::{BTreeSet, HashMap};

use futures::future::{join_all, select_all};
use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::ScanError;
use super::{FleetScanner, RETRY_EVERY};
use crate::model::network::NetworkName;
use crate::servers::networks::ScanCoverage;
use crate::servers::running::ScanReplies;
use crate::servers::time::UnixMillis;

/// Maximum number of foreign names that are remembered for one network. A name is *foreign* if it has replied there,
/// although its record names another network.
const MAX_FOREIGN_NAMES: usize = 10;

/// Which networks a scan covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanScope {
    AllNetworks,
    /// The networks whose last scan failed.
    FailedNetworks,
}

/// The merged scans of all networks.
pub(super) struct JoinedScan {
    /// The replies, without those that came from the wrong network.
    pub found: ScanReplies,
    /// The networks that were scanned without losing replies. Only there does a missing reply say anything about a
    /// server.
    pub coverage: ScanCoverage,
    /// The networks whose scan has lost replies. Their answers count, but they are not in `coverage`.
    pub incomplete: Vec<NetworkName>,
    /// The networks in `coverage` in which no machine has answered. The caller reports an error for those in which it
    /// expects running servers.
    pub quiet: Vec<NetworkName>,
    /// For each server whose network was unknown, the network in which it has replied.
    pub newly_located: HashMap<Identity, NetworkName>,
}

impl FleetScanner {
    /// Scans the networks in `scope`, and records each network's error. Fails only if no network could be scanned.
    pub(super) async fn scan_networks(
        &self,
        scope: ScanScope,
        began: UnixMillis,
    ) -> Result<JoinedScan, ScanError> {
        let is_in_scope = |network: &NetworkName| {
            scope == ScanScope::AllNetworks || self.store.lock().networks.scan_errors.contains_key(network)
        };

        let mut scans = Vec::new();
        for (network, servers) in self.store.connections().filter(|(network, _)| is_in_scope(network)) {
            scans.push(async move {
                let found = match self.store.network_problem(network) {
                    Some(problem) => Err(ScanError::Unreachable(problem)),
                    None => servers.fleet_scan().await.map_err(ScanError::Broadcast),
                };
                (network, found)
            });
        }

        let mut scanned = Vec::new();
        let mut first_error = None;
        for (network, found) in join_all(scans).await {
            let networks = &mut self.store.lock_mut().networks;
            match found {
                Ok(found) => {
                    networks.scan_errors.remove(network);
                    scanned.push((network, found));
                }
                Err(error) => {
                    networks.scan_errors.insert(network.clone(), error.to_string());
                    first_error.get_or_insert(error);
                }
            }
        }

        // A record that was restored from a backup may name a network that its server has left since. Correct such
        // records first, or `join_scans` would drop their servers' replies as foreign.
        for (network, found) in &scanned {
            self.relocate_restored_servers(network, found).await;
        }

        self.detect_joined_networks(&scanned).await;

        match first_error {
            Some(error) if scanned.is_empty() => Err(error),
            _ => Ok(self.join_scans(scanned, began)),
        }
    }

    /// Merges the scans. A new name that replies in several networks is assigned to the first of them.
    fn join_scans(&self, scans: Vec<(&NetworkName, ScanReplies)>, began: UnixMillis) -> JoinedScan {
        let complete = scans.iter().filter(|(_, found)| found.loss.is_none());
        let mut joined = JoinedScan {
            found: ScanReplies::default(),
            coverage: self.store.coverage(complete.map(|(network, _)| (*network).clone()).collect()),
            incomplete: Vec::new(),
            quiet: Vec::new(),
            newly_located: HashMap::new(),
        };

        for (network, mut found) in scans {
            if let Some(loss) = found.loss.take() {
                tracing::warn!(component = "rollout", %network, "the fleet scan is incomplete: {loss}");
                joined.incomplete.push(network.clone());
                joined.found.loss.get_or_insert(loss);
            } else if found.running.is_empty() {
                joined.quiet.push(network.clone());
            }
            self.drop_foreign_answers(network, &mut found, &mut joined.newly_located, began);

            joined.found.running.append(&mut found.running);
            joined.found.duplicate_names.append(&mut found.duplicate_names);
        }
        joined
    }

    /// Removes the replies of servers that belong to another network from `found`, and remembers some of their names
    /// for operators.
    fn drop_foreign_answers(
        &self,
        network: &NetworkName,
        found: &mut ScanReplies,
        newly_located: &mut HashMap<Identity, NetworkName>,
        began: UnixMillis,
    ) {
        let mut foreign = BTreeSet::new();

        let ScanReplies { running, duplicate_names, .. } = found;
        running.retain(|(name, _)| {
            let state = self.store.lock();
            let record = state.records.get(state.records.recorded_name(name));
            let expected = match record.and_then(|record| record.placement.network.as_ref()) {
                Some(recorded) => recorded,
                None if !self.store.has_several_networks() => network,
                None => newly_located.entry(name.clone()).or_insert_with(|| network.clone()),
            };
            if expected == network {
                return true;
            }

            // A server whose provisioning is under way, or whose phase began during the scan, may be moving between
            // networks. Its reply may be from before the move, so it is dropped without being reported.
            let is_moving =
                record.is_some_and(|record| record.phase().is_under_way() || record.phase_since >= began);
            // If the brokers are connected, every server answers in both networks.
            let is_misplaced = !is_moving && !state.networks.are_joined(expected, network);
            if is_misplaced && foreign.len() < MAX_FOREIGN_NAMES {
                foreign.insert(name.clone());
            }
            duplicate_names.remove(name);
            false
        });

        self.store.lock_mut().networks.foreign_names.insert(network.clone(), foreign);
    }

    /// Keeps repeating the failed scans of networks that are reachable, without scanning the networks that work.
    /// Returns at once if there is only one network.
    ///
    /// If the last scan has failed as a whole (`fleet_scan.error`), the loop of the regular scan repeats it instead.
    pub(super) async fn retry_failed_networks(&self) {
        while self.store.has_several_networks() {
            sleep(RETRY_EVERY).await;

            let has_work = {
                let state = self.store.lock();
                let mut failed = state.networks.scan_errors.keys();
                state.fleet_scan.error.is_none()
                    && failed.any(|network| self.store.network_problem(network).is_none())
            };
            if has_work {
                // The result is not needed, because each network's error is stored in `scan_errors`.
                drop(self.scan_and_mark_absent(ScanScope::FailedNetworks, self.store.now_ms()).await);
            }
        }
    }

    /// Completes when a connection to any network is made again after this call. Needs the section `fleet`.
    pub(super) fn reconnected(&self) -> impl Future + Unpin {
        select_all(self.store.connections().map(|(_, servers)| servers.reconnected()))
    }
}
