//! Follows every server from its `configure` on, and renews its credentials.
//!
//! Each server has one record (`record.rs`), and `Rollout::apply` is the one place that changes it. Everything else follows
//! from the records (`records.rs`): how many new machines may be unconfirmed (`brake.rs`), how many servers may be called back
//! (`pace.rs`) and which are due (`schedule.rs`). So instances that share the records (`store.rs`, `bucket.rs`) agree without
//! further talk, and any of them can finish what another began.
//!
//! `slots.rs` lets cycles go on, `confirm.rs` waits for their servers, `census.rs` compares the records with what is running,
//! `renew.rs` calls servers back, `duplicates.rs` handles two machines with one name, and `pending.rs` those that are not admitted.

mod brake;
mod bucket;
mod census;
mod confirm;
mod duplicates;
mod lookup;
mod pace;
mod pending;
mod record;
mod records;
mod renew;
mod report;
mod requests;
mod results;
mod schedule;
mod servers;
mod settings;
#[cfg(any(test, feature = "testing"))]
mod single;
mod slots;
mod store;
#[cfg(test)]
mod tests;

pub use bucket::SharedStore;
pub(crate) use confirm::NOT_SEEN;
pub use duplicates::RejectError;
pub(crate) use duplicates::{DuplicateAction, DuplicateCheck};
pub(crate) use record::{PlannedChange, ServerCredential};
pub use requests::ReprovisionPlan;
pub use servers::{FleetLogin, RunningServers};
pub use settings::{DuplicatePolicy, Percent, RenewalSettings, StagingSettings};

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::clock::Clock;
use quartermaster_runtime::supervise::{ChildSpec, RestartPolicy, Task, task};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::brake::Brakes;
use self::bucket::BucketState;
use self::record::{RecordEvent, RecordPhase, ServerRecord};
use self::records::RecordTable;
use self::schedule::RenewalSchedule;
use self::slots::SlotRequest;
use self::store::OperatorOrders;
use crate::admission::Admissions;
use crate::control::ControlHandle;
use crate::discovery::{SeenHost, SeenPort};
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::{CredentialsView, OwnCredential};

// Paths of earlier releases.
#[doc(hidden)]
pub use crate::model::{CredentialView, RolloutView};

/// What the rollout needs to know about this instance.
pub trait InstancePort: Send + Sync {
    /// The expiry of `jwt_signing_token` in Unix seconds, or why no token can be issued.
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, String>>;
    /// The tokens and certificates with which this instance logs in.
    fn logins(&self) -> Vec<OwnCredential>;
    /// The current digest of helper and configuration.
    fn digest(&self) -> String;
    /// Whether this instance calls servers back. Only one of those that share the work does.
    fn renews(&self) -> bool;
    /// Whether a server that returns now could be provisioned.
    fn can_provision(&self) -> bool;
}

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
    /// `None` without the login `fleet`.
    pub servers: Option<Arc<dyn RunningServers>>,
    /// `None` if the records are in the journal.
    pub shared: Option<SharedStore>,
    /// `None` without a section `admission`.
    pub admissions: Option<Arc<Admissions>>,
    /// Tells the fleet about confirmed servers and those that were called back.
    pub fleet: Arc<dyn SeenPort>,
    pub control: ControlHandle,
    pub journal: JournalHandle,
    pub recorder: Recorder,
    pub clock: Clock,
}

/// Survives restarts of the task.
#[derive(Default)]
struct RolloutState {
    records: RecordTable,
    orders: OperatorOrders,
    /// The reason of an automatic pause that an earlier release has stored.
    inherited_pause: Option<String>,
    bucket: BucketState,
    /// At most one for each cycle.
    waiting: VecDeque<SlotRequest>,
    /// When a request that a pause holds was last sent back to the helper.
    last_refresh: Option<Instant>,
    /// Servers that an operator wants called back, and since when, in Unix seconds.
    requested: BTreeMap<Identity, i64>,
    /// One of them has returned although its provisioning.jwt was unknown.
    has_unknown_returned: bool,
    /// Servers that have not answered the latest censuses, and since when, in Unix milliseconds.
    silent: HashMap<Identity, i64>,
    /// The names that several machines have answered to in the last census.
    cloned: BTreeSet<Identity>,
    /// Bound names that have answered in provisioning mode after their restart. That only counts once the machine has shown its key.
    doubted: BTreeSet<Identity>,
    /// Without the login `fleet`: a startup event has confirmed a server.
    has_seen_restart: bool,
    /// A census has ended. Until then, a name without a record may well be that of a running server.
    has_census: bool,
    /// Why the last census failed.
    census_error: Option<String>,
    /// Why no token can be issued.
    signer_error: Option<String>,
    logins: Vec<OwnCredential>,
    /// The last summary of the records, and their generation.
    summary: Option<(u64, CredentialsView)>,
}

/// Staged provisioning and renewal for one instance.
pub struct Rollout {
    settings: RolloutSettings,
    state: Mutex<RolloutState>,
    slots_changed: Notify,
    awaited_changed: Notify,
    schedule_changed: Notify,
    unwritten_changed: Notify,
    records_changed: watch::Sender<()>,
}

impl Rollout {
    /// Continues with the records in the journal. The owner has to supervise [`Self::child`].
    pub fn new(settings: RolloutSettings) -> Arc<Self> {
        let RolloutSettings { staging, renewal, token_validity, .. } = &settings;
        let schedule =
            RenewalSchedule::new(*renewal, token_validity.map(seconds), seconds(staging.confirm_within));
        let state = RolloutState {
            records: RecordTable::new(Brakes::new(*staging), schedule, settings.servers.is_none()),
            ..RolloutState::default()
        };
        let rollout = Self {
            settings,
            state: Mutex::new(state),
            slots_changed: Notify::new(),
            awaited_changed: Notify::new(),
            schedule_changed: Notify::new(),
            unwritten_changed: Notify::new(),
            records_changed: watch::Sender::new(()),
        };
        rollout.read_journal();
        Arc::new(rollout)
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
                    rollout.take_censuses(),
                    rollout.share_records(),
                    rollout.report(),
                    futures::future::OptionFuture::from(rollout.admissions().map(Admissions::run)),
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

    /// Changes a server's record, and stores it.
    fn apply(&self, state: &mut RolloutState, host: &Identity, event: RecordEvent) {
        let mut record =
            state.records.get(host).unwrap_or(&ServerRecord::default()).after(event, self.now_ms());
        // Without the login `fleet`, no server may ever be confirmed, so it only holds its slot while it is configured.
        if let Some(record) = record.as_mut().filter(|_| !self.sees_servers()) {
            record.slot = record.slot.filter(|_| record.phase() == RecordPhase::Configuring);
        }
        self.replace(state, host, record);
    }

    /// Replaces or removes a server's record, stores that, and frees the slot that it no longer holds.
    fn replace(&self, state: &mut RolloutState, host: &Identity, record: Option<ServerRecord>) {
        let slot = record.as_ref().and_then(|record| record.slot);
        let is_over = record.as_ref().is_none_or(|record| record.phase() == RecordPhase::Serving);
        let old = self.adopt(state, host, record);
        let was_expected = |old: &ServerRecord| old.called_back || old.phase() == RecordPhase::Restarting;
        if let Some(admissions) =
            self.admissions().filter(|_| is_over && old.as_ref().is_some_and(was_expected))
        {
            admissions.close(host);
        }
        if self.settings.shared.is_some() {
            let freed = old.as_ref().and_then(|old| old.slot).filter(|old| Some(*old) != slot);
            state.bucket.free_slots.extend(freed.map(|slot| slot.number));
        }
        self.store(state, host, old.as_ref());
    }

    /// Takes over a record, from wherever it comes, and wakes those whom it concerns. Returns the previous one.
    fn adopt(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        record: Option<ServerRecord>,
    ) -> Option<ServerRecord> {
        let old = state.records.set(host, record);
        state.silent.remove(host);
        state.doubted.remove(host);
        if old.as_ref().zip(state.records.get(host)).is_some_and(|(old, new)| new.confirms(old)) {
            self.tell_fleet(SeenHost::Confirmed(host.clone()));
        }
        self.records_changed.send_replace(());
        for notify in [&self.slots_changed, &self.awaited_changed, &self.schedule_changed] {
            notify.notify_one();
        }
        old
    }

    fn tell_fleet(&self, seen: SeenHost) {
        if self.settings.fleet.noticed(seen).is_err() {
            self.settings.recorder.sighting_dropped("events");
        }
    }

    /// Handles a server that has been removed from the roster. Without the login `fleet`, only its expiry is of use from then on.
    pub(crate) fn release(&self, host: &Identity) {
        if self.knows_fleet() {
            return;
        }
        let state = &mut *self.lock();
        match state.records.get(host).filter(|record| !record.is_in_cycle()) {
            Some(record) if record.credential.expires.is_none() => {
                state.records.discard(host);
                self.settings.journal.delete(&format!("{}{host}", store::RECORD));
            }
            Some(record) if record.phase() == RecordPhase::Serving => {
                self.apply(state, host, RecordEvent::Unseen);
            }
            _ => {}
        }
    }

    /// Removes a server and frees its slot. Returns false if it is unknown.
    pub fn forget(&self, host: &Identity) -> bool {
        let state = &mut *self.lock();
        self.drop_request(state, host);
        let is_known = state.records.get(host).is_some();
        self.replace(state, host, None);
        is_known
    }
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
