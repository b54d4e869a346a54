//! What this instance knows about each broker network, and what that means for the renewal of a server.
//!
//! None of it is stored. Instances of a cluster may differ in which networks they can reach.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_proto::choria::Identity;

use super::RolloutState;
use super::assessment::Obstacle;
use super::record::ServerRecord;
use crate::model::Rehearsal;
use crate::model::network::{BROKERS, NetworkDirectory, NetworkName};
use crate::rollout::time::UnixMillis;

#[derive(Default)]
pub struct NetworkState {
    pub directory: Arc<NetworkDirectory>,
    /// The networks in which no server is reprovisioned. Always empty if there is only one.
    unreachable: BTreeSet<NetworkName>,
    /// The networks that have been scanned since this process started. In others, clones are unknown.
    pub scanned: BTreeSet<NetworkName>,
    /// Why the last scan of a network failed.
    pub scan_errors: BTreeMap<NetworkName, String>,
    /// For each network, some names that answered there although their servers are recorded in another.
    pub foreign_names: BTreeMap<NetworkName, BTreeSet<Identity>>,
}

impl NetworkState {
    /// The network in which the server of this record is expected. `None` if it may be in any.
    pub fn of<'a>(&self, record: &'a ServerRecord) -> Option<&'a NetworkName> {
        self.directory.network_of(&record.placement)
    }

    pub const fn unreachable(&self) -> &BTreeSet<NetworkName> {
        &self.unreachable
    }

    /// What the server's network, or the one to which its renewal would move it, says against that renewal.
    pub fn obstacle<'a>(
        &'a self,
        record: &'a ServerRecord,
        rehearsal: Option<&Rehearsal>,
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

        let brokers = rehearsal?.changes.iter().find(|change| change.name == BROKERS)?.to.as_deref()?;
        let destination = self.directory.find(brokers).unwrap_or(NetworkName::of_default());
        self.unreachable.contains(destination).then(|| Obstacle::DestinationUnreachable(destination.as_str()))
    }
}

impl RolloutState {
    /// When a network has become reachable again, renewal reconsiders the due servers and restarts slow start.
    pub fn set_unreachable(&mut self, networks: BTreeSet<NetworkName>, now: UnixMillis) {
        let has_any_returned = !self.networks.unreachable.is_subset(&networks);
        self.networks.unreachable = networks;
        if !has_any_returned {
            return;
        }

        // Servers of other networks may have been waiting to move there.
        let is_due = |host: &Identity, record: &ServerRecord| {
            self.records.schedule.renews(host, &record.credential).is_some_and(|at| at <= now.seconds())
        };
        let due = self.records.all().iter().filter(|(host, record)| is_due(host, record));
        let due: Vec<_> = due.map(|(host, _)| host.clone()).collect();
        for host in &due {
            self.plan_again(host);
        }
        self.restart_slow_start(now);
    }

    /// Whether a scan of these networks would have found the server with this record, if it were running.
    pub fn is_covered(&self, record: &ServerRecord, coverage: &ScanCoverage) -> bool {
        self.networks.of(record).map_or(coverage.is_whole, |network| coverage.networks.contains(network))
    }

    /// Those of these running names about which a scan with this coverage says nothing.
    pub fn uncovered(&self, names: &BTreeSet<Identity>, coverage: &ScanCoverage) -> Vec<Identity> {
        let is_covered = |name: &Identity| {
            let record = self.records.get(self.records.recorded_name(name));
            record.map_or(coverage.is_whole, |record| self.is_covered(record, coverage))
        };
        names.iter().filter(|name| !coverage.is_whole && !is_covered(name)).cloned().collect()
    }
}

/// The networks that a fleet scan has reached. Silence says nothing about the servers in others.
#[derive(Debug, Clone)]
pub struct ScanCoverage {
    pub networks: BTreeSet<NetworkName>,
    /// They are all monitored networks.
    pub is_whole: bool,
}
