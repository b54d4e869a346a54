//! Distinguishes the current owner of a name from the machines that owned it before. Choria cannot revoke their
//! credentials, so they may answer under the name for as long as they run. Provisioning attempts, fleet scans and
//! renewal use this module so that they don't mistake such a machine for the owner.
//!
//! A name is *vacant* from when a machine loses it until the next machine is admitted. That *successor* is recognized
//! by the issue time of its token, and by its *mark*: a piece of its host key that appears in its Choria facts. A
//! *removal* records that an operator has decommissioned a machine.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineMark;

use super::entry::{NameEntry, Successor};
use super::{Admissions, Applicant};
use crate::broker::Addressee;

impl NameEntry {
    /// The value that the field `successor` gets when the applicant is admitted. `None` if the applicant is not known
    /// to replace another machine, and the name has had no successor before.
    pub(super) fn successor_after(
        &self,
        applicant: &Applicant,
        mark: Option<&MachineMark>,
        now: i64,
    ) -> Option<Box<Successor>> {
        // The former owner is the machine that left the name vacant, or else the current owner.
        let former_owner_key = self.vacancy.as_ref().map_or(&self.binding.key, |vacancy| &vacancy.key);
        let is_another = match (former_owner_key, &applicant.key) {
            (Some(former_owner_key), shown) => shown.as_ref() != Ok(former_owner_key),
            // There are no keys to compare, so the applicant counts as another machine if one has lost the name.
            (None, Ok(_)) => self.vacancy.is_some(),
            // Likewise, unless the applicant was sent a reprovision request. Only the former machine was running under
            // the vacant name, so it must be the one that received the request.
            (None, Err(_)) => self.vacancy.is_some() && !applicant.is_reprovisioned,
        };

        if !is_another {
            // The same machine is provisioned again, so only its mark can have changed.
            let successor = self.successor.as_deref()?;
            return Some(Box::new(Successor { mark: mark.cloned(), ..successor.clone() }));
        }

        // Keep the latest removal of a former owner: that of the last one, or else one that is already remembered.
        let removal = self.removal().or_else(|| self.earlier_removal());
        Some(Box::new(Successor { since: now, mark: mark.cloned(), removal: removal.cloned() }))
    }
}

impl Admissions {
    /// Whether a machine has lost the name, and none was admitted since.
    pub(crate) fn is_vacant(&self, name: &Identity) -> bool {
        self.entry(name).vacancy.is_some()
    }

    /// The filter with which requests reach only the current owner. `None` if no other machine has owned the name.
    pub(crate) fn addressee(&self, name: &Identity) -> Option<Addressee> {
        let successor = self.entry(name).successor?;
        Some(Addressee { mark: successor.mark, issued_since: Some(successor.since) })
    }

    /// Whether reprovisioning the server could admit a removed machine, because the name is not bound to a key that
    /// distinguishes the two. `both_answer` says that both machines answer under the name.
    ///
    /// For example, an operator removes `web1`, and its replacement is admitted without a host key. The removed machine
    /// keeps running. After a reprovision request for `web1`, admission would accept whichever of the two returns.
    pub(crate) fn reprovision_may_admit_removed(&self, name: &Identity, both_answer: bool) -> bool {
        let now = self.store.now();
        let entry = self.entry(name);
        let Some(removal) = entry.earlier_removal() else { return false };

        // A revoked machine may be in hostile hands, so it counts for as long as its credentials are valid,
        // even if it doesn't answer.
        let may_connect = removal.is_revoked && removal.expires.is_none_or(|expires| now < expires);
        !entry.is_assigned(now) && (both_answer || may_connect)
    }
}
