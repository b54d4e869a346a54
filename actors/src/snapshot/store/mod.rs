//! [`SnapshotStore`], through which attempts, preflight checks, renewal and commands read and write the snapshots and
//! facts of servers. Unlike the rest of `snapshot`, this code takes the lock in `servers`.
//!
//! | what | in memory | single instance | cluster |
//! |---|---|---|---|
//! | snapshot | in the record | journal | in the record in the bucket; a copy in the journal of the instance that configured the server |
//! | facts (`facts.rs`) | only while in use | journal | that journal, and the bucket (`shared_facts.rs`) |
//! | snapshot of an attempt that configured nothing | `recent.rs` | not stored | not stored |
//!
//! The journal's part (`in_journal.rs`) needs no records, so that commands can read a state directory offline.

mod facts;
mod shared_facts;

use parking_lot::Mutex;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;
use quartermaster_proto::helper::{ReprovisionAuthority, VerifiedMachine};
use tokio::time::Instant;

pub(crate) use self::facts::{ConversionPass, FactsUnreadable};
pub(crate) use self::shared_facts::FACTS;
use self::shared_facts::SharedFacts;
use super::{SealedSnapshot, ServerSnapshot, SnapshotKeys};
use crate::journal::JournalHandle;
use crate::servers::record::{RecordEvent, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;

/// What the store keeps beside the records.
#[derive(Default)]
pub(crate) struct SnapshotState {
    shared_facts: SharedFacts,
    /// Why and when the last read of stored facts failed, if it did.
    read_error: Mutex<Option<(FactsUnreadable, Instant)>>,
}

/// The snapshots and facts of all servers. It borrows the records, because a snapshot changes together with its
/// record, under the same lock.
#[derive(Clone, Copy)]
pub struct SnapshotStore<'a> {
    store: &'a ServerStore,
}

impl ServerStore {
    pub const fn snapshots(&self) -> SnapshotStore<'_> {
        SnapshotStore { store: self }
    }
}

impl<'a> SnapshotStore<'a> {
    fn keys(self) -> Option<&'a SnapshotKeys> {
        self.store.keys()
    }

    fn journal(self) -> &'a JournalHandle {
        &self.store.settings.journal
    }

    const fn state(self) -> &'a SnapshotState {
        &self.store.snapshot_state
    }

    const fn shared_facts(self) -> &'a SharedFacts {
        &self.state().shared_facts
    }

    /// The snapshot in the server's record, still encrypted.
    pub(crate) fn sealed(self, host: &Identity) -> Option<SealedSnapshot> {
        self.store.lock().records.get(host)?.snapshot.clone()
    }

    /// Decrypts a snapshot, which only works under the name for which it was encrypted.
    pub(crate) fn open(self, host: &Identity, sealed: &SealedSnapshot) -> Option<ServerSnapshot> {
        self.keys()?.open(host, sealed)
    }

    /// The snapshot of the server's last provisioning. An attempt that is still in progress is ignored.
    pub(crate) fn last_provisioned(self, host: &Identity) -> Option<ServerSnapshot> {
        let (sealed, reprovisioned_as) = {
            let state = self.store.lock();
            let record = state.records.get(host)?.before_attempt();
            (record.snapshot.clone()?, record.rollback_identity().cloned())
        };

        // A server that its configuration has renamed may have returned under its other name. Its snapshot is then
        // still encrypted under the name with which it was reprovisioned.
        self.open(host, &sealed).or_else(|| self.open(&reprovisioned_as?, &sealed))
    }

    /// The host key that the server has attested, if any. It is kept in the snapshot, because running servers may be
    /// able to forge the rest of a shared record.
    pub(crate) fn verified_key(self, host: &Identity) -> Option<MachineKey> {
        self.last_provisioned(host)?.input.machine.take()?.key
    }

    /// Who may reprovision a server, according to the configuration that it was last sent.
    pub(crate) fn last_policy(self, host: &Identity) -> Option<ReprovisionAuthority> {
        let sealed = self.store.lock().records.get(host)?.before_attempt().snapshot.clone()?;
        Some(self.open(host, &sealed)?.authority())
    }

    /// Keeps the snapshot of an attempt that has configured nothing in memory, until the server gets another one.
    pub(crate) fn keep_recent(self, host: &Identity, mut snapshot: ServerSnapshot) {
        if let Some(sealed) = self.keys().and_then(|keys| keys.seal(host, &mut snapshot)) {
            self.store.lock_mut().records.preflight_results.recent.insert(host, sealed);
        }
    }

    /// The snapshot that [`Self::keep_recent`] has kept.
    pub(crate) fn recent(self, host: &Identity) -> Option<SealedSnapshot> {
        self.store.lock().records.preflight_results.recent.get(host).cloned()
    }

    /// Encrypts a snapshot again for a command, which has the deployment's configuration but not our own key.
    pub(crate) fn for_command(
        self,
        host: &Identity,
        sealed: Option<SealedSnapshot>,
    ) -> Option<SealedSnapshot> {
        self.keys()?.reseal_for_command(host, &sealed?)
    }

    /// Puts `new` into the server's record, unless that has got another snapshot since `old` was read.
    fn replace(self, state: &mut TrackerState, host: &Identity, old: &SealedSnapshot, new: SealedSnapshot) {
        if state.records.get(host).is_some_and(|record| record.snapshot.as_ref() == Some(old)) {
            self.store.apply(state, host, RecordEvent::Resealed(new));
        }
    }

    /// Stores a host key that the server has attested after the attempt that took the snapshot `sealed`.
    pub(crate) fn add_verified_key(self, host: &Identity, sealed: &SealedSnapshot, key: MachineKey) {
        let Some(mut snapshot) = self.open(host, sealed) else { return };

        // This is only called for an attempt that had no verified machine, so no admission labels are lost.
        snapshot.input.machine = Some(VerifiedMachine::new(Some(key), [].into()));
        if let Some(with_key) = self.keys().and_then(|keys| keys.seal(host, &mut snapshot)) {
            self.replace(&mut self.store.lock_mut(), host, sealed, with_key);
        }
    }

    /// Deletes the stored configuration from a server's snapshot, so that the server can't be rolled back to it.
    pub fn discard_rollback_configuration(self, name: &Identity) {
        // A renewal that is under way has its own rollback target, which this rules out.
        self.store.forbid_rollback(name);

        let Some(keys) = self.keys() else { return };
        let state = &mut *self.store.lock_mut();
        let host = state.records.recorded_name(name).clone();

        let sealed = state.records.get(&host).and_then(|record| record.snapshot.as_ref());
        if let Some(without_rollback_configuration) =
            sealed.and_then(|sealed| keys.without_rollback_configuration(&host, sealed))
        {
            self.store.apply(state, &host, RecordEvent::Resealed(without_rollback_configuration));
        }
    }

    /// Re-encrypts snapshots that use an earlier key, such as that of an instance before it joined a cluster.
    pub(crate) fn rekey(self, hosts: &[Identity]) {
        let Some(keys) = self.keys() else { return };
        let is_responsible = self.store.is_responsible();

        for host in hosts {
            let state = &mut *self.store.lock_mut();
            let Some(record) = state.records.get(host) else { continue };
            let Some(old) = &record.snapshot else { continue };

            // The instance that renews may not have the new key yet. So other instances only convert snapshots that
            // nobody else can read anyway.
            if (is_responsible || keys.is_sealed_with_own_key(host, old))
                && let Some(rekeyed) = keys.rekeyed(host, old)
                && !record.phase().is_under_way()
            {
                self.store.apply(state, host, RecordEvent::Resealed(rekeyed));
            }
        }
    }

    /// In a cluster, keeps the journal's copy of a snapshot, and the facts in the bucket, in step with a record that
    /// changes from `old` to `new`.
    pub(crate) fn sync_with_record(
        self,
        host: &Identity,
        old: Option<&ServerRecord>,
        new: Option<&ServerRecord>,
    ) {
        let journal = self.journal();
        let [old_snapshot, snapshot] = [old, new].map(|record| record?.snapshot.as_ref());
        // The journal keeps the snapshot if this instance is configuring the server, or has done so before.
        let is_configured_here = new.is_some_and(ServerRecord::is_in_attempt) || journal.has_snapshot(host);

        match snapshot.zip(self.keys()) {
            Some((snapshot, keys)) if is_configured_here => journal.put_shared_snapshot(host, snapshot, keys),
            None if is_configured_here || old_snapshot.is_some() => journal.delete_snapshot(host),
            _ => {}
        }
        if old_snapshot != snapshot && (is_configured_here || old_snapshot.is_some()) {
            self.shared_facts().enqueue(host);
        }
    }

    /// Gives the journal the key that decrypts this snapshot, so that it can read the snapshot's facts. Returns false
    /// if that key is not available.
    pub(crate) fn prepare_journal(self, host: &Identity, snapshot: &SealedSnapshot) -> bool {
        self.keys().is_some_and(|keys| self.journal().ensure_key_is_stored(host, snapshot, keys))
    }

    /// The snapshot that a single instance has stored beside the server's record.
    pub(crate) fn read_from_journal(self, host: &Identity) -> Option<SealedSnapshot> {
        self.journal().snapshot(host)
    }

    /// Stores the server's snapshot in the journal. `None` deletes the snapshot and its facts from there.
    pub(crate) fn write_to_journal(self, host: &Identity, snapshot: Option<&SealedSnapshot>) {
        match snapshot {
            Some(snapshot) => self.journal().put_snapshot(host, snapshot),
            None => self.journal().delete_snapshot(host),
        }
    }

    /// Deletes the facts of a server whose record was dropped, unless operators can still see them with a snapshot.
    pub(crate) fn release(self, host: &Identity) {
        if !self.journal().has_snapshot(host) {
            self.journal().delete_facts(host);
        }
    }
}
