//! Tracks which broker networks this instance can reach and has scanned, in a deployment that has several.
//!
//! Renewal asks whether a server's network is an obstacle, and the fleet scan asks which servers it has covered. A
//! server in a network that was not scanned never counts as not responding. None of this state is stored, and the
//! instances of a cluster may differ in which networks they can reach.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_proto::choria::Identity;

use super::record::ServerRecord;
use crate::model::PreflightResult;
use crate::model::network::{BROKERS, NetworkDirectory, NetworkName};
use crate::renewal::assessment::Obstacle;
use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;

#[derive(Default)]
pub(crate) struct NetworkState {
    /// The networks that our configuration declares, and the addresses of their brokers.
    pub directory: Arc<NetworkDirectory>,
    /// The unreachable networks, in which no server is reprovisioned. Always empty if there is only one network.
    unreachable: BTreeSet<NetworkName>,
    /// The networks that have been scanned since this process started. In others, it is unknown whether several
    /// machines share a name.
    pub scanned: BTreeSet<NetworkName>,
    /// Why the last scan of a network failed.
    pub scan_errors: BTreeMap<NetworkName, String>,
    /// For each network, some names that answered there although their servers are recorded in another.
    pub foreign_names: BTreeMap<NetworkName, BTreeSet<Identity>>,
    /// The pairs of networks whose brokers are connected, each in the order of `ServerStore::connections`.
    pub joined: BTreeSet<(NetworkName, NetworkName)>,
}

impl NetworkState {
    /// The network in which the server of this record is expected. `None` if the server may be in any.
    pub(crate) fn of<'a>(&self, record: &'a ServerRecord) -> Option<&'a NetworkName> {
        self.directory.network_of(&record.placement)
    }

    pub(crate) fn set_joined(&mut self, first: &NetworkName, second: &NetworkName, are_joined: bool) {
        let pair = (first.clone(), second.clone());
        if are_joined {
            self.joined.insert(pair);
        } else {
            self.joined.remove(&pair);
        }
    }

    pub(crate) fn are_joined(&self, one: &NetworkName, other: &NetworkName) -> bool {
        self.joined.iter().any(|(first, second)| [(one, other), (other, one)].contains(&(first, second)))
    }

    pub(crate) const fn unreachable(&self) -> &BTreeSet<NetworkName> {
        &self.unreachable
    }

    /// The obstacle to renewal, if the server's network is unmonitored or unreachable, or the renewal would move the
    /// server to an unreachable one.
    pub(crate) fn obstacle<'a>(
        &'a self,
        record: &'a ServerRecord,
        preflight: Option<&PreflightResult>,
    ) -> Option<Obstacle<'a>> {
        if let Some(own) = &record.placement.network {
            if record.is_unmonitored() {
                return Some(Obstacle::NotMonitored(own.as_str()));
            }
            if self.unreachable.contains(own) || !self.directory.is_declared(own) {
                return Some(Obstacle::NetworkUnreachable(own.as_str()));
            }
        }
        if self.unreachable.is_empty() {
            return None;
        }

        let predicted =
            preflight.and_then(|result| result.changes.iter().find(|change| change.name == BROKERS));
        let destination = match predicted.and_then(|change| change.to.as_deref()) {
            // If no network lists the new brokers, `default` is assumed.
            Some(brokers) => self.directory.find(brokers).unwrap_or(NetworkName::default_network()),
            // Without a prediction, the last attempt shows the destination. An operator's request resets the count of
            // rollbacks, and so tries again.
            None if preflight.is_none_or(PreflightResult::is_configuration_unknown) => record
                .rollback
                .as_ref()
                .filter(|rollback| rollback.times > 0)?
                .unreachable_network
                .as_ref()?,
            None => return None,
        };
        self.unreachable.get(destination).map(|network| Obstacle::DestinationUnreachable(network.as_str()))
    }
}

impl TrackerState {
    /// Sets the unreachable networks. If one has become reachable again, renewal reconsiders the due servers and
    /// restarts slow start.
    pub(crate) fn set_unreachable(&mut self, networks: BTreeSet<NetworkName>, now: UnixMillis) {
        let has_any_returned = !self.networks.unreachable.is_subset(&networks);
        self.networks.unreachable = networks;
        if !has_any_returned {
            return;
        }

        // Renewal has skipped the due servers of that network, and those of other networks that would move there. So
        // all due servers are put back into the schedule.
        let is_due = |host: &Identity, record: &ServerRecord| {
            self.records.schedule.renews(host, &record.credential).is_some_and(|at| at <= now.seconds())
        };
        let due = self.records.all().iter().filter(|(host, record)| is_due(host, record));
        let due: Vec<_> = due.map(|(host, _)| host.clone()).collect();
        for host in &due {
            self.reschedule_renewal(host);
        }
        self.restart_slow_start(now);
    }

    /// Whether a scan of these networks would have found the server with this record, if it were running.
    pub(crate) fn is_covered(&self, record: &ServerRecord, coverage: &ScanCoverage) -> bool {
        self.networks
            .of(record)
            .map_or(coverage.has_all_networks, |network| coverage.networks.contains(network))
    }

    /// The running names about which a scan with this coverage says nothing.
    pub(crate) fn names_outside_coverage(
        &self,
        names: &BTreeSet<Identity>,
        coverage: &ScanCoverage,
    ) -> Vec<Identity> {
        let is_covered = |name: &Identity| {
            let record = self.records.get(self.records.recorded_name(name));
            record.map_or(coverage.has_all_networks, |record| self.is_covered(record, coverage))
        };
        names.iter().filter(|name| !coverage.has_all_networks && !is_covered(name)).cloned().collect()
    }
}

/// The networks that a fleet scan has reached. A missing answer says nothing about a server in another network.
#[derive(Debug, Clone)]
pub(crate) struct ScanCoverage {
    pub networks: BTreeSet<NetworkName>,
    /// The scan has reached every monitored network.
    pub has_all_networks: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{PartChange, PreflightReason};

    #[test]
    fn predicted_move_waits_although_facts_are_unknown() {
        let east = NetworkName::try_from("east".to_owned()).unwrap();
        let mut directory = NetworkDirectory::new([("west.example.net", 4222)], None);
        directory.declare(&east, [("east.example.net", 4222)], true);
        let networks = NetworkState {
            directory: Arc::new(directory),
            unreachable: [east].into(),
            ..NetworkState::default()
        };

        let change =
            PartChange { name: BROKERS.to_owned(), from: None, to: Some("east.example.net:4222".to_owned()) };
        let result = PreflightResult::new(Some((PreflightReason::FactsUnknown, String::new())), vec![change]);
        let record = ServerRecord::default();
        assert!(matches!(
            networks.obstacle(&record, Some(&result)),
            Some(Obstacle::DestinationUnreachable("east"))
        ));
    }
}
