//! Lets one instance of a cluster scan the fleet for all, so that servers don't have to answer every instance. The
//! scan loop in `mod.rs` publishes or adopts the result through this file.
//!
//! The *responsible* instance, which is the one that renews servers, writes a report to the key `census` of the
//! cluster's JetStream bucket. The report lists what the records don't say: the servers that are silent, have no
//! record, answer twice, or answer although they were removed. It only makes sense together with the records that the
//! scan has changed, so those are written first.
//!
//! Another instance scans the fleet itself in these cases:
//!
//! - It has just started or reconnected, or its last scan failed. Only its own scan shows that it can hear the
//!   servers.
//! - It has become responsible. Running servers may be able to forge a report, so renewal never relies on one.
//! - A scan is due, and no report follows within half an interval (5 to 60 s). No report
//!   is written if it would exceed `MAX_REPORT_BYTES` (about 2,500 names), and it is ignored if the clocks differ
//!   by a minute.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::{Instant, sleep};

use super::{FleetScanner, MissingServer};
use crate::cluster::mirror::BucketError;
use crate::cluster::stored::encode;
use crate::model::network::NetworkName;
use crate::scan::state::{FleetScanReport, NetworkReport};
use crate::servers::networks::ScanCoverage;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::store::persist::SCAN_REPORT_KEY;
use crate::servers::time::UnixMillis;

/// The manual tells administrators to create the bucket for values of 64 KiB, including their headers.
const MAX_REPORT_BYTES: usize = 60 * 1024;
/// Older reports are ignored, because a new watch on the bucket delivers the last report however old it is.
const MAX_REPORT_AGE: Duration = Duration::from_mins(1);
/// The shortest and the longest wait for a report after a scan has become due.
const MIN_GRACE: Duration = Duration::from_secs(5);
const MAX_GRACE: Duration = Duration::from_mins(1);
const CHECK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub(super) enum PublishError {
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
    #[error("too many servers did not answer or have no record")]
    TooLarge,
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

impl FleetScanner {
    /// Whether another instance is expected to scan the fleet for this one.
    fn expects_reports(&self) -> bool {
        self.store.is_shared() && !self.store.is_responsible()
    }

    /// Publishes the report of the scan that has just ended. Does nothing unless this is a cluster's responsible
    /// instance.
    pub(super) async fn publish_scan_report(
        &self,
        began: UnixMillis,
        coverage: &ScanCoverage,
    ) -> Result<(), PublishError> {
        let Some(shared) = &self.settings.shared else { return Ok(()) };
        if self.expects_reports() {
            return Ok(());
        }

        let report = encode(&self.report(began, coverage))?;
        if report.len() > MAX_REPORT_BYTES {
            return Err(PublishError::TooLarge);
        }

        // The report only makes sense together with the records that this scan has changed.
        self.store.write_records().await?;
        // Overwrites the previous report, whatever it contains.
        shared.update::<serde::de::IgnoredAny>(SCAN_REPORT_KEY, None, |_| Some(report.clone())).await?;
        Ok(())
    }

    fn report(&self, began: UnixMillis, coverage: &ScanCoverage) -> FleetScanReport {
        let state = self.store.lock();
        let silent: BTreeSet<_> = state.fleet_scan.silent.all().keys().cloned().collect();
        let unrecorded: BTreeSet<_> = state
            .records
            .all()
            .iter()
            .filter(|(host, record)| {
                record.is_only_seen_running() && !silent.contains(*host) && state.is_covered(record, coverage)
            })
            .map(|(host, _)| host.clone())
            .collect();

        let network_report = |name: &NetworkName| {
            // The network `default` lists no names, because it has all that no other network lists.
            let is_there = |host: &&Identity| {
                !name.is_default()
                    && state.records.get(host).is_some_and(|record| state.networks.of(record) == Some(name))
            };
            NetworkReport {
                name: name.clone(),
                unrecorded: unrecorded.iter().filter(is_there).cloned().collect(),
                foreign: state.networks.foreign_names.get(name).cloned().unwrap_or_default(),
            }
        };
        let networks = coverage.networks.iter().filter(|_| self.store.has_several_networks());

        FleetScanReport {
            networks: networks.map(network_report).collect(),
            began,
            ended: self.store.now_ms(),
            silent,
            unrecorded,
            cloned: state.fleet_scan.cloned.clone(),
            running_former_owners: state.fleet_scan.running_former_owners.clone(),
            reads_separate_facts: true,
        }
    }

    /// Gives the responsible instance time to run and report a scan that is due.
    pub(super) async fn wait_report_grace_period(&self) {
        let end = Instant::now() + (self.store.scan_interval() / 2).clamp(MIN_GRACE, MAX_GRACE);

        while self.expects_reports() && Instant::now() < end {
            sleep(CHECK_EVERY).await;
        }
    }

    /// Waits for the report of a scan that started after our last one.
    ///
    /// Returns `None` if this instance has become responsible while it relies on a report. It then has to scan the
    /// fleet itself, because running servers may be able to forge a report in the bucket.
    pub(super) async fn next_report(&self) -> Option<FleetScanReport> {
        if !self.store.is_shared() {
            return std::future::pending().await;
        }

        loop {
            sleep(CHECK_EVERY).await;
            let expects_reports = self.expects_reports();
            let fleet_scan = &mut self.store.lock_mut().fleet_scan;
            if fleet_scan.is_from_other_instance() && !expects_reports {
                return None;
            }

            let Some(report) = fleet_scan.report.take() else { continue };
            let now = self.store.now_ms();
            let is_fresh = (now - MAX_REPORT_AGE..now + MAX_REPORT_AGE).contains(&report.ended);
            let is_later = fleet_scan.began < report.began && report.began <= report.ended;
            if expects_reports && is_fresh && is_later {
                return Some(report);
            }
        }
    }

    /// Applies another instance's report as if it were the result of our own scan.
    ///
    /// The report doesn't list every server that has answered, so the set is rebuilt: the `unrecorded` servers, and
    /// those in the scanned networks whose stored record is `Serving` and that are not `silent`. As in our own scan,
    /// `note_running` then handles that set, and `note_silence` the rest. No server is pinged or marked as absent.
    pub(super) fn adopt_report(&self, report: FleetScanReport) {
        let FleetScanReport {
            began,
            silent,
            unrecorded,
            cloned,
            mut running_former_owners,
            mut networks,
            ..
        } = report;

        // A report without networks is about `default` alone.
        let is_about_default = networks.is_empty();
        // The other instance may already be configured with networks that this one doesn't know.
        networks.retain(|network| self.store.connections().any(|(name, _)| *name == network.name));
        let scanned = networks
            .iter()
            .map(|network| &network.name)
            .chain(is_about_default.then(NetworkName::default_network));
        let coverage = self.store.coverage(scanned.cloned().collect());

        // The other instance may not have had the record that maps a renamed server to its recorded name.
        let recorded = |name| self.store.lock().records.recorded_name(&name).clone();
        let mut running: HashSet<_> = unrecorded.iter().cloned().map(recorded).collect();
        {
            let state = self.store.lock();
            for (host, record) in state.records.all() {
                let is_serving = record.is_stored() && record.phase() == RecordPhase::Serving;
                if is_serving && !silent.contains(host) && state.is_covered(record, &coverage) {
                    running.insert(host.clone());
                }
            }
        }

        // A reply would change a record in any other phase, such as `Absent`. Stored records are only changed by the
        // instance that has heard the servers itself.
        for host in &running {
            let state = &mut *self.store.lock_mut();
            if matches!(state.records.phase(host), None | Some(RecordPhase::Serving)) {
                // A report doesn't have the tokens that signed the replies.
                self.note_running(state, host, None, began);
            }
        }
        self.adopt_networks(networks, &unrecorded);
        let missing = self.note_silence(&running, began, &coverage);

        let state = &mut *self.store.lock_mut();
        // A record that only exists in memory is never removed through the bucket, so drop it when the report no
        // longer mentions its server.
        for MissingServer { host, .. } in missing {
            let is_unstored = state.records.get(&host).is_some_and(ServerRecord::is_only_seen_running);
            if is_unstored && !silent.contains(&host) {
                self.store.adopt(state, &host, None);
            }
        }

        self.store.note_scanned_clones(state, cloned, &coverage);
        // Keep the names in networks that the report doesn't cover.
        running_former_owners
            .extend(state.names_outside_coverage(&state.fleet_scan.running_former_owners, &coverage));
        state.fleet_scan.running_former_owners = running_former_owners;
        state.fleet_scan.began = began;
        state.note_fleet_scan(true);
    }

    /// Adopts from a report the networks of servers without a stored record, and the names that replied in the wrong
    /// network.
    fn adopt_networks(&self, networks: Vec<NetworkReport>, unrecorded: &BTreeSet<Identity>) {
        if !self.store.has_several_networks() {
            return;
        }

        let state = &mut *self.store.lock_mut();
        for host in unrecorded {
            let report = networks.iter().find(|network| network.unrecorded.contains(host));
            if state.records.get(host).is_some_and(ServerRecord::is_only_seen_running) {
                let network = report.map_or(NetworkName::default_network(), |network| &network.name);
                self.store.assign_network(state, host, network);
            }
        }
        // The instance that scans reports joined networks. What we have once found would become outdated.
        state.networks.joined.clear();
        state
            .networks
            .foreign_names
            .extend(networks.into_iter().map(|network| (network.name, network.foreign)));
    }
}
