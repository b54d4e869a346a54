//! Detects and reports a fleet scan that has lost replies, for example under load. The scan loop in `mod.rs` uses
//! this to scan again, and `servers/report.rs` to warn operators.
//!
//! An incomplete scan shows which servers are running, but says nothing about the others. It therefore never marks a
//! server as silent or absent: `networks.rs` leaves its network out of the scan's coverage. Nor is it shared with
//! other instances.
//!
//! A loss may only become known after the scan has ended, for example when a late reply arrives, or when the connection
//! turns out to have been dead.

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::FleetScanner;

/// The delay before an incomplete scan is repeated. The cause is often overload, which an immediate scan would
/// worsen.
pub(super) const RESCAN_AFTER: Duration = Duration::from_secs(30);

impl FleetScanner {
    /// Why the latest scan of any reachable network is incomplete. Of several reasons, the alphabetically first one is
    /// returned.
    pub(crate) fn scan_loss(&self) -> Option<String> {
        let reachable = self.store.connections().filter(|(_, servers)| servers.problem().is_none());
        reachable.filter_map(|(_, servers)| servers.scan_loss()).min()
    }

    /// Whether the scan of this server's network has turned out to be incomplete since it ended.
    ///
    /// The caller then doesn't mark the server as absent. If the server's network is unknown or not monitored, a loss
    /// in any reachable network counts.
    pub(super) fn may_have_lost_reply(&self, host: &Identity) -> bool {
        match self.store.connection_to(host) {
            Some(servers) => servers.scan_loss().is_some(),
            None => self.scan_loss().is_some(),
        }
    }

    /// One warning for each network whose latest scan is incomplete. Broken connections are reported elsewhere.
    pub(crate) fn incomplete_scan_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (network, servers) in self.store.connections() {
            let Some(loss) = servers.scan_loss().filter(|_| servers.problem().is_none()) else { continue };

            warnings.push(if self.store.has_several_networks() {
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
