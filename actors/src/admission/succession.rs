//! Tells the machine that has a name from those that had it before. Choria can't revoke their credentials, so
//! they may answer under the name for as long as they run.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::MachineMark;

use super::entry::{NameEntry, Successor};
use super::{Admissions, Applicant};
use crate::link::Addressee;

impl NameEntry {
    /// The member `successor` once this machine is admitted.
    pub(super) fn successor_after(
        &self,
        applicant: &Applicant,
        mark: Option<&MachineMark>,
        now: i64,
    ) -> Option<Box<Successor>> {
        let former = self.vacancy.as_ref().map_or(&self.binding.key, |vacancy| &vacancy.key);
        let is_another = match (former, &applicant.key) {
            (Some(former), shown) => shown.as_ref() != Ok(former),
            (None, Ok(_)) => self.vacancy.is_some(),
            // Only the former machine was running, so only it can have been called back.
            (None, Err(_)) => self.vacancy.is_some() && !applicant.is_called,
        };

        let (since, removal) = if is_another {
            (now, self.removal().or_else(|| self.earlier_removal()))
        } else {
            (self.successor.as_ref()?.since, self.earlier_removal())
        };
        Some(Box::new(Successor { since, mark: mark.cloned(), removal: removal.cloned() }))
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

    /// Whether a call could bring a removed machine back, because its successor has no key that tells them apart.
    pub(crate) fn may_call_removed(&self, name: &Identity, both_answer: bool) -> bool {
        let now = self.store.now();
        let entry = self.entry(name);
        let Some(removal) = entry.earlier_removal() else { return false };

        let may_connect = removal.is_revoked && removal.expires.is_none_or(|expires| now < expires);
        !entry.is_given(now) && (both_answer || may_connect)
    }
}
