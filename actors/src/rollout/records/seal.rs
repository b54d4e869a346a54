//! Seals the private part of a record on its way to the journal or the bucket, and opens it on its way back.

use quartermaster_proto::choria::Identity;

use super::Records;
use crate::rollout::state::record::ServerRecord;
use crate::snapshot::SnapshotKeys;

/// Binds the seal to the server's name, and to the provisioning that has given it its credentials.
fn label(host: &Identity, record: &ServerRecord) -> String {
    let provisioned = record.sealed_debt.unwrap_or(record.credential.issued);
    format!("record of {host}, provisioned at {}", provisioned.0)
}

impl Records {
    pub(super) fn keys(&self) -> Option<&SnapshotKeys> {
        Some(self.settings.rehearser.as_ref()?.keys())
    }

    pub(super) fn sealed(&self, host: &Identity, mut record: ServerRecord) -> ServerRecord {
        // Without a key, the journal can still have the texts.
        if self.keys().is_none() && !self.is_shared() {
            return record;
        }

        // A seal that we couldn't open may have steps, which matter more than a message.
        let keeps_other_seal =
            record.has_unreadable_debt() || (record.sealed.is_some() && record.once.is_none());
        let debt = record.owes_steps().then_some(record.credential.issued);
        if let Some(part) = record.take_private()
            && !keeps_other_seal
        {
            record.sealed_debt = debt;
            record.sealed = self.keys().and_then(|keys| keys.seal_part(&label(host, &record), &part));
        }
        record
    }

    pub(super) fn opened(&self, host: &Identity, mut record: ServerRecord) -> ServerRecord {
        if let Some((keys, sealed)) = self.keys().zip(record.sealed.as_ref())
            && let Some(part) = keys.open_part(&label(host, &record), sealed)
        {
            record.restore_private(part);
        }
        record
    }
}
