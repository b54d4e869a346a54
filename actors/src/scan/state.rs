//! What the latest fleet scan has found beyond the servers' records, such as servers that are not responding and
//! names that several machines share.
//!
//! The loops in `scan/` maintain [`FleetScanState`], and renewal and the reports read it. In a cluster, one
//! instance scans for all and shares a [`FleetScanReport`]. Running servers may be able to forge that report, so renewal
//! only relies on this instance's own scan.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::silence::SilentServers;
use crate::model::network::NetworkName;
use crate::servers::renamed::Renaming;
use crate::servers::time::UnixMillis;

#[derive(Default)]
pub(crate) struct FleetScanState {
    /// Servers that have not answered the latest scans.
    pub silent: SilentServers,
    /// The names to which several machines have answered in the last scan.
    pub cloned: BTreeSet<Identity>,
    /// Those of `cloned` that admission has not bound to a host key, so that nothing tells their machines apart.
    pub ambiguous: BTreeSet<Identity>,
    /// The first fleet scan of this process has not ended yet, so clones are unknown and no server is reprovisioned.
    /// Unlike `has_completed_own_scan`, this changes even if that scan fails or is incomplete.
    pub is_first_scan_pending: bool,
    /// The names under which a machine has answered in the last scan or right after its removal, although it was
    /// removed or replaced. Choria can't disconnect such a machine.
    pub running_former_owners: BTreeSet<Identity>,
    /// Servers that are being reprovisioned although another machine waits in provisioning mode under their name. The
    /// name is bound to one host key, which tells the two apart.
    pub tolerated_duplicates: BTreeSet<Identity>,
    /// Reprovisioned servers whose machines have come back under other names.
    pub(crate) renamings: Vec<Renaming>,
    /// Since when each ephemeral machine has not responded, while this instance could have reached it.
    pub offline_since: HashMap<Identity, Instant>,
    /// Names with a host key binding that have answered in provisioning mode after their restart. Any machine can
    /// answer under a name, so this only counts as the server's failure once the machine has attested the bound key.
    pub awaiting_attestation: BTreeSet<Identity>,
    /// Without the fleet connection: a startup event has shown that some server came into service.
    pub has_seen_restart: bool,
    /// A scan by this instance has ended without losing replies. Until then, a name without a record may well be that
    /// of a running server.
    pub(crate) has_completed_own_scan: bool,
    /// When the last scan began.
    pub began: UnixMillis,
    /// The latest report from the shared bucket, until the fleet scan loop has processed it.
    pub report: Option<FleetScanReport>,
    /// The last scan is another instance's. Running servers may be able to forge a report, so no server is
    /// reprovisioned on the basis of one.
    pub(crate) is_from_other_instance: bool,
    /// Why the last scan failed.
    pub error: Option<String>,
}

impl FleetScanState {
    pub(crate) const fn has_completed_own_scan(&self) -> bool {
        self.has_completed_own_scan
    }

    pub(crate) const fn is_from_other_instance(&self) -> bool {
        self.is_from_other_instance
    }
}

/// The result of a fleet scan, as instances share it. All servers whose stored records say `serving` have answered,
/// except those in `silent`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FleetScanReport {
    pub began: UnixMillis,
    pub ended: UnixMillis,
    /// Servers that have not answered.
    pub silent: BTreeSet<Identity>,
    /// Servers that have answered, and have no stored record. Each instance has a record of them in memory alone.
    pub unrecorded: BTreeSet<Identity>,
    /// Names to which several machines have answered.
    pub cloned: BTreeSet<Identity>,
    /// Names under which a removed or replaced machine has answered.
    #[serde(rename = "ousted")]
    pub running_former_owners: BTreeSet<Identity>,
    /// Always written as true, because 0.6.0 would otherwise store facts inside records. A report without it comes
    /// from an unsupported release.
    #[serde(default)]
    pub reads_separate_facts: bool,
    /// The networks that were scanned. If it is empty, the report is only about `default`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkReport>,
}

impl FleetScanReport {
    /// Whether a running instance of a release before 0.6.0 has written this report, which has just arrived. An older
    /// report may be left from before all instances were stopped and upgraded.
    pub(crate) fn shows_unsupported_release(&self, now: UnixMillis) -> bool {
        const RECENT: Duration = Duration::from_secs(30);
        !self.reads_separate_facts && now < self.ended + RECENT
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NetworkReport {
    pub name: NetworkName,
    /// Those of [`FleetScanReport::unrecorded`] that answered here. Empty for `default`, which has all others.
    pub unrecorded: BTreeSet<Identity>,
    /// Some names that answered here, although their servers are recorded in another network.
    pub foreign: BTreeSet<Identity>,
}
