//! A name belongs to one machine. See docs/admission.md.
//!
//! `verdict.rs` decides whether a machine gets a name, `store.rs` keeps the bindings and invitations, and `orders.rs` has what
//! operators do with them. A cycle asks twice: `Admissions::examine` before its helper runs, and `Admissions::admit` before it
//! issues a credential. So a machine that the helper turns down binds no name and uses no invitation.
//!
//! Machines lose names in `removal.rs` and `ephemeral.rs`. They may keep running, and `succession.rs` tells them
//! from the next machine with the name. See docs/removal.md.

mod entry;
mod ephemeral;
mod orders;
mod removal;
mod settings;
mod store;
mod succession;
#[cfg(test)]
mod tests;
mod verdict;

pub use orders::{Acceptance, InvitationView, ListedInvitation, OrderError, new_invitation};
pub use removal::{RemovalOrder, RemovedMachine};
pub use settings::{AdmissionSettings, EVIDENCE_WITHIN, EvidenceRequirement, NewNames};
pub use store::{AdmissionBucket, BucketError};
pub use verdict::{Applicant, Labels, NameBinding, NameInvitation, PendingReason};

use std::collections::HashMap;
use std::sync::Mutex;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{InvitationDigest, MachineKey, MachineMark};
use quartermaster_runtime::clock::Clock;

use self::entry::{AdmissionValue, InvitationEntry, NameEntry, as_invitation};
use self::removal::host_key;
use self::store::{AdmissionStore, INVITATION, NAME};
use self::verdict::AdmittedAs;
use crate::journal::JournalHandle;
use crate::metrics::Recorder;

/// Maximum number of names and invitations.
const MAX_ENTRIES: usize = 1_000_000;

/// Why a cycle doesn't go on.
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
    /// With the reason for operators.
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

/// What a machine that is admitted gets.
struct Grant {
    admitted: AdmittedAs,
    labels: Labels,
    is_ephemeral: bool,
    /// The invitation that it shows, if that is valid for it.
    invitation: Option<InvitationEntry>,
    /// The ephemeral machine whose name it takes.
    replaces: Option<MachineKey>,
}

/// The bindings and invitations of a site.
pub struct Admissions {
    pub settings: AdmissionSettings,
    store: AdmissionStore,
    /// Cycles count their uses one by one, because all but one of concurrent writes would have to be repeated.
    counting: tokio::sync::Mutex<()>,
    /// The ephemeral machines that have been silent for so long that others may have their names.
    away: Mutex<HashMap<String, MachineKey>>,
}

/// Certificates and the mesh don't tell names apart by case.
fn name_key(name: &Identity) -> String {
    format!("{NAME}{}", name.as_str().to_ascii_lowercase())
}

fn invitation_key(digest: &InvitationDigest) -> String {
    format!("{INVITATION}{}", digest.as_str())
}

impl Admissions {
    /// Continues with what the journal has. The owner has to run `Self::run`.
    pub fn new(
        settings: AdmissionSettings,
        bucket: Option<AdmissionBucket>,
        journal: JournalHandle,
        recorder: Recorder,
        clock: Clock,
    ) -> Self {
        let store = AdmissionStore::new(bucket, journal, recorder, clock);
        Self { settings, store, counting: tokio::sync::Mutex::default(), away: Mutex::default() }
    }

    /// Keeps the bucket and the journal equal. Never ends.
    pub(crate) async fn run(&self) {
        self.store.run().await;
    }

    pub fn binding(&self, name: &Identity) -> NameBinding {
        self.entry(name).binding
    }

    fn entry(&self, name: &Identity) -> NameEntry {
        NameEntry::of(self.store.get(&name_key(name)).as_ref())
    }

    /// The names whose machine or labels have changed since the last call, in lower case.
    pub(crate) fn take_rebound(&self) -> Vec<Identity> {
        let keys = self.store.take_rebound();
        keys.iter().filter_map(|key| Identity::parse(key.strip_prefix(NAME)?).ok()).collect()
    }

    /// Returns the labels that the machine would have. Changes nothing.
    pub(crate) async fn examine(&self, applicant: &Applicant) -> Result<Labels, Refusal> {
        let keys = [Some(name_key(&applicant.name)), applicant.key.as_ref().ok().map(host_key)];
        let reads: Vec<_> = keys.iter().flatten().map(|key| self.store.refresh(key)).collect();
        futures::future::try_join_all(reads).await?;

        let entry = self.entry(&applicant.name);
        if let Some(digest) = &applicant.invitation
            && (entry.binding.key.is_none() || entry.ephemeral.is_some())
        {
            self.store.refresh(&invitation_key(digest)).await?;
        }
        Ok(self.judge(applicant)?.labels)
    }

    fn judge(&self, applicant: &Applicant) -> Result<Grant, Refusal> {
        let now = self.store.now();
        let entry = self.entry(&applicant.name);
        let shown = applicant.invitation.as_ref().and_then(|digest| self.store.get(&invitation_key(digest)));
        let shown = as_invitation(shown.as_ref());
        let valid = shown.filter(|it| applicant.key.is_ok() && it.terms.check(&applicant.name, now).is_ok());

        self.check_key(applicant, &entry, valid)?;
        self.check_name(applicant, &entry, valid)?;

        let is_ephemeral = valid.is_some_and(|invitation| invitation.is_ephemeral);
        let replaces = if is_ephemeral { self.absent_owner(applicant, &entry) } else { None };
        let mut binding = if replaces.is_some() { NameBinding::default() } else { entry.binding.clone() };
        // An ephemeral machine that was forgotten and then called back must not become a permanent one.
        binding.is_called = self.is_called(applicant, &entry) && !is_ephemeral;

        let admitted = applicant.judge(&self.settings, &binding, shown.map(|it| &it.terms), now)?;
        if admitted != AdmittedAs::Owner && self.store.len() >= MAX_ENTRIES {
            return Err(PendingReason::Full.into());
        }

        let (labels, is_ephemeral) = match (admitted, valid) {
            (AdmittedAs::Invited, Some(invitation)) => (invitation.terms.labels.clone(), is_ephemeral),
            _ => (binding.labels, entry.ephemeral.is_some()),
        };
        Ok(Grant { admitted, labels, is_ephemeral, invitation: valid.cloned(), replaces })
    }

    /// Whether a call-back vouches for the machine.
    fn is_called(&self, applicant: &Applicant, entry: &NameEntry) -> bool {
        // Nobody else can write to a journal.
        let is_authentic = entry.binding.is_called || self.store.bucket.is_none();
        applicant.is_called && is_authentic && entry.removal().is_none()
    }

    /// Counts the machine's invitation and binds its name, and also the one that the helper gives it. `labels` are those that the
    /// helper has seen; returns false if they have changed since. Its running server will answer to `mark`.
    pub(crate) async fn admit(
        &self,
        applicant: &Applicant,
        labels: &Labels,
        serves_as: Option<&Identity>,
        mark: Option<&MachineMark>,
    ) -> Result<bool, Refusal> {
        let grant = self.judge(applicant)?;
        if grant.labels != *labels {
            return Ok(false);
        }

        let other_name = serves_as.filter(|name| name_key(name) != name_key(&applicant.name));
        if let Some(name) = other_name {
            self.store.refresh(&name_key(name)).await?;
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

        if let (Ok(key), Some(invitation)) = (&applicant.key, &grant.invitation)
            && self.is_barred(key)
        {
            self.end_removal(key, |removal| !removal.is_revoked && removal.precedes(Some(invitation)))
                .await?;
        }
        Ok(true)
    }

    async fn count_use(&self, digest: &InvitationDigest, name: &Identity) -> Result<(), Refusal> {
        let count = |value: Option<&AdmissionValue>| {
            let mut invitation = as_invitation(value).ok_or(PendingReason::UnknownInvitation)?.clone();
            invitation.terms.check(name, self.store.now())?;
            invitation.terms.used += 1;
            Ok(Some(AdmissionValue::Invitation(invitation)))
        };

        let _alone = self.counting.lock().await;
        self.store.change(&invitation_key(digest), count).await.map(drop)
    }

    /// Checks an entry that may be newer than the verdict, or that of the machine's other name.
    fn check_grant(&self, applicant: &Applicant, grant: &Grant, entry: &NameEntry) -> Result<(), Refusal> {
        self.check_name(applicant, entry, grant.invitation.as_ref())?;

        let takes_over = entry.ephemeral.is_some() && entry.binding.key == grant.replaces;
        if takes_over { Ok(()) } else { Ok(may_bind(&entry.binding, applicant)?) }
    }

    async fn bind(
        &self,
        applicant: &Applicant,
        grant: &Grant,
        name: &Identity,
        alias: Option<&Identity>,
        mark: Option<&MachineMark>,
    ) -> Result<(), Refusal> {
        let bound = |old: &NameEntry| {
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
                ..NameEntry::default()
            }
        };

        let known = self.entry(name);
        if bound(&known) == known {
            return Ok(());
        }

        let bind = |value: Option<&AdmissionValue>| {
            let old = NameEntry::of(value);
            self.check_grant(applicant, grant, &old)?;
            Ok::<_, Refusal>(Some(AdmissionValue::Name(bound(&old))))
        };
        if self.store.change(&name_key(name), bind).await?
            && let Ok(key) = &applicant.key
            && known.binding.key.as_ref() != Some(key)
        {
            self.store.recorder.name_bound(name.as_str(), &key.to_string());
        }
        Ok(())
    }

    /// Notes that a server is about to be called back, so that it is admitted although its name is not bound.
    pub(crate) async fn note_call(&self, name: &Identity) -> Result<(), BucketError> {
        if self.store.bucket.is_none() || self.binding(name).key.is_some() {
            return Ok(());
        }

        let call = |value: Option<&AdmissionValue>| {
            let mut entry = NameEntry::of(value);
            let is_needed = entry.binding.key.is_none() && entry.removal().is_none();
            entry.binding.is_called = true;
            Ok(is_needed.then_some(AdmissionValue::Name(entry)))
        };
        self.store.change(&name_key(name), call).await.map(drop)
    }

    /// Ends what lets a machine without a key in, because the server serves or was forgotten.
    pub(crate) fn close(&self, name: &Identity) {
        self.store.tidy(&name_key(name), |value| {
            let mut entry = NameEntry::of(Some(value));
            let was_open = entry.binding.is_called || entry.binding.open_until > 0;
            entry.binding.is_called = false;
            entry.binding.open_until = 0;
            was_open.then_some(AdmissionValue::Name(entry))
        });
    }

    /// Learns what other instances have just done with a name.
    pub(crate) async fn refresh(&self, name: &Identity) -> Result<(), BucketError> {
        self.store.refresh(&name_key(name)).await
    }
}

fn may_bind(binding: &NameBinding, applicant: &Applicant) -> Result<(), PendingReason> {
    match (&binding.key, &applicant.key) {
        (Some(bound), Ok(shown)) if bound != shown => Err(PendingReason::OtherKey(bound.clone())),
        (Some(bound), Err(error)) => Err(PendingReason::Unproven(bound.clone(), error.clone())),
        _ => Ok(()),
    }
}
