//! Handles a fleet scan that has lost replies.
//!
//! Such a scan shows which servers are running, but says nothing about the others. So it marks no server as silent
//! or absent, clears no earlier finding, is not shared with other instances, and is repeated soon.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::CensusTaker;
use crate::rollout::servers::RunningServers;

/// The time until an incomplete scan is repeated. Its cause is often load, to which a scan adds.
pub(super) const RESCAN_AFTER: Duration = Duration::from_secs(30);

/// The names with several machines, or with a removed one, according to earlier scans.
pub(super) struct EarlierFindings {
    pub(super) cloned: BTreeSet<Identity>,
    ousted: BTreeSet<Identity>,
}

impl CensusTaker {
    pub(super) fn earlier_findings(&self) -> EarlierFindings {
        let census = &self.records.read().census;
        EarlierFindings { cloned: census.cloned.clone(), ousted: census.ousted.clone() }
    }

    /// Keeps the names of removed machines that an incomplete scan may have missed, and returns the scan's error.
    pub(super) fn end_incomplete_scan(&self, earlier: EarlierFindings, loss: &str) -> String {
        let state = &mut *self.records.change();
        state.census.ousted.extend(earlier.ousted);
        state.note_incomplete_scan();

        tracing::warn!(component = "rollout", "the fleet scan is incomplete: {loss}");
        format!("the fleet scan is incomplete: {loss}")
    }
}

/// Completes when the latest scan has to be repeated, because a loss has become known after its end.
pub(super) async fn rescan_due(servers: &dyn RunningServers) {
    loop {
        sleep(RESCAN_AFTER).await;
        if servers.scan_loss().is_some() {
            return;
        }
    }
}
