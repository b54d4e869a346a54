//! Tells the machine that has a name from those that had it before. Choria can't revoke their credentials, so
//! they may answer under the name for as long as they run.
//!
//! A name is vacant from when a machine loses it until the next one is admitted. That *successor* is
//! recognized by the age of its token and by its mark.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::MachineMark;

use super::entry::{NameEntry, Successor};
use super::{Admissions, Applicant};
use crate::link::Addressee;

impl NameEntry {
    /// The value that the field `successor` gets when this machine is admitted.
    pub(super) fn successor_after(
        &self,
        applicant: &Applicant,
        mark: Option<&MachineMark>,
        now: i64,
    ) -> Option<Box<Successor>> {
        // The former machine is the one that left the name vacant, or else the one that has it now. Its key
        // is `None` if it never proved one, and that of the new applicant is an error if it proves none.
        let former = self.vacancy.as_ref().map_or(&self.binding.key, |vacancy| &vacancy.key);
        let is_another = match (former, &applicant.key) {
            (Some(former), shown) => shown.as_ref() != Ok(former),
            (None, Ok(_)) => self.vacancy.is_some(),
            // Only the former machine was running, so only it can have been called back into provisioning
            // mode.
            (None, Err(_)) => self.vacancy.is_some() && !applicant.is_called,
        };

        if !is_another {
            // The same machine is provisioned again, so only its mark can have changed.
            let successor = self.successor.as_deref()?;
            return Some(Box::new(Successor { mark: mark.cloned(), ..successor.clone() }));
        }

        let removal = self.removal().or_else(|| self.earlier_removal());
        Some(Box::new(Successor { since: now, mark: mark.cloned(), removal: removal.cloned() }))
    }
}

impl Admissions {
    /// Whether a machine has lost the name, and none was admitted since.
    pub(crate) fn is_vacant(&self, name: &Identity) -> bool {
        self.entry(name).vacancy.is_some()
    }

    /// How to reach the running server alone. `None` if no other machine has had its name.
    pub(crate) fn addressee(&self, name: &Identity) -> Option<Addressee> {
        let successor = self.entry(name).successor?;
        Some(Addressee { mark: successor.mark, issued_since: Some(successor.since) })
    }

    /// Whether calling the server back into provisioning mode could admit a removed machine, because the name
    /// is bound to no key that tells them apart. `both_answer` says that both machines answer under the name.
    pub(crate) fn may_call_removed(&self, name: &Identity, both_answer: bool) -> bool {
        let now = self.store.now();
        let entry = self.entry(name);
        let Some(removal) = entry.earlier_removal() else { return false };

        // A revoked machine may be in hostile hands, so it counts for as long as its credentials are valid,
        // even if it doesn't answer.
        let may_connect = removal.is_revoked && removal.expires.is_none_or(|expires| now < expires);
        !entry.is_given(now) && (both_answer || may_connect)
    }
}
