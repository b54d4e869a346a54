//! Keeps the name of a confirmed server from going to another machine. Every deployment with a fleet connection has
//! this protection, unless it sets `duplicates: allow` without the section `admission`.
//!
//! If the server has a verified host key, its name is bound to that key. Otherwise the name is *reserved*: a machine
//! only gets it between a reprovision request and the server's next confirmation, or after the server's credentials
//! have expired.
//!
//! `servers/store/protection.rs` reports confirmed servers from their records, which running servers may be able to
//! forge. So only a snapshot, which is authenticated by its encryption, changes a host key, and a record can only
//! extend a reservation.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::VerifiedMachine;

use super::entry::{AdmissionValue, NameEntry, Protection, ReprovisionNote};
use super::{Admissions, Applicant, BucketError, MAX_ENTRIES, PendingReason, name_key};

/// How long the entry of a forgotten name is kept, in seconds, so that an instance that was down doesn't restore it.
const KEEP_FORGOTTEN: i64 = 30 * 86_400;

/// What a record says about a server that has been in service. Times are Unix seconds.
#[derive(Debug, Clone)]
pub(crate) struct ConfirmedServer {
    /// When the server was configured.
    pub configured: i64,
    /// When its credentials expire. `None` if they don't, or if it got none.
    pub expires: Option<i64>,
    /// The host key and the labels in its snapshot. `None` if there is no snapshot that we can decrypt.
    pub machine: Option<VerifiedMachine>,
    /// False for a server that somebody else has configured. That only extends an existing reservation.
    pub is_configured_by_us: bool,
    /// The server has been sent a reprovision request since, and is not back in service.
    pub is_in_renewal: bool,
}

impl Protection {
    fn has_expired(&self, now: i64) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

impl NameEntry {
    /// The reservation that keeps machines from taking this name now, unless a reprovision request lets them.
    fn reservation(&self, now: i64) -> Option<&Protection> {
        self.protection.as_ref().filter(|protection| !self.is_assigned(now) && !protection.has_expired(now))
    }

    /// The entry that protects this server. With `follows_snapshots`, a newer snapshot replaces the bound host key.
    fn with_protection_of(
        mut self,
        server: &ConfirmedServer,
        follows_snapshots: bool,
        now: i64,
    ) -> Option<Self> {
        // The record may still be that of a machine that has lost the name.
        let is_former = self.vacancy.is_some()
            || self.successor.as_ref().is_some_and(|successor| server.configured < successor.since)
            || self.protection.is_some_and(|protection| server.configured < protection.configured);
        if is_former {
            return None;
        }

        let mut protection = match self.protection {
            Some(_) if server.is_in_renewal => return None,
            Some(old) => {
                let expires = old.expires.zip(server.expires).map(|(old, new)| old.max(new));
                Protection {
                    expires: if server.is_configured_by_us { expires } else { expires.or(old.expires) },
                    ..old
                }
            }
            // A renewal may be under way when the protection begins.
            None if server.is_configured_by_us => Protection {
                configured: 0,
                expires: server.expires,
                request: server.is_in_renewal.then_some(ReprovisionNote { at: now, is_accepted: false }),
            },
            None => return None,
        };

        if let Some(machine) = &server.machine {
            let is_newer = server.configured > protection.configured;
            // A snapshot only has another key than the bound one if the name was not protected when it was taken.
            let replaces_key = is_newer && follows_snapshots && self.ephemeral.is_none();
            if self.binding.key.is_none() && self.binding.labels.is_empty() {
                self.binding.labels.clone_from(&machine.labels);
            }
            if self.binding.key.is_none() || replaces_key {
                self.binding.key.clone_from(&machine.key);
            }

            protection.configured = server.configured;
            protection.request = protection.request.filter(|note| !is_newer || server.configured <= note.at);
        }

        let is_useless = self == Self::default() && protection.has_expired(now);
        (!is_useless).then_some(Self { protection: Some(protection), ..self })
    }
}

impl Admissions {
    /// Refuses the machine if the name is reserved for a server without a verified host key.
    pub(super) fn reject_reserved(
        &self,
        applicant: &Applicant,
        entry: &NameEntry,
    ) -> Result<(), PendingReason> {
        let reservation = entry.reservation(self.store.now()).filter(|_| self.settings.protects_names);
        match reservation {
            None => Ok(()),
            // A request without a known reply may never have been sent, so the server's record has to agree.
            Some(Protection { request: Some(note), .. })
                if note.is_accepted || applicant.is_reprovisioned =>
            {
                Ok(())
            }
            Some(protection) => Err(PendingReason::Reserved(protection.expires)),
        }
    }

    /// Whether the name is bound to a host key, or reserved.
    pub(crate) fn is_protected(&self, name: &Identity) -> bool {
        let entry = self.entry(name);
        entry.binding.key.is_some()
            || (self.settings.protects_names && entry.reservation(self.store.now()).is_some())
    }

    /// Whether the name is reserved, and no reprovision request is noted for it.
    pub(crate) fn is_reserved_without_request(&self, name: &Identity) -> bool {
        self.entry(name).reservation(self.store.now()).is_some_and(|protection| protection.request.is_none())
    }

    /// Whether the name is reserved, and its server is not known to have accepted the reprovision request that was noted.
    pub(crate) fn has_unanswered_request(&self, name: &Identity) -> bool {
        let entry = self.entry(name);
        let request = entry.reservation(self.store.now()).and_then(|protection| protection.request);
        request.is_some_and(|note| !note.is_accepted)
    }

    /// Whether the name is bound, and protected for credentials with this expiry, so that its record has nothing new.
    pub(crate) fn is_bound_with_expiry(&self, name: &Identity, expires: i64) -> bool {
        let entry = self.entry(name);
        entry.binding.key.is_some() && entry.protection.is_some_and(|known| known.expires == Some(expires))
    }

    /// Protects the name under which a confirmed server runs. Asks the bucket only if our copy has to change.
    pub(crate) async fn protect(&self, name: &Identity, server: &ConfirmedServer) -> Result<(), BucketError> {
        let now = self.store.now();
        let has_room = self.store.len() < MAX_ENTRIES;
        let protect = |value: Option<&AdmissionValue>| {
            let old = NameEntry::of(value);
            let new = old.clone().with_protection_of(server, self.settings.is_implicit, now);
            Ok(new.filter(|new| *new != old && (has_room || value.is_some())).map(AdmissionValue::Name))
        };

        let key = name_key(name);
        if protect(self.store.get(&key).as_ref())?.is_some() {
            self.store.change::<BucketError>(&key, protect).await?;
        }
        Ok(())
    }

    /// Notes that the server under a reserved name is being sent a reprovision request.
    pub(crate) async fn note_request_sent(&self, name: &Identity) -> Result<(), BucketError> {
        let note = ReprovisionNote { at: self.store.now(), is_accepted: false };
        self.change_request(name, |_| Some(note)).await
    }

    /// Notes that the server has accepted that request, unless it has been confirmed again since.
    pub(crate) async fn note_request_accepted(&self, name: &Identity) -> Result<(), BucketError> {
        self.change_request(name, |note| note.map(|note| ReprovisionNote { is_accepted: true, ..note })).await
    }

    async fn change_request(
        &self,
        name: &Identity,
        edit: impl Fn(Option<ReprovisionNote>) -> Option<ReprovisionNote>,
    ) -> Result<(), BucketError> {
        if !self.settings.protects_names || self.binding(name).key.is_some() {
            return Ok(());
        }

        let change = |value: Option<&AdmissionValue>| {
            let mut entry = NameEntry::of(value);
            let now = self.store.now();
            let Some(protection) = entry.protection.as_mut().filter(|known| !known.has_expired(now)) else {
                return Ok(None);
            };

            protection.request = edit(protection.request);
            Ok(Some(AdmissionValue::Name(entry)))
        };
        self.store.change(&name_key(name), change).await.map(drop)
    }

    /// Notes that an attempt of this process configures the reprovisioned server, with credentials that expire at this
    /// time. Only this can shorten a reservation. The name stays open until the server is confirmed.
    pub(crate) fn note_reconfigured(&self, name: &Identity, expires: Option<i64>) {
        self.change_protection(name, |protection| {
            let note = protection.request?;
            let request = Some(ReprovisionNote { is_accepted: true, ..note });
            Some(Protection { request, expires: expires.or(protection.expires), ..protection })
        });
    }

    /// Closes a reserved name again, because its server is back in service or has never left it.
    pub(crate) fn end_request(&self, name: &Identity) {
        self.change_protection(name, |protection| Some(Protection { request: None, ..protection }));
    }

    fn change_protection(&self, name: &Identity, edit: impl FnOnce(Protection) -> Option<Protection>) {
        self.store.change_in_background(&name_key(name), |value| {
            let entry = NameEntry::of(Some(value));
            let protection = edit(entry.protection?).filter(|new| entry.protection != Some(*new))?;
            Some(AdmissionValue::Name(NameEntry { protection: Some(protection), ..entry }))
        });
    }

    /// Whether `forget` would free this name. With the section `admission`, only `remove` and `accept` do.
    pub fn can_free(&self, name: &Identity) -> bool {
        self.settings.is_implicit && self.is_protected(name) && !self.awaits_replacement(name)
    }

    /// Frees the name of a forgotten server, and returns whether it was protected. Removals stay in force.
    pub async fn free(&self, name: &Identity) -> Result<bool, BucketError> {
        if !self.can_free(name) {
            return Ok(false);
        }

        let kept_until = self.store.now().saturating_add(KEEP_FORGOTTEN);
        let free = |value: Option<&AdmissionValue>| {
            let old = NameEntry::of(value);
            let is_freed = old.binding.key.is_none() && old.reservation(self.store.now()).is_none();
            if is_freed || old.removal().is_some() {
                return Ok(None);
            }

            // An expired protection, which only a later configuration renews. Another instance may still have the record.
            let configured = old.protection.map_or(0, |protection| protection.configured.saturating_add(1));
            let successor = old.successor.filter(|successor| successor.removal.is_some());
            Ok(Some(AdmissionValue::Name(NameEntry {
                protection: Some(Protection { configured, expires: Some(0), request: None }),
                kept_until: successor.is_none().then_some(kept_until),
                successor,
                ..NameEntry::default()
            })))
        };
        self.store.change::<BucketError>(&name_key(name), free).await?;
        Ok(true)
    }
}
