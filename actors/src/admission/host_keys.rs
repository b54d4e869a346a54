//! Chooses which of a machine's SSH host keys identifies the machine for admission. A provisioning attempt
//! (`host/admission.rs`) makes this choice before it asks whether the machine may have the name that it claims.
//!
//! A machine attests all of its host keys, but a binding or a removal names only one. The keys are therefore ranked
//! by what the store knows about them, so that adding a key neither costs a machine its name nor hides its removal.

use std::cmp::Reverse;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;

use super::entry::{AdmissionValue, NameEntry};
use super::removal::fingerprint_key;
use super::{Admissions, BucketError, name_key};

/// What the store knows about a host key. The key with the earliest variant identifies the machine.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum KeyRank {
    /// The key's machine was removed, and no invitation can admit it again.
    Revoked,
    /// The claimed name is bound to the key. This outranks a removal, which may concern another of the machine's
    /// names.
    Bound,
    /// The key's machine was removed at this time. Only a newer invitation admits the machine again, so the latest
    /// removal is the strictest, and sorts first.
    Removed(Reverse<i64>),
    /// The key's machine is the name's previous owner.
    Former,
    /// The store knows nothing about the key that matters for this name.
    Unknown,
}

impl Admissions {
    /// The key that identifies a machine with these keys. If several keys rank equally, returns the first.
    pub(crate) async fn identifying_key(
        &self,
        name: &Identity,
        keys: &[MachineKey],
    ) -> Result<Option<MachineKey>, BucketError> {
        // The choice between several keys must take into account what other instances have just written.
        if keys.len() > 1 {
            let store_keys: Vec<_> = keys.iter().map(fingerprint_key).chain([name_key(name)]).collect();
            self.read_latest(name, &store_keys).await?;
        }

        let entry = self.entry(name);
        Ok(keys.iter().min_by_key(|key| self.rank(key, &entry)).cloned())
    }

    fn rank(&self, key: &MachineKey, entry: &NameEntry) -> KeyRank {
        let former_owner_key = entry.vacancy.as_ref().and_then(|vacancy| vacancy.key.as_ref());

        match self.store.get(&fingerprint_key(key)) {
            // The damaged entry may have been a revocation.
            Some(AdmissionValue::UnreadableKey) => KeyRank::Revoked,
            Some(AdmissionValue::Key { removal: Some(removal) }) if removal.is_revoked => KeyRank::Revoked,
            _ if entry.binding.key.as_ref() == Some(key) => KeyRank::Bound,
            Some(AdmissionValue::Key { removal: Some(removal) }) => KeyRank::Removed(Reverse(removal.at_ms)),
            _ if former_owner_key == Some(key) => KeyRank::Former,
            _ => KeyRank::Unknown,
        }
    }
}
