//! Encrypts (*seals*) the private part of a record before `persist.rs` or `bucket.rs` writes it, and decrypts it after
//! it is read.
//!
//! Running servers may be able to read and write a cluster's bucket. So error texts from helpers, providers and
//! servers, and the state of `once` steps, only reach the bucket encrypted (`private.rs`). The ciphertext is
//! tied to one server and one provisioning, so it can't be copied into another record.

use quartermaster_proto::choria::Identity;

use super::ServerStore;
use crate::servers::record::ServerRecord;
use crate::snapshot::SnapshotKeys;

/// The label that ties the ciphertext to the server's name, and to the provisioning that issued its credentials.
fn label(host: &Identity, record: &ServerRecord) -> String {
    // The label keeps the issue time with which an outstanding `once` step was encrypted. If an instance that lacks the
    // key issues new credentials, the other instances can thus still decrypt the step.
    let provisioned = record.outstanding_step_sealed_at.unwrap_or(record.credential.issued);
    format!("record of {host}, provisioned at {}", provisioned.0)
}

impl ServerStore {
    /// The keys that encrypt snapshots and private parts. They belong to `preflight_checker`, which runs the preflight checks,
    /// so an instance without those checks has none.
    pub(crate) fn keys(&self) -> Option<&SnapshotKeys> {
        Some(self.settings.preflight_checker.as_ref()?.keys())
    }

    /// The record as it is stored, with its private part encrypted. In a cluster without a key, that part is dropped.
    pub(crate) fn sealed(&self, host: &Identity, mut record: ServerRecord) -> ServerRecord {
        // Servers can't read a single instance's journal, so without a key, the texts are stored there in clear.
        if self.keys().is_none() && !self.is_shared() {
            return record;
        }

        // A ciphertext that we couldn't decrypt may hold `once` steps, which matter more than our error texts. So it is
        // kept, and our own private part is dropped, if it has an outstanding step, or if we have no `once` steps of
        // our own to store.
        let keeps_other_seal =
            record.has_unreadable_steps() || (record.sealed.is_some() && record.once.is_none());
        let outstanding_since = record.has_outstanding_steps().then_some(record.credential.issued);
        if let Some(part) = record.take_private()
            && !keeps_other_seal
        {
            record.outstanding_step_sealed_at = outstanding_since;
            record.sealed = self.keys().and_then(|keys| keys.seal_part(&label(host, &record), &part));
        }
        record
    }

    /// Like [`Self::sealed`], with the journal's key, which is the only one that a backup has.
    pub(super) fn sealed_with_own_key(&self, host: &Identity, record: ServerRecord) -> ServerRecord {
        let mut record = self.sealed(host, record);
        if let Some((keys, sealed)) = self.keys().zip(record.sealed.as_ref())
            && let Some(converted) = keys.part_with_own_key(&label(host, &record), sealed)
        {
            record.sealed = Some(converted);
        }
        record
    }

    /// The record with its private part decrypted. If we lack the key, the ciphertext stays in the record.
    pub(crate) fn decrypt_private_part(&self, host: &Identity, mut record: ServerRecord) -> ServerRecord {
        if let Some((keys, sealed)) = self.keys().zip(record.sealed.as_ref())
            && let Some(part) = keys.open_part(&label(host, &record), sealed)
        {
            record.restore_private(part);
        }
        record
    }
}
