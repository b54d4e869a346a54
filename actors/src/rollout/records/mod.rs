//! The record of each server, and the one lock around the state of all parts of the rollout.
//!
//! [`Records::apply`] is the one place that changes a record (`record.rs`). `table.rs` has the indexes that follow from the
//! records, and `store.rs` and `bucket.rs` keep them in the journal or share them with other instances.

mod admission;
pub(super) mod bucket;
mod calls;
mod credential;
pub(super) mod failure;
mod lookup;
pub(super) mod record;
pub(super) mod rescue;
pub(super) mod results;
pub(super) mod store;
pub(super) mod table;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::OptionFuture;
use quartermaster_proto::choria::Identity;
use tokio::sync::{Notify, watch};

use self::bucket::BucketState;
use self::record::{RecordEvent, RecordPhase, ServerRecord};
use self::store::OperatorOrders;
use self::table::RecordTable;
use crate::admission::Admissions;
use crate::discovery::SeenHost;
use crate::model::CredentialsView;
use crate::rollout::census::CensusState;
use crate::rollout::renewal::RenewalState;
use crate::rollout::renewal::schedule::RenewalSchedule;
use crate::rollout::staging::StagingState;
use crate::rollout::staging::brake::Brakes;
use crate::rollout::{RolloutSettings, seconds};

/// Survives restarts of the task.
#[derive(Default)]
pub struct RolloutState {
    pub records: RecordTable,
    pub orders: OperatorOrders,
    pub bucket: BucketState,
    pub staging: StagingState,
    pub renewal: RenewalState,
    pub census: CensusState,
    /// The last summary of the records, and their generation.
    pub summary: Option<(u64, CredentialsView)>,
}

pub struct Records {
    settings: Arc<RolloutSettings>,
    state: Mutex<RolloutState>,
    pub slots_changed: Notify,
    pub awaited_changed: Notify,
    pub schedule_changed: Notify,
    unwritten_changed: Notify,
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
            slots_changed: Notify::new(),
            awaited_changed: Notify::new(),
            schedule_changed: Notify::new(),
            unwritten_changed: Notify::new(),
            changed: watch::Sender::new(()),
        };
        records.read_journal();
        records
    }

    /// Keeps the records and the bindings of names equal to those of other instances.
    pub async fn run(&self) {
        let bindings = OptionFuture::from(self.admissions().map(Admissions::run));
        tokio::join!(self.share_records(), bindings);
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

    pub fn digest(&self) -> String {
        self.settings.instance.digest()
    }

    /// Changes a server's record, and stores it.
    pub fn apply(&self, state: &mut RolloutState, host: &Identity, event: RecordEvent) {
        let mut record =
            state.records.get(host).unwrap_or(&ServerRecord::default()).after(event, self.now_ms());
        // Without the login `fleet`, no server may ever be confirmed, so it only holds its slot while it is configured.
        if let Some(record) = record.as_mut().filter(|_| !self.sees_servers()) {
            record.slot = record.slot.filter(|_| record.phase() == RecordPhase::Configuring);
        }
        self.replace(state, host, record);
    }

    /// Replaces or removes a server's record, stores that, and frees the slot that it no longer holds.
    pub fn replace(&self, state: &mut RolloutState, host: &Identity, record: Option<ServerRecord>) {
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
    pub fn adopt(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        record: Option<ServerRecord>,
    ) -> Option<ServerRecord> {
        let old = state.records.set(host, record);
        let since = |record: &ServerRecord| (record.phase, record.since);
        if old.as_ref().map(since) != state.records.get(host).map(since) {
            state.census.silent.remove(host);
        }
        state.renewal.resting.remove(host);
        state.census.doubted.remove(host);
        if state.records.phase(host) != Some(RecordPhase::Called) {
            state.census.contested.remove(host);
        }
        if old.as_ref().zip(state.records.get(host)).is_some_and(|(old, new)| new.confirms(old)) {
            self.tell_fleet(SeenHost::Confirmed(host.clone()));
        }
        self.changed.send_replace(());
        for notify in [&self.slots_changed, &self.awaited_changed, &self.schedule_changed] {
            notify.notify_one();
        }
        old
    }

    pub fn tell_fleet(&self, seen: SeenHost) {
        if self.settings.fleet.noticed(seen).is_err() {
            self.settings.recorder.sighting_dropped("events");
        }
    }

    /// Handles a server that has been removed from the roster. Without the login `fleet`, only its expiry is of use from then on.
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

    pub fn forget(&self, host: &Identity) -> bool {
        let state = &mut *self.lock();
        state.records.rehearsals.recent.remove(host);
        let is_known = state.records.get(host).is_some();
        self.replace(state, host, None);
        is_known
    }

    pub fn is_responsible(&self) -> bool {
        self.settings.control.state().leading && self.settings.instance.renews()
    }

    pub fn census_interval(&self) -> Duration {
        (self.settings.staging.confirm_within * 5).min(Duration::from_hours(1))
    }

    /// Whether this instance has begun the server's latest change.
    pub fn is_own(&self, record: &ServerRecord) -> bool {
        record.change.as_ref().is_some_and(|change| change.by == self.settings.identity)
    }
}
