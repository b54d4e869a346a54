//! Decommissions machines (`quartermaster remove`), and makes admission refuse them afterwards.
//!
//! The host key of a removed machine is blocked. The machine is only admitted again with an invitation that is newer
//! than the removal, or if an operator accepts it. If the machine was also revoked, no invitation admits it.
//!
//! A removal is stored twice. The copy under the host key is authoritative, and follows the machine to other names.
//! That copy is written first, so that after a failure between the writes the server is still listed and can be
//! removed again. The copy under the name is a `Vacancy`, which keeps the removed machine from being listed or
//! renewed while it still runs. When the next machine is admitted, that copy becomes the entry's `earlier_removal`.
//!
//! A machine has two names if its configuration renames it: the one that it claims in provisioning mode, and the one
//! under which it runs. Each is the `alias` of the other.
//!
//! An entry that can't be read is overwritten (`refresh_or_replace`), because a removal must not wait for an upgrade of
//! this instance.

use std::collections::BTreeMap;

use quartermaster_common::clock::rfc3339;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::entry::{AdmissionValue, InvitationEntry, NameEntry, Removal, Vacancy};
use super::store::{HOST_KEY, NAME};
use super::{Admissions, Applicant, BucketError, OrderError, Refusal, name_key};

/// The parameters of `remove`, which decommissions the machine that owns a name.
#[derive(Debug, Clone, Default)]
pub struct RemovalOrder {
    /// The operator who removes the machine. `why` is the reason that they gave.
    pub by: String,
    pub why: String,
    /// No invitation admits the machine again.
    pub revokes: bool,
    /// The machine's host key, if it is known. A name that is bound to another key stays as it is.
    pub key: Option<MachineKey>,
    /// Expiry of the machine's token or certificate, in Unix seconds.
    pub expires: Option<i64>,
}

/// A machine that was removed, and has not been admitted since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovedMachine {
    /// The name that it had.
    pub name: String,
    /// Its host key. Null if the name was not bound.
    pub key: Option<String>,
    /// True if it was removed with `revoke`.
    pub revoked: bool,
    /// When it was removed, Unix time in seconds.
    pub at: i64,
    /// Who has removed it.
    pub by: String,
    /// The reason that was given.
    pub why: String,
    /// Expiry of its token or certificate, Unix time in seconds. Null if it is unknown.
    pub expires: Option<i64>,
}

/// The store key of a host key's entry. The fingerprint is hex-encoded, because it has characters that are invalid
/// in a bucket's keys.
pub(super) fn fingerprint_key(key: &MachineKey) -> String {
    format!("{HOST_KEY}{}", hex::encode(key.to_string()))
}

impl RemovedMachine {
    fn from_removal(removal: Removal) -> Self {
        Self {
            name: removal.name.to_string(),
            key: removal.key.map(|key| key.to_string()),
            revoked: removal.is_revoked,
            at: removal.at_ms / 1000,
            by: removal.by,
            why: removal.why,
            expires: removal.expires,
        }
    }
}

impl Removal {
    /// Whether the invitation was created after the removal, so that the removed machine cannot already have had
    /// it.
    pub(super) fn precedes(&self, invitation: Option<&InvitationEntry>) -> bool {
        invitation.is_some_and(|invitation| self.at_ms < invitation.created_ms)
    }

    fn refusal(&self, consequence: &str) -> Refusal {
        let Self { name, by, why, .. } = self;
        let time = rfc3339(self.at_ms / 1000);
        Refusal::Removed(format!("{name} was removed by {by} at {time} ({why}), and {consequence}"))
    }

    /// The removal to store if there is an `earlier` one of the same machine.
    ///
    /// All instances receive the same command, and an operator may repeat it. Only a stricter removal, which adds a
    /// revocation, changes anything.
    fn merged_with(&self, earlier: Option<&Self>) -> Self {
        match earlier {
            Some(earlier) if earlier.is_revoked || !self.is_revoked => earlier.clone(),
            Some(earlier) => Self { expires: self.expires.or(earlier.expires), ..self.clone() },
            None => self.clone(),
        }
    }

    /// The entry of the machine's name after this removal.
    fn apply_to(&self, mut old: NameEntry) -> NameEntry {
        let is_replaced = old.binding.key.is_some() && old.binding.key != self.key;
        if is_replaced {
            // An operator has given the name to another key, and that binding stays. If the replacement has not
            // enrolled yet, the vacancy is still that of the removed machine, and records the removal.
            if let Some(vacancy) = &mut old.vacancy
                && vacancy.key == self.key
            {
                vacancy.removal = Some(self.merged_with(vacancy.removal.as_ref()));
            }
            return old;
        }

        // The name's earlier removal is kept if it is a revocation, which is never weakened, or if it concerns the
        // same machine. This removal replaces any other.
        let earlier = old.removal().filter(|earlier| earlier.is_revoked || earlier.key == self.key);
        // If an operator has already given the name to this machine, the existing vacancy is that of its
        // predecessor, and keeps the predecessor's key.
        let vacancy = Vacancy {
            removal: Some(self.merged_with(earlier)),
            key: old.vacancy.map_or(old.binding.key, |vacancy| vacancy.key),
        };

        // The binding is dropped. `successor` stays, because earlier machines may still run under the name.
        NameEntry {
            vacancy: Some(Box::new(vacancy)),
            successor: old.successor,
            alias: old.alias,
            ..NameEntry::default()
        }
    }
}

impl Admissions {
    /// Refuses a host key that was removed, under any name. The caller only passes an `invitation` that is valid
    /// for the machine.
    pub(super) fn reject_removed_key(
        &self,
        applicant: &Applicant,
        entry: &NameEntry,
        invitation: Option<&InvitationEntry>,
    ) -> Result<(), Refusal> {
        let Ok(key) = &applicant.key else { return Ok(()) };
        let removal = match self.store.get(&fingerprint_key(key)) {
            Some(AdmissionValue::Key { removal: Some(removal) }) => removal,
            Some(AdmissionValue::UnreadableKey) => {
                let reason =
                    "this machine's host key may be revoked, because its entry in the journal cannot be read";
                return Err(Refusal::Removed(reason.to_owned()));
            }
            _ => return Ok(()),
        };

        if removal.is_revoked {
            return Err(removal.refusal("this machine's host key is revoked"));
        }

        // A machine that was renamed keeps its new name when the old one is removed.
        let is_owner = entry.binding.key.as_ref() == Some(key);
        if is_owner || removal.precedes(invitation) {
            return Ok(());
        }

        Err(removal.refusal(
            "this machine has the same host key, and no invitation that was created after the removal",
        ))
    }

    /// Refuses a machine that may be the one that was removed from this name. Must not lock the store, because this
    /// check also runs inside `AdmissionStore::change`.
    pub(super) fn reject_removed_from_name(
        &self,
        applicant: &Applicant,
        entry: &NameEntry,
        invitation: Option<&InvitationEntry>,
    ) -> Result<(), Refusal> {
        let Some(removal) = entry.removal().or_else(|| entry.earlier_removal()) else { return Ok(()) };

        // The removal is no obstacle if the name is bound again or open after `accept --without-key`, if its current
        // server is being reprovisioned, or if the machine has an invitation that was created after the removal.
        let is_permitted = entry.is_assigned(self.store.now())
            || self.is_reprovisioning(applicant, entry)
            || removal.precedes(invitation);
        if is_permitted {
            return Ok(());
        }

        // After a revocation, a different key proves nothing: a thief can generate one, and has the machine's
        // invitation.
        let has_other_key =
            matches!((&removal.key, &applicant.key), (Some(removed), Ok(shown)) if removed != shown);
        if has_other_key && !removal.is_revoked {
            return Ok(());
        }

        Err(removal.refusal(
            "this may be the same machine: to be admitted, it needs host key attestation and an \
            invitation that was created after the removal",
        ))
    }

    /// Like `remove_machine`, for callers that name no operator and no reason. Does nothing and returns false if the
    /// name is free.
    pub async fn remove(&self, name: &Identity) -> Result<bool, OrderError> {
        self.refresh(name).await?;
        if self.binding(name) == super::NameBinding::default() {
            return Ok(false);
        }

        let order = RemovalOrder {
            by: "a program".to_owned(),
            why: "no reason given".to_owned(),
            ..RemovalOrder::default()
        };
        self.remove_machine(name, order).await
    }

    /// Removes a machine, even if its name is not bound. Returns false if that was done before.
    pub async fn remove_machine(&self, name: &Identity, order: RemovalOrder) -> Result<bool, OrderError> {
        // `bound` is only written if the bucket's entry is unreadable. That entry may bind the name, so its
        // replacement must not free the name either.
        let mut bound = self.entry(name);
        let owner = order.key.clone().or_else(|| self.last_key(name));
        bound.binding.key = Some(owner.unwrap_or_else(MachineKey::unknown));
        self.store.refresh_or_replace(&name_key(name), AdmissionValue::Name(bound)).await?;

        let RemovalOrder { by, why, revokes, key, expires } = order;
        let key = key.or_else(|| self.last_key(name));
        let removal = Removal {
            name: name.clone(),
            key,
            at_ms: self.store.now_ms(),
            by,
            why,
            is_revoked: revokes,
            expires,
        };

        // Block the key first. If the second write fails, the server is still listed, and can be removed again.
        let has_barred = self.block_key(&removal).await?;

        let vacate = |value: Option<&AdmissionValue>| {
            let entry = removal.apply_to(NameEntry::of(value));
            Ok::<_, OrderError>(Some(AdmissionValue::Name(entry)))
        };
        let has_vacated = self.store.change(&name_key(name), vacate).await?;

        Ok(has_vacated || has_barred)
    }

    /// Stores the removal under the machine's host key, if that is known. Returns whether the entry has changed.
    async fn block_key(&self, removal: &Removal) -> Result<bool, BucketError> {
        let Some(key) = &removal.key else { return Ok(false) };

        // `revoked` is only written if the bucket's entry is unreadable. That entry may be a revocation, which a plain
        // removal must not end.
        let revoked = AdmissionValue::Key { removal: Some(Removal { is_revoked: true, ..removal.clone() }) };
        let has_replaced = self.store.refresh_or_replace(&fingerprint_key(key), revoked).await?;
        let is_owner = self.binding(&removal.name).key == removal.key;

        let bar = |value: Option<&AdmissionValue>| {
            let earlier = match value {
                Some(AdmissionValue::Key { removal }) => removal.as_ref(),
                _ => None,
            };

            // A machine that lost another name earlier, but kept this one, may have received further invitations
            // since. The new removal then replaces the earlier one, so that those invitations don't admit the
            // machine.
            let earlier =
                earlier.filter(|earlier| earlier.is_revoked || earlier.name == removal.name || !is_owner);
            let mut removal = removal.merged_with(earlier);
            removal.is_revoked |= value == Some(&AdmissionValue::UnreadableKey);
            Ok(Some(AdmissionValue::Key { removal: Some(removal) }))
        };

        let has_changed = self.store.change::<BucketError>(&fingerprint_key(key), bar).await?;
        Ok(has_changed || has_replaced)
    }

    /// Ends the removal of a host key, if `may_end` agrees. Returns whether the entry has changed.
    pub(super) async fn end_removal(
        &self,
        key: &MachineKey,
        may_end: impl Fn(&Removal) -> bool + Sync,
    ) -> Result<bool, BucketError> {
        let end = |value: Option<&AdmissionValue>| {
            let ends = match value {
                Some(AdmissionValue::Key { removal }) => removal.as_ref().is_some_and(&may_end),
                // An unreadable entry has no removal that could be checked.
                Some(_) => true,
                None => false,
            };
            Ok(ends.then_some(AdmissionValue::Key { removal: None }))
        };

        self.store.change(&fingerprint_key(key), end).await
    }

    /// The key to which the name is bound, or else that of the machine that was removed from it.
    pub fn last_key(&self, name: &Identity) -> Option<MachineKey> {
        let entry = self.entry(name);
        entry.binding.key.clone().or_else(|| entry.removal()?.key.clone())
    }

    /// The other name of a machine whose configuration has renamed it.
    pub fn alias(&self, name: &Identity) -> Option<Identity> {
        self.entry(name).alias
    }

    /// Whether the name's machine was removed, and the name has not been given to any since.
    pub fn is_removed(&self, name: &Identity) -> bool {
        self.entry(name).is_removed(self.store.now())
    }

    /// Whether the last machine that was admitted under the name was removed. Unlike `is_removed`, this stays true
    /// after `accept`, until the new machine has enrolled.
    pub fn awaits_replacement(&self, name: &Identity) -> bool {
        self.entry(name).removal().is_some()
    }

    /// Whether the host key is blocked: its machine was removed, and has not been admitted since.
    pub fn is_key_blocked(&self, key: &MachineKey) -> bool {
        !matches!(self.store.get(&fingerprint_key(key)), None | Some(AdmissionValue::Key { removal: None }))
    }

    /// Whether a machine that claims this name with this host key is one that was removed, or may be.
    pub fn may_be_removed(&self, name: &Identity, key: Option<&MachineKey>) -> bool {
        key.is_some_and(|key| self.is_key_blocked(key)) || self.is_removed(name)
    }

    /// The names that have or had a machine, in lower case, each with the key to which it is bound.
    pub fn names(&self) -> Vec<(Identity, Option<MachineKey>)> {
        let mut names = Vec::new();
        self.store.for_each(|key, value| {
            // An entry with `kept_until` only tells other instances that the name is free.
            if let AdmissionValue::Name(NameEntry { binding, kept_until: None, .. }) = value
                && let Some(Ok(name)) = key.strip_prefix(NAME).map(Identity::parse)
            {
                names.push((name, binding.key.clone()));
            }
        });
        names
    }

    /// The names for which [`Self::is_removed`] holds, as their machines spell them.
    pub fn removed_names(&self) -> Vec<Identity> {
        let now = self.store.now();
        let mut names = Vec::new();
        self.store.for_each(|_, value| {
            if let AdmissionValue::Name(entry) = value
                && entry.is_removed(now)
                && let Some(removal) = entry.removal()
            {
                names.push(removal.name.clone());
            }
        });
        names
    }

    /// The machines that were removed and have not been admitted since. The latest removal comes first.
    pub fn removed(&self) -> Vec<RemovedMachine> {
        let mut of_keys = Vec::new();
        let mut of_names = Vec::new();
        self.store.for_each(|_, value| match value {
            AdmissionValue::Name(entry) => {
                of_names.extend(entry.removal().cloned());
                of_names.extend(entry.earlier_removal().cloned());
            }
            AdmissionValue::Key { removal } => of_keys.extend(removal.clone()),
            AdmissionValue::Invitation(_) | AdmissionValue::UnreadableKey => {}
        });

        // Skip machines that were admitted again: the entry of their former name may still have the removal.
        of_names.retain(|removal| removal.key.as_ref().is_none_or(|key| self.is_key_blocked(key)));

        // Of the two copies of a removal, that of the host key counts.
        let mut unique = BTreeMap::new();
        for removal in of_keys.into_iter().chain(of_names) {
            let name = removal.name.as_str().to_ascii_lowercase();
            let machine = RemovedMachine::from_removal(removal);
            unique.entry((name, machine.key.clone())).or_insert(machine);
        }

        let mut all: Vec<_> = unique.into_values().collect();
        all.sort_by_key(|machine| std::cmp::Reverse(machine.at));
        all
    }
}
