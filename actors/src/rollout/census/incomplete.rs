//! Handles a fleet scan that has lost replies.
//!
//! Such a scan shows which servers are running, but says nothing about the others. So `networks.rs` leaves its
//! network out of the scan's coverage, and no server there is marked as silent or absent. The scan is not shared
//! with other instances, and is repeated soon.

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::CensusTaker;

/// The time until an incomplete scan is repeated. Its cause is often load, to which a scan adds.
pub(super) const RESCAN_AFTER: Duration = Duration::from_secs(30);

impl CensusTaker {
    /// Why the latest scan of any reachable network is incomplete.
    pub fn scan_loss(&self) -> Option<String> {
        let reachable = self.records.connections().filter(|(_, servers)| servers.problem().is_none());
        reachable.filter_map(|(_, servers)| servers.scan_loss()).min()
    }

    /// Whether the scan of this server's network has turned out to be incomplete since it ended.
    pub(super) fn may_have_lost_reply(&self, host: &Identity) -> bool {
        match self.records.connection_to(host) {
            Some(servers) => servers.scan_loss().is_some(),
            None => self.scan_loss().is_some(),
        }
    }

    /// One for each network whose latest scan is incomplete. A broken connection is reported by itself.
    pub fn incomplete_scan_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (network, servers) in self.records.connections() {
            let Some(loss) = servers.scan_loss().filter(|_| servers.problem().is_none()) else { continue };

            warnings.push(if self.records.has_several_networks() {
                format!(
                    "the last fleet scan of the network `{network}` is incomplete, so no server in it is marked as \
                     absent: {loss}"
                )
            } else {
                format!("the last fleet scan is incomplete, so no server is marked as absent: {loss}")
            });
        }
        warnings
    }

    /// Completes when the latest scan has to be repeated, because a loss has become known after its end.
    pub(super) async fn rescan_due(&self) {
        loop {
            sleep(RESCAN_AFTER).await;
            if self.scan_loss().is_some() {
                return;
            }
        }
    }
}
