//! What the latest census has found, besides what the records say.

use std::collections::{BTreeSet, HashMap};

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::renamed::Renaming;
use super::silence::SilentServers;
use crate::model::network::NetworkName;
use crate::rollout::time::UnixMillis;

#[derive(Default)]
pub struct CensusState {
    /// Servers that have not answered the latest censuses.
    pub silent: SilentServers,
    /// The names that several machines have answered to in the last census.
    pub cloned: BTreeSet<Identity>,
    /// Those of `cloned` that admission has not bound to a host key, so that nothing tells their machines apart.
    pub ambiguous: BTreeSet<Identity>,
    /// The first fleet scan of this process has not ended yet, so clones are unknown.
    pub is_first_pending: bool,
    /// The names under which a machine has answered in the last census although it was removed or replaced.
    pub ousted: BTreeSet<Identity>,
    /// Servers that are called back into provisioning mode although another machine waits there under their
    /// name. The name is bound to one host key, which tells the two apart.
    pub contested: BTreeSet<Identity>,
    /// Called servers whose machines have returned under other names.
    pub(super) renamings: Vec<Renaming>,
    /// Since when each ephemeral machine has been silent while this instance could have heard it.
    pub away_since: HashMap<Identity, Instant>,
    /// Bound names that have answered in provisioning mode after their restart. That only counts once the
    /// machine has shown its key.
    pub doubted: BTreeSet<Identity>,
    /// Without a login for running servers: a startup event has shown that a server came up.
    pub has_seen_restart: bool,
    /// A census has ended. Until then, a name without a record may well be that of a running server.
    pub(super) was_taken: bool,
    /// When the last census began.
    pub began: UnixMillis,
    /// The latest report in the bucket that instances share, until it is looked at.
    pub report: Option<CensusReport>,
    /// The last census is another instance's. Running servers may be able to forge a report, so no server is
    /// called back on its word.
    pub(super) is_reported: bool,
    /// Why the last census failed.
    pub error: Option<String>,
}

impl CensusState {
    pub const fn was_taken(&self) -> bool {
        self.was_taken
    }

    pub const fn is_reported(&self) -> bool {
        self.is_reported
    }
}

/// The result of a census. All other servers whose stored records say `serving` have answered.
#[derive(Debug, Serialize, Deserialize)]
pub struct CensusReport {
    pub began: UnixMillis,
    pub ended: UnixMillis,
    /// Servers that have not answered.
    pub silent: BTreeSet<Identity>,
    /// Servers that have answered, and have no stored record. Such a server is *only sighted*: each instance
    /// has a record of it in memory alone.
    pub unrecorded: BTreeSet<Identity>,
    /// Names to which several machines have answered.
    pub cloned: BTreeSet<Identity>,
    /// Names under which a removed or replaced machine has answered.
    pub ousted: BTreeSet<Identity>,
    /// False if the instance that renews has 0.5.0 or earlier, and only finds the facts that are in records.
    #[serde(default)]
    pub reads_separate_facts: bool,
    /// The networks that were scanned. If it is empty, the report is only about `default`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkReport>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct NetworkReport {
    pub name: NetworkName,
    /// Those of [`CensusReport::unrecorded`] that answered here. Empty for `default`, which has all others.
    pub unrecorded: BTreeSet<Identity>,
    /// Some names that answered here, although their servers are recorded in another network.
    pub foreign: BTreeSet<Identity>,
}
