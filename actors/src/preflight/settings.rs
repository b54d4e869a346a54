//! The inputs of preflight checks that are the same for all servers: the deployment's settings, rules and keys.
//!
//! `src/daemon` builds this value, and `batch` reads it. Real provisioning uses the same settings, rules and signing
//! keys, so that a check predicts what provisioning would do.

use std::sync::Arc;

use super::BindingLookup;
use crate::admission::settings::AdmissionSettings;
use crate::host::AttemptSettings;
use crate::rules::Rules;
use crate::snapshot::SnapshotKeys;
use crate::vault::{KnownNetwork, VaultHandle};

/// The settings, rules and keys that preflight checks share with real provisioning attempts.
pub struct PreflightSettings {
    pub attempt: Arc<AttemptSettings>,
    /// The rules that produce each server's configuration. `None` if a helper does that.
    pub rules: Option<Arc<Rules>>,
    /// The admission settings, and a lookup of the host key to which a name is bound. `None` without admission.
    pub admission: Option<(AdmissionSettings, BindingLookup)>,
    /// What is known of each broker network: our client identity there, and its CA or issuer.
    pub network: Arc<KnownNetwork>,
    /// Signs the tokens and certificates of servers.
    pub vault: VaultHandle,
    pub keys: SnapshotKeys,
    /// Whether this instance has a fleet connection, and so can reprovision servers. If not, the checks of whether a
    /// server would accept the request and return are skipped.
    pub reprovisions: bool,
}
