//! Chooses the SSH host key by which admission decides whether a machine may have the name that it claims.
//!
//! A machine proves all of its host keys, but a name is bound to only one, and an operator's removal of a
//! machine names only one. The keys are therefore ranked by what is known of them, so that adding a key
//! neither costs a machine its name nor hides its removal.

use std::cmp::Reverse;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::MachineKey;

use super::entry::{AdmissionValue, NameEntry};
use super::removal::host_key;
use super::{Admissions, BucketError, name_key};

/// What is known of a key. The key with the earliest variant stands for the machine.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum KeyStanding {
    /// It was removed for good.
    Revoked,
    /// The name is bound to it. That outranks a removal, which may have been from another of the machine's
    /// names.
    Bound,
    /// Contains the time of the removal. The machine only gets back in with an invitation that an operator
    /// has made since then, so the latest removal is the strictest, and goes first.
    Removed(Reverse<i64>),
    /// It has had the name before.
    Former,
    Unknown,
}

impl Admissions {
    /// The key that stands for a machine with these keys. Among equals it is the first.
    pub(crate) async fn deciding_key(
        &self,
        name: &Identity,
        keys: &[MachineKey],
    ) -> Result<Option<MachineKey>, BucketError> {
        // If there is a choice, it has to take into account what other instances have just written.
        if keys.len() > 1 {
            let store_keys: Vec<_> = keys.iter().map(host_key).chain([name_key(name)]).collect();
            let reads: Vec<_> = store_keys.iter().map(|key| self.store.refresh(key)).collect();
            futures::future::try_join_all(reads).await?;
        }

        let entry = self.entry(name);
        Ok(keys.iter().min_by_key(|key| self.standing(key, &entry)).cloned())
    }

    fn standing(&self, key: &MachineKey, entry: &NameEntry) -> KeyStanding {
        // A vacancy remembers the machine that has lost the name, until the next one is admitted.
        let former = entry.vacancy.as_ref().and_then(|vacancy| vacancy.key.as_ref());

        match self.store.get(&host_key(key)) {
            // The damaged entry may have been a revocation.
            Some(AdmissionValue::UnreadableKey) => KeyStanding::Revoked,
            Some(AdmissionValue::Key { removal: Some(removal) }) if removal.is_revoked => {
                KeyStanding::Revoked
            }
            _ if entry.binding.key.as_ref() == Some(key) => KeyStanding::Bound,
            Some(AdmissionValue::Key { removal: Some(removal) }) => {
                KeyStanding::Removed(Reverse(removal.at_ms))
            }
            _ if former == Some(key) => KeyStanding::Former,
            _ => KeyStanding::Unknown,
        }
    }
}
