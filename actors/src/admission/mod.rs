//! Admission control: ensures that a server name belongs to one machine, by *binding* the name to that machine's
//! SSH host key. A new machine normally needs an invitation (a join token). See docs/admission.md.
//!
//! Without the section `admission`, a deployment with a fleet connection has *implicit* settings: new names are open,
//! and a name is only bound or reserved once its server is confirmed (`protection.rs`).
//!
//! A provisioning attempt (`host/admission.rs`) asks twice: `examine` before the rules or the helper run, and
//! `admit` before credentials are issued. Only `admit` binds the name and counts a use of the invitation, so a
//! machine that the helper turns down uses up neither.
//!
//! `decision.rs` has the admission rules, `store.rs` stores bindings and invitations, and `orders.rs` carries out
//! operators' commands. Machines lose their names in `removal.rs` and `ephemeral.rs`. They may keep running, so
//! `succession.rs` distinguishes them from the name's next owner. See docs/admission.md#decommission-a-server.
//!
//! A machine can have two names: the one that it claims in provisioning mode, and another that its configuration gives
//! it (`serves_as`). Both are bound to its key.
//!
//! The store has one *entry* for each name, each invitation and each removed host key.

mod decision;
mod entry;
mod ephemeral;
mod host_keys;
mod orders;
mod protection;
mod removal;
pub(crate) mod settings;
mod store;
mod succession;
#[cfg(test)]
mod tests;

pub use self::settings::AdmissionSettings;
pub(crate) use decision::{Applicant, PendingReason};
pub use decision::{Labels, NameBinding, NameInvitation};
pub use orders::{Acceptance, InvitationView, ListedInvitation, OrderError, new_invitation};
pub(crate) use protection::ConfirmedServer;
pub use removal::{RemovalOrder, RemovedMachine};
pub(crate) use settings::ATTESTATION_WITHIN;
pub use settings::{AttestationRequirement, NewNames};
pub use store::AdmissionBucket;

pub(crate) use crate::cluster::mirror::BucketError;

use std::collections::HashMap;

use parking_lot::Mutex;
use quartermaster_common::clock::Clock;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{InvitationDigest, MachineKey, MachineMark};

use self::decision::AdmittedAs;
use self::entry::{AdmissionValue, InvitationEntry, NameEntry, Removal, as_invitation};
use self::removal::fingerprint_key;
use self::store::{AdmissionStore, INVITATION, NAME};
use crate::cluster::mirror::BucketCopy;
use crate::journal::JournalHandle;
use crate::metrics::Recorder;

/// Maximum number of names and invitations.
const MAX_ENTRIES: usize = 1_000_000;

/// Why admission stops a provisioning attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotAdmitted {
    #[error(transparent)]
    Pending(#[from] PendingReason),
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

/// [`NotAdmitted`], or a removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    NotAdmitted(NotAdmitted),
    /// The machine may be one that was removed. Contains the reason for operators.
    Removed(String),
}

impl From<PendingReason> for Refusal {
    fn from(reason: PendingReason) -> Self {
        Self::NotAdmitted(reason.into())
    }
}

impl From<BucketError> for Refusal {
    fn from(error: BucketError) -> Self {
        Self::NotAdmitted(error.into())
    }
}

/// The result of a positive admission decision, which `admit` writes to the store.
struct Grant {
    admitted: AdmittedAs,
    /// The labels from the invitation or from `accept`, which the rules and the helper can read.
    labels: Labels,
    /// The machine loses the name when it stops responding for long.
    is_ephemeral: bool,
    /// The invitation that the machine presented, if it is valid for the name.
    invitation: Option<InvitationEntry>,
    /// The host key of the ephemeral machine whose name is taken over.
    replaces: Option<MachineKey>,
}

/// The host key bindings and invitations of a deployment.
pub struct Admissions {
    pub settings: AdmissionSettings,
    store: AdmissionStore,
    /// Held while an attempt counts its use of an invitation. Without it, all but one of the concurrent writes
    /// would have to be repeated.
    invitation_use_lock: tokio::sync::Mutex<()>,
    /// The names whose ephemeral owners have not responded for so long that other machines may take them. Maps the
    /// name's store key to the owner's host key.
    reclaimable: Mutex<HashMap<String, MachineKey>>,
}

/// The key of a name in the store. It is in lower case, because certificates and the mesh ignore case.
fn name_key(name: &Identity) -> String {
    format!("{NAME}{}", name.as_str().to_ascii_lowercase())
}

fn invitation_key(digest: &InvitationDigest) -> String {
    format!("{INVITATION}{}", digest.as_str())
}

impl AdmissionSettings {
    /// Loads the admission entries from the journal. The caller must then run `Admissions::run`.
    pub fn open(
        self,
        bucket: Option<AdmissionBucket>,
        journal: JournalHandle,
        recorder: Recorder,
        clock: Clock,
    ) -> Admissions {
        let store = AdmissionStore::new(bucket, journal, recorder, clock);
        Admissions {
            settings: self,
            store,
            invitation_use_lock: tokio::sync::Mutex::default(),
            reclaimable: Mutex::default(),
        }
    }
}

impl Admissions {
    /// Keeps the shared bucket and the local journal in sync, and never returns. If `is_watched` is true, the
    /// caller delivers the bucket's changes to [`Self::mirror_of_bucket`].
    pub(crate) async fn run(&self, is_watched: bool) {
        self.store.run(is_watched).await;
    }

    /// The receiver for changes in this bucket. `None` if admission entries are not stored in that bucket.
    pub(crate) fn mirror_of_bucket(&self, bucket: &str) -> Option<&dyn BucketCopy> {
        let own = self.store.bucket.as_ref()?.mirrored();
        if own.spec.name == bucket { Some(&self.store) } else { None }
    }

    pub fn binding(&self, name: &Identity) -> NameBinding {
        self.entry(name).binding
    }

    fn entry(&self, name: &Identity) -> NameEntry {
        NameEntry::of(self.store.get(&name_key(name)).as_ref())
    }

    /// The names whose machine or labels have changed since the last call, in lower case.
    pub(crate) fn take_rebound_names(&self) -> Vec<Identity> {
        let keys = self.store.take_rebound_names();
        keys.iter().filter_map(|key| Identity::parse(key.strip_prefix(NAME)?).ok()).collect()
    }

    /// Checks whether the machine would be admitted, and returns the labels that it would get. Binds nothing.
    pub(crate) async fn examine(&self, applicant: &Applicant) -> Result<Labels, Refusal> {
        let mut keys = vec![name_key(&applicant.name)];
        if let Ok(key) = &applicant.key {
            // The entry of the host key says whether its machine was removed.
            keys.push(fingerprint_key(key));
        }
        self.read_latest(&applicant.name, &keys).await?;

        let entry = self.entry(&applicant.name);
        // The invitation is only fetched if it could give the machine this name: the name is not bound, or its owner
        // is ephemeral and may be replaced.
        let may_be_free = entry.binding.key.is_none() || entry.ephemeral.is_some();
        if may_be_free && let Some(digest) = &applicant.invitation {
            self.store.refresh(&invitation_key(digest)).await?;
        }

        Ok(self.decide(applicant)?.labels)
    }

    /// Reads these entries from the cluster's bucket, for a decision about this name.
    ///
    /// With implicit settings, our copy is enough for a protected name while the bucket is unavailable, so that an outage
    /// of JetStream keeps no reprovisioned server out of service.
    async fn read_latest(&self, name: &Identity, keys: &[String]) -> Result<(), BucketError> {
        let reads: Vec<_> = keys.iter().map(|key| self.store.refresh(key)).collect();
        match futures::future::try_join_all(reads).await {
            Err(error) if !self.settings.is_implicit || !self.is_protected(name) => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether any name, invitation or removal is stored.
    pub(crate) fn has_entries(&self) -> bool {
        self.store.len() > 0
    }

    /// Decides with this instance's copy of the entries, without asking the bucket.
    fn decide(&self, applicant: &Applicant) -> Result<Grant, Refusal> {
        let now = self.store.now();
        let entry = self.entry(&applicant.name);

        let stored = applicant.invitation.as_ref().and_then(|digest| self.store.get(&invitation_key(digest)));
        // An invalid invitation is kept here too, so that a refusal can say why.
        let shown = as_invitation(stored.as_ref());
        // An invitation only counts with host key attestation, because the name has to be bound to a verified key.
        let has_attestation = applicant.key.is_ok();
        let valid = shown
            .filter(|invitation| has_attestation && invitation.terms.check(&applicant.name, now).is_ok());

        // Keep out machines that an operator has removed.
        self.reject_removed_key(applicant, &entry, valid)?;
        self.reject_removed_from_name(applicant, &entry, valid)?;
        self.reject_reserved(applicant, &entry)?;

        // For a machine with an ephemeral invitation, a reclaimable name counts as free.
        let is_ephemeral = valid.is_some_and(|invitation| invitation.is_ephemeral);
        let replaces = if is_ephemeral { self.reclaimable_owner(applicant, &entry) } else { None };
        let mut binding = if replaces.is_some() { NameBinding::default() } else { entry.binding.clone() };
        // A server that we have reprovisioned is admitted without an invitation. A machine with an ephemeral invitation
        // doesn't get that exception: if it was forgotten, only the invitation keeps it from becoming permanent.
        binding.is_reprovisioned = self.is_reprovisioning(applicant, &entry) && !is_ephemeral;

        let terms = shown.map(|invitation| &invitation.terms);
        let admitted = applicant.decide(&self.settings, &binding, terms, now)?;
        let needs_room = admitted == AdmittedAs::Invited
            || (admitted == AdmittedAs::Permitted && !self.settings.is_implicit);
        if needs_room && self.store.len() >= MAX_ENTRIES {
            return Err(PendingReason::Full.into());
        }

        // A machine that is admitted by its invitation gets the invitation's terms. Any other keeps those of the name.
        let (labels, is_ephemeral) = match (admitted, valid) {
            (AdmittedAs::Invited, Some(invitation)) => (invitation.terms.labels.clone(), is_ephemeral),
            _ => (binding.labels, entry.ephemeral.is_some()),
        };
        Ok(Grant { admitted, labels, is_ephemeral, invitation: valid.cloned(), replaces })
    }

    /// Whether the machine is expected in provisioning mode, because its server was sent a reprovision request.
    fn is_reprovisioning(&self, applicant: &Applicant, entry: &NameEntry) -> bool {
        // `applicant.is_reprovisioned` comes from the server's record. A record in a bucket may be forged, so the flag
        // that `note_reprovision_request` sets in our authenticated entry has to agree. Without a bucket, the record is
        // in the journal, to which nobody else can write.
        let is_authentic = entry.binding.is_reprovisioned || self.store.bucket.is_none();
        applicant.is_reprovisioned && is_authentic && entry.removal().is_none()
    }

    /// Admits the machine: counts the use of its invitation and binds its name. If the helper renames the machine,
    /// the new name `serves_as` is bound too.
    ///
    /// Returns false, and does nothing, if the labels have changed since the helper saw them.
    pub(crate) async fn admit(
        &self,
        applicant: &Applicant,
        labels: &Labels,
        serves_as: Option<&Identity>,
        mark: Option<&MachineMark>,
    ) -> Result<bool, Refusal> {
        let grant = self.decide(applicant)?;
        if grant.labels != *labels {
            return Ok(false);
        }

        let other_name = serves_as.filter(|name| name_key(name) != name_key(&applicant.name));
        if let Some(name) = other_name {
            self.read_latest(name, &[name_key(name)]).await?;
            self.check_grant(applicant, &grant, &self.entry(name)).map_err(|refusal| match refusal {
                Refusal::NotAdmitted(_) => PendingReason::ServesAsOther(name.clone()).into(),
                removed @ Refusal::Removed(_) => removed,
            })?;
        }

        if let (AdmittedAs::Invited, Some(digest)) = (grant.admitted, &applicant.invitation) {
            self.count_use(digest, &applicant.name).await?;
        }

        self.bind(applicant, &grant, &applicant.name, other_name, mark).await?;
        if let Some(name) = other_name {
            self.bind(applicant, &grant, name, Some(&applicant.name), mark).await?;
        }

        // The host key of a removed machine is blocked. A newer invitation unblocks the key, unless it was revoked.
        if let (Ok(key), Some(invitation)) = (&applicant.key, &grant.invitation)
            && self.is_key_blocked(key)
        {
            let is_invited_again =
                |removal: &Removal| !removal.is_revoked && removal.precedes(Some(invitation));
            self.end_removal(key, is_invited_again).await?;
        }

        Ok(true)
    }

    /// Counts one use of an invitation. Checks its latest value again, because other attempts may have used it up.
    async fn count_use(&self, digest: &InvitationDigest, name: &Identity) -> Result<(), Refusal> {
        let count = |value: Option<&AdmissionValue>| {
            let mut invitation = as_invitation(value).ok_or(PendingReason::UnknownInvitation)?.clone();
            invitation.terms.check(name, self.store.now())?;
            invitation.terms.used += 1;
            Ok(Some(AdmissionValue::Invitation(invitation)))
        };

        let _guard = self.invitation_use_lock.lock().await;
        self.store.change(&invitation_key(digest), count).await.map(drop)
    }

    /// Checks that `grant` also holds for `entry`, which may be newer than the decision, or belong to the machine's
    /// other name.
    fn check_grant(&self, applicant: &Applicant, grant: &Grant, entry: &NameEntry) -> Result<(), Refusal> {
        self.reject_removed_from_name(applicant, entry, grant.invitation.as_ref())?;
        self.reject_reserved(applicant, entry)?;

        // The name still belongs to the unresponsive ephemeral machine that the decision replaces.
        let takes_over = entry.ephemeral.is_some() && entry.binding.key == grant.replaces;
        if !takes_over {
            reject_other_key(&entry.binding, applicant)?;
        }
        Ok(())
    }

    /// Binds `name` to the machine's host key. Without a key, only records that the name is in use again. `alias`
    /// is the machine's other name, if the helper renames it.
    async fn bind(
        &self,
        applicant: &Applicant,
        grant: &Grant,
        name: &Identity,
        alias: Option<&Identity>,
        mark: Option<&MachineMark>,
    ) -> Result<(), Refusal> {
        let updated = |old: &NameEntry| {
            // The vacancy, which remembers the previous owner, ends here. `successor` keeps what distinguishes the
            // new owner from the previous one.
            let successor = old.successor_after(applicant, mark, self.store.now());
            let Ok(key) = &applicant.key else {
                return NameEntry { vacancy: None, successor, ..old.clone() };
            };

            NameEntry {
                binding: NameBinding {
                    key: Some(key.clone()),
                    labels: grant.labels.clone(),
                    ..NameBinding::default()
                },
                successor,
                alias: alias.cloned(),
                ephemeral: grant.is_ephemeral.then(|| name.clone()),
                protection: old.protection,
                ..NameEntry::default()
            }
        };

        // No write is needed if our copy of the entry would stay the same.
        let known = self.entry(name);
        // With implicit settings, a name is only bound this early if an operator or an invitation has given it away.
        let is_given =
            grant.admitted == AdmittedAs::Invited || known.vacancy.is_some() || known.successor.is_some();
        if (self.settings.is_implicit && !is_given) || updated(&known) == known {
            return Ok(());
        }

        let bind = |value: Option<&AdmissionValue>| {
            let old = NameEntry::of(value);
            self.check_grant(applicant, grant, &old)?;
            Ok::<_, Refusal>(Some(AdmissionValue::Name(updated(&old))))
        };
        let has_changed = self.store.change(&name_key(name), bind).await?;

        if has_changed
            && let Ok(key) = &applicant.key
            && known.binding.key.as_ref() != Some(key)
        {
            self.store.recorder.name_bound(name.as_str(), &key.to_string());
        }
        Ok(())
    }

    /// Records that a server is about to be reprovisioned, so that it is admitted although its name is not bound.
    pub(crate) async fn note_reprovision_request(&self, name: &Identity) -> Result<(), BucketError> {
        // Without a bucket the server's record is trusted, and a bound name is admitted by its key. Implicit settings
        // only refuse a name that is not reserved if a machine was removed from it.
        let is_open = self.settings.is_implicit && self.entry(name).earlier_removal().is_none();
        if self.store.bucket.is_none() || self.binding(name).key.is_some() || is_open {
            return Ok(());
        }

        let mark_requested = |value: Option<&AdmissionValue>| {
            let mut entry = NameEntry::of(value);
            if entry.binding.key.is_some() || entry.removal().is_some() {
                return Ok(None);
            }

            entry.binding.is_reprovisioned = true;
            Ok(Some(AdmissionValue::Name(entry)))
        };

        self.store.change(&name_key(name), mark_requested).await.map(drop)
    }

    /// Ends the two exceptions that admit a machine without a bound key: a reprovision request and
    /// `accept --without-key`. They are no longer needed when the server is in service or was forgotten.
    pub(crate) fn end_keyless_admission(&self, name: &Identity) {
        self.store.change_in_background(&name_key(name), |value| {
            let mut entry = NameEntry::of(Some(value));
            let is_open = entry.binding.is_reprovisioned || entry.binding.open_until > 0;
            if !is_open {
                return None;
            }

            entry.binding.is_reprovisioned = false;
            entry.binding.open_until = 0;
            Some(AdmissionValue::Name(entry))
        });
    }

    /// Reads the name's entry from the shared bucket, to pick up the latest changes of other instances.
    pub(crate) async fn refresh(&self, name: &Identity) -> Result<(), BucketError> {
        self.store.refresh(&name_key(name)).await
    }
}

/// Fails if the name is bound to a key that the machine has not attested.
fn reject_other_key(binding: &NameBinding, applicant: &Applicant) -> Result<(), PendingReason> {
    match (&binding.key, &applicant.key) {
        (Some(bound), Ok(shown)) if bound != shown => Err(PendingReason::OtherKey(bound.clone())),
        (Some(bound), Err(error)) => Err(PendingReason::Unproven(bound.clone(), error.clone())),
        _ => Ok(()),
    }
}
