//! What a rehearsal knows of the site.

use std::sync::Arc;

use super::BindingLookup;
use crate::admission::settings::AdmissionSettings;
use crate::host::CycleSettings;
use crate::rules::Rules;
use crate::snapshot::SnapshotKeys;
use crate::vault::{KnownNetwork, VaultHandle};

/// The settings, rules and keys with which real cycles decide. Rehearsals use the same.
pub struct RehearsalSite {
    pub cycle: Arc<CycleSettings>,
    /// They decide what a server gets. `None` if the site's helper program does.
    pub rules: Option<Arc<Rules>>,
    /// What decides whether a machine gets the name that it claims. `None` if the site doesn't check that.
    pub admission: Option<(AdmissionSettings, BindingLookup)>,
    pub network: Arc<KnownNetwork>,
    /// Signs the tokens and certificates of servers.
    pub vault: VaultHandle,
    /// They encrypt the snapshots.
    pub keys: SnapshotKeys,
    /// It has a login for running servers. Otherwise no server is called, and only the decision is rehearsed.
    pub calls_back: bool,
}
