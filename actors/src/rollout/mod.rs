//! Staged provisioning and renewal. Both follow one rule: only a limited number of servers is unconfirmed at any time,
//! that is, called back or configured and not yet seen serving.
//!
//! Each of these servers holds a *slot*. `slots.rs` hands them out, `stages.rs` decides how many there are and when to
//! pause, and `confirm.rs` frees them. `credentials.rs` decides which server is renewed next, and `renew.rs` calls it
//! back. In a cluster, `shared.rs` keeps slots and state in JetStream.

mod confirm;
mod credentials;
mod renew;
mod report;
mod servers;
mod settings;
mod shared;
mod slots;
mod stages;
#[cfg(test)]
mod tests;

pub(crate) use credentials::ServerCredential;
pub use renew::ReprovisionPlan;
pub use servers::FleetLogin;
pub(crate) use servers::RunningServers;
pub use settings::{Percent, RenewalSettings, StagingSettings};
pub use shared::SharedStore;
pub(crate) use slots::PlannedChange;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::clock::Clock;
use quartermaster_runtime::supervise::{ChildSpec, RestartPolicy, Task, task};
use tokio::sync::Notify;

use self::confirm::{ChangePhase, PendingChange};
use self::credentials::FleetCredentials;
use self::slots::SlotRequest;
use self::stages::{ServerResult, Stages};
use crate::control::ControlHandle;
use crate::discovery::SeenPort;
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::CredentialsView;

/// Keys in the journal and in the bucket. A server's name follows those that end with a dot.
const STAGES: &str = "staging";
const CREDENTIAL: &str = "credential.";
const PENDING: &str = "pending.";
const REQUESTED: &str = "requested.";

/// What the rollout needs to know about this instance.
pub trait InstancePort: Send + Sync {
    /// The expiry of `jwt_signing_token` in Unix seconds, or why no token can be issued.
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, String>>;
    /// The current digest of helper and configuration.
    fn digest(&self) -> String;
    /// Whether this instance calls servers back. Only one of those that share the work does.
    fn renews(&self) -> bool;
    /// Whether a server that returns now could be provisioned.
    fn is_connected(&self) -> bool;
}

#[cfg(any(test, feature = "testing"))]
struct SingleInstance;

#[cfg(any(test, feature = "testing"))]
impl InstancePort for SingleInstance {
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, String>> {
        Box::pin(async { Ok(None) })
    }

    fn digest(&self) -> String {
        "4f2a".to_owned()
    }

    fn renews(&self) -> bool {
        true
    }

    fn is_connected(&self) -> bool {
        true
    }
}

#[cfg(any(test, feature = "testing"))]
impl SeenPort for SingleInstance {
    fn noticed(
        &self,
        _: crate::discovery::SeenHost,
    ) -> Result<(), quartermaster_runtime::supervise::SendRefused> {
        Ok(())
    }
}

pub struct RolloutSettings {
    pub staging: StagingSettings,
    pub renewal: RenewalSettings,
    /// `server_jwt_validity`; `None` if no tokens are issued.
    pub token_validity: Option<Duration>,
    pub instance: Arc<dyn InstancePort>,
    /// `None` without the login `fleet`.
    pub servers: Option<Arc<dyn RunningServers>>,
    /// `None` if this instance counts on its own.
    pub shared: Option<SharedStore>,
    /// Tells the fleet about confirmed servers and those that were called back.
    pub fleet: Arc<dyn SeenPort>,
    pub control: ControlHandle,
    pub journal: JournalHandle,
    pub recorder: Recorder,
    pub clock: Clock,
}

#[cfg(any(test, feature = "testing"))]
impl RolloutSettings {
    /// The defaults of a single instance without the login `fleet`, whose clock stands still.
    pub fn for_tests(control: ControlHandle, journal: JournalHandle, recorder: Recorder) -> Self {
        Self {
            staging: StagingSettings::default(),
            renewal: RenewalSettings::default(),
            token_validity: None,
            instance: Arc::new(SingleInstance),
            servers: None,
            shared: None,
            fleet: Arc::new(SingleInstance),
            control,
            journal,
            recorder,
            clock: Arc::new(|| quartermaster_kit::time::WallClock::from_seconds(0)),
        }
    }
}

/// Survives restarts of the task.
#[derive(Default)]
struct RolloutState {
    stages: Stages,
    /// Without the login `fleet`: the latest results, which turn bad if their servers come back.
    unverified: VecDeque<ServerResult>,
    wants_resume: bool,
    /// At most one for each cycle, and one for renewal.
    waiting: VecDeque<SlotRequest>,
    /// Slots in use by all instances.
    used: usize,
    last_slot: u64,
    /// Not yet recorded in `stages`.
    results: Vec<ServerResult>,
    /// Slots to free once the results are recorded.
    finished: Vec<u64>,
    pending: HashMap<Identity, PendingChange>,
    credentials: FleetCredentials,
    /// Servers whose credential is not yet written to JetStream.
    unshared: BTreeSet<Identity>,
    /// Servers that an operator wants called back, and since when, in Unix seconds.
    requested: BTreeMap<Identity, i64>,
    /// The first server that was called back although its provisioning.jwt is unknown. Others wait for its return.
    probe: Option<Identity>,
    /// Why JetStream can't be used.
    jetstream_error: Option<String>,
    /// The last summary of `credentials`; `None` after a change.
    summary: Option<CredentialsView>,
}

/// Staged provisioning and renewal for one instance.
pub struct Rollout {
    settings: RolloutSettings,
    state: Mutex<RolloutState>,
    slots_changed: Notify,
    pending_changed: Notify,
    schedule_changed: Notify,
}

impl Rollout {
    /// Continues with the state in the journal. The owner has to supervise [`Self::child`].
    pub fn new(settings: RolloutSettings) -> Arc<Self> {
        let RolloutSettings { journal, staging, renewal, token_validity, .. } = &settings;
        let mut credentials =
            FleetCredentials::new(*renewal, token_validity.map(seconds), seconds(staging.confirm_within));
        for (host, credential) in by_host(journal, CREDENTIAL) {
            credentials.insert(&host, &credential);
        }
        let mut pending: HashMap<Identity, PendingChange> =
            by_host(journal, PENDING).filter(|_| settings.servers.is_some()).collect();
        for change in pending.values_mut().filter(|change| change.phase == ChangePhase::Configuring) {
            (change.phase, change.is_interrupted) = (ChangePhase::Restarting, true);
        }
        let stages: Stages = journal.values(STAGES).pop().map(|(_, stages)| stages).unwrap_or_default();
        let slots = pending.values().filter_map(|change| Some(change.credential.slot?.number));
        let is_probe = |known: &ServerCredential| known.called_back && known.provisioning_expires.is_none();
        let state = RolloutState {
            used: slots.clone().count(),
            last_slot: slots.fold(stages.last_slot(), u64::max),
            unshared: credentials.servers.keys().filter(|_| settings.shared.is_some()).cloned().collect(),
            requested: by_host(journal, REQUESTED).collect(),
            probe: pending
                .iter()
                .find(|(_, change)| is_probe(&change.credential))
                .map(|(host, _)| host.clone()),
            stages,
            pending,
            credentials,
            ..RolloutState::default()
        };
        Arc::new(Self {
            settings,
            state: Mutex::new(state),
            slots_changed: Notify::new(),
            pending_changed: Notify::new(),
            schedule_changed: Notify::new(),
        })
    }

    pub fn child(self: &Arc<Self>) -> ChildSpec<Task> {
        let rollout = Arc::clone(self);
        task("rollout", RestartPolicy::standard().at_once(), move || {
            let rollout = Arc::clone(&rollout);
            async move {
                tokio::join!(
                    rollout.manage_slots(),
                    rollout.confirm_servers(),
                    rollout.renew_servers(),
                    rollout.discover_credentials(),
                    rollout.share_credentials(),
                    rollout.report(),
                );
                Ok(())
            }
        })
    }

    fn lock(&self) -> MutexGuard<'_, RolloutState> {
        // After a panic, the state is still usable. At worst, a slot is held until its timeout.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unix seconds.
    fn now(&self) -> i64 {
        (self.settings.clock)().seconds()
    }

    fn now_ms(&self) -> i64 {
        (self.settings.clock)().nanos() / 1_000_000
    }

    /// The current digest of helper and configuration.
    pub fn digest(&self) -> String {
        self.settings.instance.digest()
    }

    /// Stores a server's credential, unless a newer one is known.
    fn save_credential(&self, state: &mut RolloutState, host: &Identity, credential: &ServerCredential) {
        let is_useful = credential.expires.is_some() || self.settings.servers.is_some();
        if is_useful && state.credentials.insert(host, credential) {
            self.settings.journal.put(format!("{CREDENTIAL}{host}"), credential);
            self.credential_changed(state, host);
        }
    }

    fn credential_changed(&self, state: &mut RolloutState, host: &Identity) {
        state.summary = None;
        if self.settings.shared.is_some() {
            state.unshared.insert(host.clone());
        }
        self.schedule_changed.notify_one();
    }

    /// Removes a server and frees its slot. Returns false if it is unknown.
    pub fn forget(&self, host: &Identity) -> bool {
        let state = &mut *self.lock();
        self.abandon(state, host);
        self.drop_request(state, host);
        let is_known = state.credentials.servers.remove(host).is_some();
        if is_known {
            self.settings.journal.delete(&format!("{CREDENTIAL}{host}"));
            self.credential_changed(state, host);
        }
        is_known
    }
}

fn by_host<T: serde::de::DeserializeOwned>(
    journal: &JournalHandle,
    prefix: &str,
) -> impl Iterator<Item = (Identity, T)> {
    journal.values(prefix).into_iter().filter_map(|(name, value)| Some((Identity::parse(&name).ok()?, value)))
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}
