//! The *record* of each server, which is its state from `configure` on, and the one lock around the state of
//! all parts that follow and renew servers (the *rollout*).
//!
//! [`Records::apply`] is the one place that changes a record (`record.rs`). `table.rs` has the indexes that
//! follow from the records, and `store.rs` and `bucket.rs` keep them in the journal or share them with other
//! instances.
//!
//! A change passes three layers. `apply` works out the next record from an event, `replace` stores it, and
//! `adopt` puts it into the table. A record from another instance is only adopted.

mod admission;
pub(super) mod bucket;
mod calls;
mod credential;
pub(super) mod failure;
mod lookup;
pub(super) mod record;
pub(super) mod rescue;
pub(super) mod results;
pub(super) mod silence;
pub(super) mod store;
pub(super) mod table;
mod turns;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::OptionFuture;
use quartermaster_proto::choria::Identity;
use tokio::sync::{Notify, watch};

use self::bucket::BucketState;
use self::record::{RecordEvent, RecordPhase, ServerRecord};
use self::store::OperatorOrders;
use self::table::RecordTable;
use self::turns::WriteTurns;
use crate::discovery::SeenHost;
use crate::model::CredentialsView;
use crate::rollout::census::CensusState;
use crate::rollout::renewal::RenewalState;
use crate::rollout::renewal::schedule::RenewalSchedule;
use crate::rollout::staging::StagingState;
use crate::rollout::staging::brake::Brakes;
use crate::rollout::staging::governor::GovernorState;
use crate::rollout::{RolloutSettings, seconds};

/// The time between two censuses, which count the running servers, is this multiple of the time that a server
/// has to come up, up to a maximum.
const CENSUS_INTERVAL_FACTOR: u32 = 5;
const MAX_CENSUS_INTERVAL: Duration = Duration::from_hours(1);

/// The state of all parts of the rollout. It survives restarts of their task.
#[derive(Default)]
pub struct RolloutState {
    pub records: RecordTable,
    pub orders: OperatorOrders,
    pub bucket: BucketState,
    pub governor: GovernorState,
    pub staging: StagingState,
    pub renewal: RenewalState,
    pub census: CensusState,
    /// The last summary of the records, and their generation.
    pub summary: Option<(u64, CredentialsView)>,
}

pub struct Records {
    settings: Arc<RolloutSettings>,
    state: Mutex<RolloutState>,
    write_turns: WriteTurns,
    /// Wakes staging, which grants a limited number of *slots*. A new server holds one until it is
    /// *confirmed*: seen serving.
    pub slots_changed: Notify,
    /// Wakes the loop that pings changed servers.
    pub awaited_changed: Notify,
    /// Wakes renewal.
    pub schedule_changed: Notify,
    /// Wakes the loop that writes to the bucket.
    unwritten_changed: Notify,
    /// Tells readers outside of the rollout that the records have changed.
    pub changed: watch::Sender<()>,
}

impl Records {
    /// Continues with the records in the journal.
    pub fn open(settings: Arc<RolloutSettings>) -> Self {
        let RolloutSettings { staging, renewal, token_validity, .. } = &*settings;
        let schedule =
            RenewalSchedule::new(*renewal, token_validity.map(seconds), seconds(staging.confirm_within));
        let state = RolloutState {
            records: RecordTable::new(Brakes::new(*staging), schedule, settings.servers.is_none()),
            ..RolloutState::default()
        };

        let records = Self {
            settings,
            state: Mutex::new(state),
            write_turns: WriteTurns::default(),
            slots_changed: Notify::new(),
            awaited_changed: Notify::new(),
            schedule_changed: Notify::new(),
            unwritten_changed: Notify::new(),
            changed: watch::Sender::new(()),
        };
        records.read_journal();
        records
    }

    /// Keeps the records, and the bindings of names to host keys, equal to those of other instances.
    pub async fn run(&self) {
        // If the bindings are in the bucket of the records, one watch serves both.
        let bindings = match (self.admissions(), &self.settings.shared) {
            (Some(admissions), Some(shared)) => admissions.copy_of(&shared.bucket.name),
            _ => None,
        };

        let admissions = self.admissions().map(|admissions| admissions.run(bindings.is_some()));
        tokio::join!(self.share_records(bindings), OptionFuture::from(admissions));
    }

    pub fn lock(&self) -> MutexGuard<'_, RolloutState> {
        // After a panic, the state is still usable. At worst, a slot is held until its timeout.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unix seconds.
    pub fn now(&self) -> i64 {
        (self.settings.clock)().seconds()
    }

    pub fn now_ms(&self) -> i64 {
        (self.settings.clock)().nanos() / 1_000_000
    }

    /// The current digest of helper and configuration.
    pub fn digest(&self) -> String {
        self.settings.instance.digest()
    }

    /// Changes a server's record, and stores it.
    pub fn apply(&self, state: &mut RolloutState, host: &Identity, event: RecordEvent) {
        let mut record =
            state.records.get(host).unwrap_or(&ServerRecord::default()).after(event, self.now_ms());

        // Without the login `fleet`, which reaches running servers, no server may ever be confirmed. So it
        // only holds its slot while it is being configured.
        if !self.sees_servers()
            && let Some(record) = &mut record
            && record.phase() != RecordPhase::Configuring
        {
            record.slot = None;
        }

        self.replace(state, host, record);
    }

    /// Replaces or removes a server's record, stores that, and frees the slot that it no longer holds.
    pub fn replace(&self, state: &mut RolloutState, host: &Identity, record: Option<ServerRecord>) {
        let slot = record.as_ref().and_then(|record| record.slot);
        let is_over = record.as_ref().is_none_or(|record| record.phase() == RecordPhase::Serving);
        let old = self.adopt(state, host, record);

        // While a server is expected, a machine may get its name without proving a host key. That exception
        // ends when the server serves or is forgotten.
        let was_expected =
            old.as_ref().is_some_and(|old| old.called_back || old.phase() == RecordPhase::Restarting);
        if is_over
            && was_expected
            && let Some(admissions) = self.admissions()
        {
            admissions.close(host);
        }

        // In a cluster, slots come from a shared semaphore, the governor, and have to be given back.
        let old_slot = old.as_ref().and_then(|old| old.slot);
        if self.is_shared()
            && old_slot != slot
            && let Some(freed) = old_slot
        {
            state.governor.to_free.push(freed.number);
        }

        self.store(state, host, old.as_ref());
    }

    /// Takes over a record, from wherever it comes, and wakes those whom it concerns. Returns the previous
    /// one.
    pub fn adopt(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        record: Option<ServerRecord>,
    ) -> Option<ServerRecord> {
        let old = state.records.set(host, record);

        // What the other parts have noted about the previous record may no longer hold: that the server
        // missed a census (`silent`), that its renewal is put off (`resting`), or that an unverified machine
        // has answered under its name in provisioning mode (`doubted`).
        let phase_and_start = |record: &ServerRecord| (record.phase, record.since);
        let has_new_phase = old
            .as_ref()
            .is_some_and(|old| Some(phase_and_start(old)) != state.records.get(host).map(phase_and_start));
        if has_new_phase {
            state.census.silent.remove(host);
        }
        state.renewal.resting.remove(host);
        state.census.doubted.remove(host);
        // A second machine with its name is only tolerated while the server is on its way back to
        // provisioning mode.
        if state.records.phase(host) != Some(RecordPhase::Called) {
            state.census.contested.remove(host);
        }

        if let Some(old) = &old
            && let Some(new) = state.records.get(host)
            && new.confirms(old)
        {
            self.tell_fleet(SeenHost::Confirmed(host.clone()));
        }
        self.changed.send_replace(());
        for notify in [&self.slots_changed, &self.awaited_changed, &self.schedule_changed] {
            notify.notify_one();
        }

        old
    }

    /// Notifies the actor that lists the servers in provisioning mode. The notice is dropped if it can't be
    /// queued.
    pub fn tell_fleet(&self, seen: SeenHost) {
        if self.settings.fleet.noticed(seen).is_err() {
            self.settings.recorder.sighting_dropped("events");
        }
    }

    /// Handles a server that was dropped from the list of those in or just out of provisioning mode. Without
    /// the login `fleet` or shared records, we hear no more of it. Its record is then only kept if its
    /// credential expires, and no longer claims that it serves.
    pub fn release(&self, host: &Identity) {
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

    /// Removes a server's record and frees its slot. Returns false if it has none.
    pub fn forget(&self, host: &Identity) -> bool {
        let state = &mut *self.lock();
        state.records.rehearsals.recent.remove(host);
        let is_known = state.records.get(host).is_some();
        self.replace(state, host, None);
        is_known
    }

    /// Whether this is the one instance that calls servers back into provisioning mode.
    pub fn is_responsible(&self) -> bool {
        self.settings.control.state().leading && self.settings.instance.renews()
    }

    pub fn census_interval(&self) -> Duration {
        (self.settings.staging.confirm_within * CENSUS_INTERVAL_FACTOR).min(MAX_CENSUS_INTERVAL)
    }

    /// Whether this instance has begun the server's latest change.
    pub fn is_own(&self, record: &ServerRecord) -> bool {
        record.change.as_ref().is_some_and(|change| change.by == self.settings.identity)
    }
}
