//! Where the records and the operators' orders are kept: in the journal, or for several instances in the bucket (`bucket.rs`).

use std::collections::HashMap;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::record::{RecordEvent, RecordPhase, ServerRecord};
use super::{Records, RolloutState};
use crate::journal::{LastCommand, SavedState};
use crate::model::PausedBy;
use crate::rollout::millis;

/// Keys in the journal and in the bucket. A server's name follows those that end with a dot.
pub const RECORD: &str = "credential.";
/// Only in the journal. A snapshot is large, and changes less often than its record.
const SNAPSHOT: &str = "snapshot.";
pub const REQUESTED: &str = "requested.";
pub const ORDERS: &str = "orders";
/// The state of staging in earlier releases.
pub const OLD_STAGES: &str = "staging";
/// Shorter than the timeout of the command line.
const SHARE_WITHIN: Duration = Duration::from_secs(4);

/// What operators have ordered for all instances. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperatorOrders {
    pub pause: Option<PausedBy>,
    /// When `pause` was last set or cleared.
    pub pause_changed: i64,
    /// When the brakes were last released.
    pub resumed: i64,
}

impl OperatorOrders {
    /// Takes over what is newer in `other`.
    pub fn merge(&mut self, other: Self) {
        self.resumed = self.resumed.max(other.resumed);
        if other.pause_changed > self.pause_changed {
            (self.pause, self.pause_changed) = (other.pause, other.pause_changed);
        }
    }
}

/// What still matters of the value of [`OLD_STAGES`].
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct OldStages {
    pub paused: Option<String>,
    pub resumes: u64,
}

impl Records {
    pub fn read_journal(&self) {
        let (journal, state) = (&self.settings.journal, &mut *self.lock());
        state.orders = journal.values(ORDERS).pop().map(|(_, orders)| orders).unwrap_or_default();
        state.staging.inherited_pause =
            journal.values::<OldStages>(OLD_STAGES).pop().and_then(|(_, stages)| stages.paused);

        let mut snapshots: HashMap<_, _> = self.by_host(SNAPSHOT).collect();
        for (host, mut record) in self.by_host::<ServerRecord>(RECORD) {
            record.snapshot = snapshots.remove(&host).or(record.snapshot.take());
            let record = record.upgraded(i64::MAX, self.settled_phase());
            state.census.has_seen_restart |=
                record.phase() == RecordPhase::Serving && record.change.is_some();
            state.records.set(&host, Some(record));
            state.records.unwritten.extend(self.settings.shared.is_some().then_some(host));
        }
        if !self.is_shared() {
            self.convert_requests(state);
        }
    }

    pub fn complete(&self, host: &Identity, row: SavedState) {
        if self.knows_fleet() {
            return;
        }
        let state = &mut *self.lock();
        let phase = state.records.phase(host);
        let (event, at) = match (row, phase) {
            (SavedState::Serving { since_ms, by_event }, None | Some(RecordPhase::Unverified)) => {
                state.census.has_seen_restart |= by_event;
                (RecordEvent::Answered, since_ms)
            }
            (SavedState::Restarting { command: LastCommand::Restart, since_ms, .. }, None) => {
                (RecordEvent::Configured, since_ms)
            }
            _ => return,
        };
        let record = state.records.get(host).unwrap_or(&ServerRecord::default()).after(event, at);
        let old = state.records.set(host, record);
        self.store(state, host, old.as_ref());
    }

    pub fn by_host<T: DeserializeOwned>(&self, prefix: &str) -> impl Iterator<Item = (Identity, T)> {
        let values = self.settings.journal.values(prefix).into_iter();
        values.filter_map(|(name, value)| Some((Identity::parse(&name).ok()?, value)))
    }

    /// The phase of a server whose change went well.
    pub fn settled_phase(&self) -> RecordPhase {
        if self.settings.servers.is_some() { RecordPhase::Serving } else { RecordPhase::Unverified }
    }

    /// Completes a record that an instance of an earlier release may have written just now.
    pub fn upgraded(&self, record: ServerRecord) -> ServerRecord {
        record.upgraded(self.now_ms() - millis(self.settings.staging.confirm_within), self.settled_phase())
    }

    /// Stores a server's record or its removal soon. `old` is the one before.
    pub fn store(&self, state: &mut RolloutState, host: &Identity, old: Option<&ServerRecord>) {
        let is_useful = |record: &ServerRecord| record.version > 0;
        let is_kept = state.records.get(host).is_some_and(is_useful);
        if !is_kept && !old.is_some_and(is_useful) {
            return;
        }
        match (&self.settings.shared, state.records.get(host).filter(|_| is_kept)) {
            (Some(_), record) => {
                if let Some(old) = old.filter(|_| record.is_none()) {
                    state.bucket.note_removal(host, old.version);
                }
                state.records.unwritten.insert(host.clone());
                self.unwritten_changed.notify_one();
            }
            (None, Some(record)) => self.put_in_journal(host, record.clone()),
            (None, None) => self.delete_from_journal(host),
        }
    }

    fn put_in_journal(&self, host: &Identity, mut record: ServerRecord) {
        let journal = &self.settings.journal;
        let key = format!("{SNAPSHOT}{host}");
        match record.snapshot.take() {
            Some(snapshot) => journal.put(key, &snapshot),
            None => journal.delete(&key),
        }
        journal.put(format!("{RECORD}{host}"), &record);
    }

    pub(super) fn delete_from_journal(&self, host: &Identity) {
        for prefix in [SNAPSHOT, RECORD] {
            self.settings.journal.delete(&format!("{prefix}{host}"));
        }
    }

    pub async fn pause_all(&self, pause: Option<PausedBy>) -> Result<(), String> {
        if self.order_pause(pause) { self.store_orders().await } else { Ok(()) }
    }

    /// Returns false if there are no other instances to tell.
    pub fn order_pause(&self, pause: Option<PausedBy>) -> bool {
        if self.is_shared() {
            let state = &mut *self.lock();
            state.orders.pause_changed = self.now_ms().max(state.orders.pause_changed + 1);
            (state.orders.pause, state.bucket.followed_pause) = (pause, state.orders.pause_changed);
        }
        self.is_shared()
    }

    pub async fn store_orders(&self) -> Result<(), String> {
        let orders = self.lock().orders.clone();
        self.settings.journal.put(ORDERS.to_owned(), &orders);
        let written = tokio::time::timeout(SHARE_WITHIN, self.write_orders()).await;
        written.unwrap_or_else(|_| Err("JetStream does not answer".to_owned()))
    }
}
