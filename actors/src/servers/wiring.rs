//! The settings and dependencies from which a `ServerTracker` is created.
//!
//! The daemon fills in [`TrackerSettings`] at startup (`src/daemon` of the root package), and tests start from the
//! defaults in `single.rs`. All loops of the tracker share the value, and it never changes after `open`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::clock::Clock;

use super::settings::{CanarySettings, DuplicatePolicy, RenewalSettings};
use super::{InstancePort, RunningServers, SharedStore};
use crate::admission::Admissions;
use crate::control::ControlHandle;
use crate::discovery::SeenPort;
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::network::{NetworkDirectory, NetworkName};
use crate::preflight::forecast::port::PreflightPort;
use crate::servers::running::{AuthorizationChecker, FactReader};

/// The configuration of the tracker, and its handles to the rest of the instance.
pub struct TrackerSettings {
    /// The name of this instance.
    pub identity: String,
    pub canary: CanarySettings,
    pub renewal: RenewalSettings,
    /// What happens to a machine in provisioning mode whose name also answers as a running server: it is provisioned
    /// anyway, has to wait, or is shut down.
    pub duplicates: DuplicatePolicy,
    /// `server_jwt_validity`; `None` if no tokens are issued.
    pub token_validity: Option<Duration>,
    /// Whether servers get a token or a certificate.
    pub issues_credentials: bool,
    /// Other instances provision servers too, and the records are not shared with them.
    ///
    /// This instance then only knows the servers that it provisioned itself. Its reports say so, and its fleet
    /// summary lists names, so that merging the summaries of all instances counts each server once.
    pub is_partial: bool,
    /// Answers questions about this instance: the digest of its configuration and helper, its own credentials, and
    /// whether it can sign, provision and renew.
    pub instance: Arc<dyn InstancePort>,
    /// Reaches the network `default`, and machines in provisioning mode. `None` without the section `fleet`.
    pub servers: Option<Arc<dyn RunningServers>>,
    /// The monitored entries of `fleet.networks`.
    pub networks: BTreeMap<NetworkName, Arc<dyn RunningServers>>,
    /// Maps broker addresses to the declared networks.
    pub directory: Arc<NetworkDirectory>,
    /// The JetStream storage through which instances share records. `None` if the records are in the local journal.
    pub shared: Option<SharedStore>,
    /// Which machine may have which name. `None` if any machine may have any name.
    pub admissions: Option<Arc<Admissions>>,
    /// Tells the scheduler about confirmed and reprovisioned servers.
    pub scheduler: Arc<dyn SeenPort>,
    /// This instance's run state: whether it is paused, stopping or the leader.
    pub control: ControlHandle,
    pub journal: JournalHandle,
    pub recorder: Recorder,
    pub clock: Clock,
    /// The names of the steps with `once: true`.
    pub once_steps: BTreeSet<String>,
    /// Sends authorization checks. `None` if they are off.
    pub authorization_checker: Option<AuthorizationChecker>,
    /// Reads the current facts of servers. If `None`, preflight checks only use stored facts.
    pub fact_reader: Option<FactReader>,
    /// Runs preflight checks. If `None`, there are none, and records contain nothing that must be encrypted.
    pub preflight_checker: Option<Arc<dyn PreflightPort>>,
    /// Returns what earlier releases would return for [`InstancePort::digest`], the latest release first.
    ///
    /// Canary limits are stored by digest. If one exists for an earlier digest, that digest normally stays in use, so
    /// that upgrading Quartermaster doesn't look like a change of the configuration.
    pub earlier_digests: Box<dyn Fn() -> Vec<String> + Send + Sync>,
}
