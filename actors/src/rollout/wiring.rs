//! What a rollout is made from.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_runtime::clock::Clock;

use super::servers::{FactReader, Questioner};
use super::settings::{DuplicatePolicy, RenewalSettings, StagingSettings};
use super::{InstancePort, RehearsalPort, RunningServers, SharedStore};
use crate::admission::Admissions;
use crate::control::ControlHandle;
use crate::discovery::SeenPort;
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::network::{NetworkDirectory, NetworkName};

/// The configuration of the rollout, and its handles to the rest of the instance.
pub struct RolloutSettings {
    /// The name of this instance.
    pub identity: String,
    pub staging: StagingSettings,
    pub renewal: RenewalSettings,
    pub duplicates: DuplicatePolicy,
    /// `server_jwt_validity`; `None` if no tokens are issued.
    pub token_validity: Option<Duration>,
    /// Whether servers get a token or a certificate.
    pub issues_credentials: bool,
    /// Other instances provision servers too, and the records are not shared with them.
    pub is_partial: bool,
    pub instance: Arc<dyn InstancePort>,
    /// Reaches the network `default`, and machines in provisioning mode. `None` without the section `fleet`.
    pub servers: Option<Arc<dyn RunningServers>>,
    /// The monitored entries of `fleet.networks`.
    pub networks: BTreeMap<NetworkName, Arc<dyn RunningServers>>,
    pub directory: Arc<NetworkDirectory>,
    /// `None` if the records are in the journal.
    pub shared: Option<SharedStore>,
    /// Which machine may have which name. `None` without a section `admission`.
    pub admissions: Option<Arc<Admissions>>,
    /// Tells the actor that schedules cycles about confirmed servers and those that were called back. It has
    /// nothing to do with the login `fleet`.
    pub fleet: Arc<dyn SeenPort>,
    pub control: ControlHandle,
    pub journal: JournalHandle,
    pub recorder: Recorder,
    pub clock: Clock,
    /// The names of the steps with `once: true`.
    pub once_steps: BTreeSet<String>,
    /// `None` if servers are not asked whether they would obey a call.
    pub questioner: Option<Questioner>,
    /// Without it, preflight checks only use stored facts.
    pub fact_reader: Option<FactReader>,
    /// Without it, calls are not rehearsed, and records hold nothing that must be sealed.
    pub rehearser: Option<Arc<dyn RehearsalPort>>,
    /// Returns what earlier releases would return for [`InstancePort::digest`], the latest release first.
    pub earlier_digests: Box<dyn Fn() -> Vec<String> + Send + Sync>,
}
