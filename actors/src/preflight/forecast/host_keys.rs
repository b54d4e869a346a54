//! Looks up and stores the verified SSH host key of each server.
//!
//! `host/admission.rs` uses the key to recognize a machine that returns, and `host/late_attestation.rs` adds one that
//! is attested after provisioning. Operators see whether it protects the server's rollback. The key is kept in the
//! server's snapshot, the encrypted copy of its last provisioning, because running servers may be able to forge the
//! rest of a shared record.
//!
//! In names, "proven" means verified by attestation. `rehearser.keys()` encrypts (`seal`) and decrypts (`open`)
//! snapshots, which only works under the server's name. `records.lock_mut()` takes the lock on the rollout's state, and
//! the event `Resealed` only replaces the snapshot in a record.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;
use quartermaster_proto::helper::VerifiedMachine;

use super::Forecaster;
use crate::servers::record::RecordEvent;
use crate::snapshot::{SealedSnapshot, ServerSnapshot};

impl Forecaster {
    /// The decrypted snapshot of the server's last provisioning. An attempt that is still in progress is ignored.
    fn decided_snapshot(&self, host: &Identity) -> Option<ServerSnapshot> {
        let (sealed, reprovisioned_as) = {
            let state = self.records.lock();
            let record = state.records.get(host)?.before_attempt();
            // If the server may be rolled back, `way_back` is the name under which its snapshot was encrypted.
            (record.snapshot.clone()?, record.rollback_identity().cloned())
        };

        // A server that its configuration has renamed may have returned under its other name. Its snapshot is then
        // still encrypted under the name with which it was reprovisioned.
        let keys = self.settings.preflight_checker.as_ref()?.keys();
        keys.open(host, &sealed).or_else(|| keys.open(&reprovisioned_as?, &sealed))
    }

    /// The host key that the server has attested, if any.
    pub(crate) fn proven_key(&self, host: &Identity) -> Option<MachineKey> {
        self.decided_snapshot(host)?.input.machine.take()?.key
    }

    /// The snapshot in the server's record, still encrypted.
    pub(crate) fn sealed_snapshot(&self, host: &Identity) -> Option<SealedSnapshot> {
        self.records.lock().records.get(host)?.snapshot.clone()
    }

    /// Stores a host key that the server has attested after its attempt. `sealed` is the snapshot of that attempt, and
    /// nothing is stored if the server's record has another one by now.
    pub(crate) fn add_proven_key(&self, host: &Identity, sealed: &SealedSnapshot, key: MachineKey) {
        let Some(preflight_checker) = &self.settings.preflight_checker else { return };
        let Some(mut snapshot) = preflight_checker.keys().open(host, sealed) else { return };

        // The empty map is the machine's admission labels. This is only called for an attempt that had no verified
        // machine, so no labels are lost.
        snapshot.input.machine = Some(VerifiedMachine::new(Some(key), [].into()));
        let Some(with_key) = preflight_checker.keys().seal(host, &mut snapshot) else { return };

        let state = &mut *self.records.lock_mut();
        if state.records.get(host).is_some_and(|record| record.snapshot.as_ref() == Some(sealed)) {
            self.records.apply(state, host, RecordEvent::Resealed(with_key));
        }
    }

    /// Warns if a machine with a new name has attested the host key of a reprovisioned server that is missing. This
    /// only informs operators.
    pub(crate) fn look_for_renamed(&self, name: &Identity, host_keys: &[MachineKey]) {
        if host_keys.is_empty() || self.records.has_served(name) {
            return;
        }

        let reprovisioning = self.records.lock().records.reprovisioning().clone();
        let has_its_key =
            |host: &&Identity| self.proven_key(host).is_some_and(|key| host_keys.contains(&key));
        let Some(missing) = reprovisioning.iter().filter(|host| *host != name).find(has_its_key) else {
            return;
        };

        // `note_renaming` lets `quartermaster host` show that the two names belong to one machine. It returns false if
        // that was known already.
        let is_new = self.records.lock_mut().note_renaming(missing, name);
        if is_new {
            tracing::warn!(component = "rollout", host = %name, "this machine has the SSH host key of {missing}, which did not come back \
                after a reprovision request; it may have been renamed");
        }
    }

    /// A sentence for operators that says in which cases this server can be rolled back. `None` without
    /// `renewal.put_back`, or if the server has no snapshot.
    pub(crate) fn protection(&self, host: &Identity) -> Option<String> {
        if !self.records.is_rollback_enabled() {
            return None;
        }

        let snapshot = self.decided_snapshot(host)?;
        let key = snapshot.input.machine.as_ref().and_then(|machine| machine.key.as_ref());
        Some(match key {
            // `reply` is the stored configuration, which a rollback would send again.
            _ if snapshot.reply.is_none() => "rollback is not possible, because no previous configuration is \
                stored for this server".to_owned(),
            Some(key) => format!("this server has the verified SSH host key {key}, so it is rolled back even if it \
                is deferred or its facts change"),
            None => "rollback is limited, because this server has no verified SSH host key: it is not rolled back \
                if it is deferred or its facts change. Install quartermaster-evidence on it and reprovision it; \
                see docs/reference/renewal.md#the-host-key"
                .to_owned(),
        })
    }
}
