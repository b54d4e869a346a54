//! The names of machines that came with an ephemeral invitation. The census says which of them are away.

use std::collections::HashMap;
use std::sync::{MutexGuard, PoisonError};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::MachineKey;

use super::entry::{AdmissionValue, NameEntry, Vacancy};
use super::{Admissions, Applicant, BucketError, name_key};

impl Admissions {
    fn away(&self) -> MutexGuard<'_, HashMap<String, MachineKey>> {
        // Every change is one call.
        self.away.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_ephemeral(&self, name: &Identity) -> bool {
        self.entry(name).ephemeral.is_some()
    }

    pub(crate) fn ephemeral_machines(&self) -> Vec<(Identity, MachineKey)> {
        let mut machines = Vec::new();
        self.store.for_each(|_, value| {
            if let AdmissionValue::Name(NameEntry { ephemeral: Some(name), binding, .. }) = value {
                machines.extend(binding.key.clone().map(|key| (name.clone(), key)));
            }
        });
        machines
    }

    /// Lets others have the name of this machine. Returns false if they could before.
    pub(crate) fn note_away(&self, name: &Identity, key: &MachineKey) -> bool {
        self.away().insert(name_key(name), key.clone()).as_ref() != Some(key)
    }

    pub(crate) fn note_present(&self, name: &Identity) {
        self.away().remove(&name_key(name));
    }

    /// The name as its machine spells it, if that is away.
    pub(crate) fn away_as(&self, name: &Identity) -> Option<Identity> {
        let is_away = self.away().contains_key(&name_key(name));
        if is_away { self.entry(name).ephemeral } else { None }
    }

    /// The key of the other ephemeral machine that has this entry, if it is away.
    pub(super) fn absent_owner(&self, applicant: &Applicant, entry: &NameEntry) -> Option<MachineKey> {
        let away = self.away().get(&name_key(&applicant.name))?.clone();
        let is_owner = entry.ephemeral.is_some() && entry.binding.key.as_ref() == Some(&away);
        (is_owner && applicant.key.as_ref() != Ok(&away)).then_some(away)
    }

    /// Frees the name, unless it has passed to another machine or an operator has decided about it. Its entry is
    /// deleted after `keep_for` seconds.
    pub(crate) async fn release(
        &self,
        name: &Identity,
        key: &MachineKey,
        keep_for: i64,
    ) -> Result<bool, BucketError> {
        let free = |value: Option<&AdmissionValue>| {
            let old = NameEntry::of(value);
            if old.ephemeral.is_none() || old.binding.key.as_ref() != Some(key) {
                return Ok(None);
            }

            let mut entry = NameEntry::default();
            match old.earlier_removal() {
                // That machine may still run under the name.
                Some(removal) => {
                    let vacancy = Vacancy { key: removal.key.clone(), removal: Some(removal.clone()) };
                    entry.vacancy = Some(Box::new(vacancy));
                }
                None => entry.kept_until = Some(self.store.now().saturating_add(keep_for)),
            }
            Ok(Some(AdmissionValue::Name(entry)))
        };
        self.store.change(&name_key(name), free).await
    }
}
