//! Loads the servers' records at startup and persists each change, along with the operators' orders to pause or resume.
//! `ServerStore::open` and `ServerStore::replace` call this.
//!
//! A single instance keeps everything in its journal, its database on disk. In a cluster, records are only marked as
//! unwritten here, and `bucket.rs` writes them to JetStream. The journal then only keeps the snapshots of the servers
//! that this instance has configured, which it needs to decrypt their facts. Data from earlier releases is converted
//! when it is read.

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::ServerStore;
use crate::journal::{LastCommand, SavedState};
use crate::model::PausedBy;
use crate::scan::silence::{SILENT, SilentServers};
use crate::servers::credential::ServerCredential;
use crate::servers::orders::OperatorOrders;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::replication::RECORD;
use crate::servers::state::TrackerState;
use crate::servers::store::bucket::SharedStoreError;
use crate::servers::time::UnixMillis;

/// The key prefix under which earlier releases stored reprovision requests. A server's name follows.
pub(crate) const REQUESTED: &str = "requested.";
/// The key of the operators' orders to pause or resume.
pub(crate) const ORDERS: &str = "orders";
/// The key of the latest fleet scan's report. It only exists in the bucket.
pub(crate) const SCAN_REPORT_KEY: &str = "census";
/// The key under which earlier releases stored the automatic pause of the canary rollout.
pub(crate) const LEGACY_PAUSE_KEY: &str = "staging";
/// The timeout for writing orders to the bucket. It is shorter than that of the command line.
const SHARE_WITHIN: Duration = Duration::from_secs(4);

/// The fields that are still needed from the value of `LEGACY_PAUSE_KEY`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LegacyPause {
    pub paused: Option<String>,
    pub resumes: u64,
}

impl ServerStore {
    /// Loads orders and records at the start.
    pub(crate) fn read_journal(&self) {
        let journal = &self.settings.journal;
        let state = &mut *self.lock_mut();

        let stored: OperatorOrders = journal.values(ORDERS).pop().map_or_default(|(_, orders)| orders);
        state.change_orders(|orders| {
            *orders = stored;
            // Records from before this time may be outdated, and their servers have to be verified again.
            orders.restored_at = orders.restored_at.max(self.restored_at());
        });
        // An automatic pause that an earlier release has stored continues after the upgrade.
        state.inherit_pause(
            journal.values::<LegacyPause>(LEGACY_PAUSE_KEY).pop().and_then(|(_, stages)| stages.paused),
        );
        state.fleet_scan.silent =
            SilentServers::from_journal(self.journal_values_by_host(SILENT).collect(), journal.clone());

        for (host, mut record) in self.journal_values_by_host::<ServerRecord>(RECORD) {
            if let Some(snapshot) = self.snapshots().read_from_journal(&host) {
                record.snapshot = Some(snapshot);
            }
            let record =
                self.decrypt_private_part(&host, record).migrated(UnixMillis(i64::MAX), self.settled_phase());
            let record = self.with_current_network(&host, record);

            // A server that was confirmed after a provisioning shows that this instance can see servers come up.
            let was_confirmed = record.phase() == RecordPhase::Serving && record.provisioning.is_some();
            state.fleet_scan.has_seen_restart |= was_confirmed;
            state.set_record(&host, Some(record));
            // The instance may have run alone before, so the bucket may lack this record.
            if self.is_shared() {
                state.mark_unwritten(&host);
            }
        }

        // The migration needs all records, so in a cluster it happens once the bucket has been read.
        if !self.is_shared() {
            self.migrate_legacy_requests(state);
        }
    }

    /// When the journal was last found to be from a backup, or to lack writes. Zero without a fleet connection, where
    /// that makes no difference.
    ///
    /// In both cases, servers may have changed since their records were written.
    fn restored_at(&self) -> UnixMillis {
        let journal = &self.settings.journal;
        // In a cluster, records are in the bucket, so the writes that a full disk has lost don't affect them.
        let outdated = journal.outdated_at().filter(|_| !self.is_shared());
        let latest = journal.restored_at().max(outdated).filter(|_| self.has_fleet_connection());
        UnixMillis(latest.unwrap_or_default())
    }

    /// Completes the token that a running server has shown with what a token doesn't say, if we issued it while the
    /// journal could not be written. The server has the same provisioning.jwt as before, and without the expiry of that
    /// file it would no longer be renewed.
    pub(crate) fn with_provisioning_jwt_expiry(
        &self,
        known: Option<&ServerRecord>,
        shown: ServerCredential,
    ) -> ServerCredential {
        let reopened = self.settings.journal.outdated_at().map(|at| UnixMillis(at).seconds());
        let was_lost = |old: &ServerCredential| old.issued < shown.issued && Some(shown.issued) <= reopened;

        match known.map(|known| known.credential).filter(was_lost) {
            Some(old) => ServerCredential { provisioning_jwt_expires: old.provisioning_jwt_expires, ..shown },
            None => shown,
        }
    }

    /// Completes a record from the server's saved roster entry, where earlier releases stored whether it is in service.
    ///
    /// That is not needed with a fleet connection or shared records, which know more than that entry.
    pub fn complete(&self, host: &Identity, row: SavedState) {
        if self.has_fleet_connection_or_bucket() {
            return;
        }

        let state = &mut *self.lock_mut();
        let phase = state.records.phase(host);
        let (event, at) = match (row, phase) {
            (SavedState::Serving { since_ms, by_event }, None | Some(RecordPhase::Unverified)) => {
                state.fleet_scan.has_seen_restart |= by_event;
                (RecordEvent::Answered, since_ms)
            }
            (SavedState::Restarting { command: LastCommand::Restart, since_ms, .. }, None) => {
                (RecordEvent::Configured, since_ms)
            }
            _ => return,
        };

        let record = state.records.get(host).unwrap_or(&ServerRecord::default()).after(event, UnixMillis(at));
        let old = state.set_record(host, record);
        self.persist(state, host, old.as_ref());
    }

    /// The journal's values whose keys consist of this prefix and a server's name.
    pub(crate) fn journal_values_by_host<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> impl Iterator<Item = (Identity, T)> {
        let values = self.settings.journal.iter_values(prefix);
        values.filter_map(|(name, value)| Some((Identity::parse(&name).ok()?, value)))
    }

    /// The phase of a server whose provisioning had no known failure. Only a fleet connection can verify that it is in
    /// service.
    pub(crate) fn settled_phase(&self) -> RecordPhase {
        if self.settings.servers.is_some() { RecordPhase::Serving } else { RecordPhase::Unverified }
    }

    /// Decrypts a record from the bucket, and fills in the fields that an instance of an earlier release doesn't
    /// write.
    pub(crate) fn decrypt_and_migrate(&self, host: &Identity, record: ServerRecord) -> ServerRecord {
        // Records of earlier releases have no phase. One whose provisioning began after this may still be restarting.
        let recent = self.now_ms() - self.settings.canary.confirm_within;
        self.decrypt_private_part(host, record).migrated(recent, self.settled_phase())
    }

    /// Queues the write of a server's record, or of its removal. `old` is the previous record.
    pub(crate) fn persist(&self, state: &mut TrackerState, host: &Identity, old: Option<&ServerRecord>) {
        let record = state.records.get(host).filter(|record| record.is_stored());
        let was_stored = old.is_some_and(ServerRecord::is_stored);
        if record.is_none() && !was_stored {
            return;
        }

        if self.is_shared() {
            if record.is_none()
                && let Some(old) = old
            {
                // The version tells the removed record from one that another instance writes meanwhile.
                state.bucket.note_removal(host, old.version);
            }
            state.mark_unwritten(host);
        } else if let Some(record) = record {
            self.put_in_journal(host, record.clone());
        } else {
            self.snapshots().write_to_journal(host, None);
            self.delete_from_journal(host);
        }
    }

    fn put_in_journal(&self, host: &Identity, mut record: ServerRecord) {
        self.snapshots().write_to_journal(host, record.snapshot.take().as_ref());
        self.settings.journal.put(format!("{RECORD}{host}"), &self.sealed(host, record));
    }

    /// Deletes a record, but not its snapshot.
    pub(super) fn delete_from_journal(&self, host: &Identity) {
        self.settings.journal.delete(&format!("{RECORD}{host}"));
    }

    /// Orders all instances to pause, or with `None` to resume.
    pub async fn pause_all(&self, pause: Option<PausedBy>) -> Result<(), SharedStoreError> {
        let is_ordered = self.set_cluster_pause(pause);
        if is_ordered { self.store_orders().await } else { Ok(()) }
    }

    /// Changes the order in memory only. Returns false if there are no other instances to tell.
    pub(crate) fn set_cluster_pause(&self, pause: Option<PausedBy>) -> bool {
        if !self.is_shared() {
            return false;
        }

        // The new order has to win even if the clock of the last one was ahead of ours.
        let state = &mut *self.lock_mut();
        let changed = self.now_ms().max(state.orders().pause_changed + Duration::from_millis(1));
        state.change_orders(|orders| {
            orders.pause_changed = changed;
            orders.pause = pause;
        });
        // The caller pauses or resumes this instance itself, so the order counts as followed here.
        state.note_applied_pause_order(changed);
        true
    }

    /// Writes the orders to the journal and, in a cluster, to the bucket.
    pub(crate) async fn store_orders(&self) -> Result<(), SharedStoreError> {
        let orders = self.lock().orders().clone();
        self.settings.journal.put(ORDERS.to_owned(), &orders);

        let written = tokio::time::timeout(SHARE_WITHIN, self.write_orders()).await;
        Ok(written.map_err(|_| SharedStoreError::OrdersTimedOut)??)
    }
}
