//! Frees the names of ephemeral machines, such as autoscaled VMs. A machine is ephemeral if its invitation says so.
//! All other names stay bound to their machine's host key, however long the machine is offline.
//!
//! The fleet scan (`scan/ephemeral.rs`) marks a name as *reclaimable* when its ephemeral owner has
//! not responded for long enough. Another ephemeral machine may then take the name. That mark is only kept in
//! memory, while `release` frees a name permanently in the store.

use std::collections::HashMap;

use parking_lot::MutexGuard;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;

use super::entry::{AdmissionValue, NameEntry, Vacancy};
use super::{Admissions, Applicant, BucketError, name_key};

impl Admissions {
    fn reclaimable(&self) -> MutexGuard<'_, HashMap<String, MachineKey>> {
        // Every change is a single call, so a panic can't leave the map half changed.
        self.reclaimable.lock()
    }

    pub fn is_ephemeral(&self, name: &Identity) -> bool {
        self.entry(name).ephemeral.is_some()
    }

    pub(crate) fn ephemeral_machines(&self) -> Vec<(Identity, MachineKey)> {
        let mut machines = Vec::new();
        self.store.for_each(|_, value| {
            if let AdmissionValue::Name(NameEntry { ephemeral: Some(name), binding, .. }) = value
                && let Some(key) = &binding.key
            {
                machines.push((name.clone(), key.clone()));
            }
        });
        machines
    }

    /// Lets other ephemeral machines take this machine's name. Returns false if the name was already reclaimable.
    pub(crate) fn mark_reclaimable(&self, name: &Identity, key: &MachineKey) -> bool {
        let previous = self.reclaimable().insert(name_key(name), key.clone());
        previous.as_ref() != Some(key)
    }

    pub(crate) fn clear_reclaimable(&self, name: &Identity) {
        self.reclaimable().remove(&name_key(name));
    }

    /// If the name is reclaimable, returns the name as its owner spells it. The case may differ from `name`.
    pub(crate) fn reclaimable_name(&self, name: &Identity) -> Option<Identity> {
        let is_reclaimable = self.reclaimable().contains_key(&name_key(name));
        if is_reclaimable { self.entry(name).ephemeral } else { None }
    }

    /// The host key of the ephemeral owner that `applicant` would replace. `None` if the name is not reclaimable,
    /// or if the applicant is the owner itself.
    pub(super) fn reclaimable_owner(&self, applicant: &Applicant, entry: &NameEntry) -> Option<MachineKey> {
        let absent_key = self.reclaimable().get(&name_key(&applicant.name))?.clone();

        // The name may have passed to another machine since it was marked.
        let is_owner = entry.ephemeral.is_some() && entry.binding.key.as_ref() == Some(&absent_key);
        let is_applicant = applicant.key.as_ref() == Ok(&absent_key);
        if is_owner && !is_applicant { Some(absent_key) } else { None }
    }

    /// Frees the name, unless it has passed to another machine, or an operator has accepted or removed the machine,
    /// which clears `ephemeral`. The entry is deleted after `keep_for` seconds.
    ///
    /// Returns whether the name was freed.
    pub(crate) async fn release(
        &self,
        name: &Identity,
        key: &MachineKey,
        keep_for: i64,
    ) -> Result<bool, BucketError> {
        // The store applies this to the name's latest entry, and again after a conflicting write.
        let free = |value: Option<&AdmissionValue>| {
            let old = NameEntry::of(value);
            if old.ephemeral.is_none() || old.binding.key.as_ref() != Some(key) {
                return Ok(None);
            }

            let mut entry = NameEntry::default();
            match old.earlier_removal() {
                // An operator has removed an earlier machine, which may still run under the name. So the
                // entry stays, with a vacancy that remembers that machine.
                Some(removal) => {
                    let vacancy = Vacancy { key: removal.key.clone(), removal: Some(removal.clone()) };
                    entry.vacancy = Some(Box::new(vacancy));
                }
                // Until its deletion, the empty entry tells other instances that the name is free.
                None => entry.kept_until = Some(self.store.now().saturating_add(keep_for)),
            }
            Ok(Some(AdmissionValue::Name(entry)))
        };

        self.store.change(&name_key(name), free).await
    }
}
