//! A name belongs to one machine. See docs/admission.md.
//!
//! `verdict.rs` decides whether a machine gets a name, `store.rs` keeps the bindings and invitations, and `orders.rs` has what
//! operators do with them. A cycle asks twice: `Admissions::examine` before its helper runs, and `Admissions::admit` before it
//! issues a credential. So a machine that the helper turns down binds no name and uses no invitation.

mod orders;
mod settings;
mod store;
#[cfg(test)]
mod tests;
mod verdict;

pub use orders::{InvitationView, OrderError, new_invitation};
pub use settings::{AdmissionSettings, EVIDENCE_WITHIN, EvidenceRequirement, NewNames};
pub use store::{AdmissionBucket, BucketError};
pub use verdict::{Applicant, Labels, NameBinding, NameInvitation, PendingReason};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{InvitationDigest, MachineKey};
use quartermaster_runtime::clock::Clock;

use self::store::{AdmissionStore, AdmissionValue, INVITATION, NAME};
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

/// The bindings and invitations of a site.
pub struct Admissions {
    pub settings: AdmissionSettings,
    store: AdmissionStore,
    /// Cycles count their uses one by one, because all but one of concurrent writes would have to be repeated.
    counting: tokio::sync::Mutex<()>,
}

/// Certificates and the mesh don't tell names apart by case.
fn name_key(name: &Identity) -> String {
    format!("{NAME}{}", name.as_str().to_ascii_lowercase())
}

fn invitation_key(digest: &InvitationDigest) -> String {
    format!("{INVITATION}{}", digest.as_str())
}

fn as_binding(value: Option<&AdmissionValue>) -> NameBinding {
    if let Some(AdmissionValue::Name(binding)) = value { binding.clone() } else { NameBinding::default() }
}

const fn as_invitation(value: Option<&AdmissionValue>) -> Option<&NameInvitation> {
    if let Some(AdmissionValue::Invitation(invitation)) = value { Some(invitation) } else { None }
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
        Self { settings, store, counting: tokio::sync::Mutex::default() }
    }

    /// Keeps the bucket and the journal equal. Never ends.
    pub(crate) async fn run(&self) {
        self.store.run().await;
    }

    pub fn binding(&self, name: &Identity) -> NameBinding {
        as_binding(self.store.get(&name_key(name)).as_ref())
    }

    /// The names whose machine or labels have changed since the last call, in lower case.
    pub(crate) fn take_rebound(&self) -> Vec<Identity> {
        let keys = self.store.take_rebound();
        keys.iter().filter_map(|key| Identity::parse(key.strip_prefix(NAME)?).ok()).collect()
    }

    /// Returns the labels that the machine would have. Changes nothing.
    pub(crate) async fn examine(&self, applicant: &Applicant) -> Result<Labels, NotAdmitted> {
        self.store.refresh(&name_key(&applicant.name)).await?;
        if let Some(digest) =
            applicant.invitation.as_ref().filter(|_| self.binding(&applicant.name).key.is_none())
        {
            self.store.refresh(&invitation_key(digest)).await?;
        }
        Ok(self.judge(applicant)?.1)
    }

    fn judge(&self, applicant: &Applicant) -> Result<(AdmittedAs, Labels), PendingReason> {
        let mut binding = self.binding(&applicant.name);
        // Nobody else can write to a journal.
        binding.is_called |= self.store.bucket.is_none();
        let shown = applicant.invitation.as_ref().and_then(|digest| self.store.get(&invitation_key(digest)));
        let invitation = as_invitation(shown.as_ref());
        match (applicant.judge(&self.settings, &binding, invitation, self.store.now())?, invitation) {
            (AdmittedAs::Invited | AdmittedAs::Permitted, _) if self.store.len() >= MAX_ENTRIES => {
                Err(PendingReason::Full)
            }
            (AdmittedAs::Invited, Some(invitation)) => Ok((AdmittedAs::Invited, invitation.labels.clone())),
            (admitted, _) => Ok((admitted, binding.labels)),
        }
    }

    /// Counts the machine's invitation and binds its name, and also the one that the helper gives it. `labels` are those that the
    /// helper has seen; returns false if they have changed since.
    pub(crate) async fn admit(
        &self,
        applicant: &Applicant,
        labels: &Labels,
        serves_as: Option<&Identity>,
    ) -> Result<bool, NotAdmitted> {
        let (admitted, current) = self.judge(applicant)?;
        if current != *labels {
            return Ok(false);
        }
        let other_name = serves_as.filter(|name| name_key(name) != name_key(&applicant.name));
        if let Some(name) = other_name {
            self.store.refresh(&name_key(name)).await?;
            may_bind(&self.binding(name), applicant)
                .map_err(|_| PendingReason::ServesAsOther(name.clone()))?;
        }
        if let (AdmittedAs::Invited, Some(digest)) = (admitted, &applicant.invitation) {
            let count = |value: Option<&AdmissionValue>| {
                let invitation = as_invitation(value).ok_or(PendingReason::UnknownInvitation)?;
                invitation.check(&applicant.name, self.store.now())?;
                let counted = NameInvitation { used: invitation.used + 1, ..invitation.clone() };
                Ok::<_, NotAdmitted>(Some(AdmissionValue::Invitation(counted)))
            };
            let _alone = self.counting.lock().await;
            self.store.change(&invitation_key(digest), count).await?;
        }
        let Ok(key) = &applicant.key else { return Ok(true) };
        for name in
            Some(&applicant.name).filter(|_| admitted != AdmittedAs::Owner).into_iter().chain(other_name)
        {
            let bind = |value: Option<&AdmissionValue>| {
                may_bind(&as_binding(value), applicant)?;
                let binding =
                    NameBinding { key: Some(key.clone()), labels: labels.clone(), ..NameBinding::default() };
                Ok::<_, NotAdmitted>(Some(AdmissionValue::Name(binding)))
            };
            if self.store.change(&name_key(name), bind).await? {
                self.store.recorder.name_bound(name.as_str(), &key.to_string());
            }
        }
        Ok(true)
    }

    /// Notes that a server is about to be called back, so that it is admitted although its name is not bound.
    pub(crate) async fn note_call(&self, name: &Identity) -> Result<(), BucketError> {
        if self.store.bucket.is_none() || self.binding(name).key.is_some() {
            return Ok(());
        }
        let call = |value: Option<&AdmissionValue>| {
            let binding = Some(as_binding(value)).filter(|binding| binding.key.is_none());
            Ok(binding.map(|binding| AdmissionValue::Name(NameBinding { is_called: true, ..binding })))
        };
        self.store.change(&name_key(name), call).await.map(drop)
    }

    /// Ends what lets a machine without a key in, because the server serves or was forgotten.
    pub(crate) fn close(&self, name: &Identity) {
        self.store.tidy(&name_key(name), |value| {
            let binding =
                Some(as_binding(Some(value))).filter(|binding| binding.is_called || binding.open_until > 0);
            binding.map(|binding| {
                AdmissionValue::Name(NameBinding { is_called: false, open_until: 0, ..binding })
            })
        });
    }
}

fn may_bind(binding: &NameBinding, applicant: &Applicant) -> Result<(), PendingReason> {
    match (&binding.key, &applicant.key) {
        (Some(bound), Ok(shown)) if bound != shown => Err(PendingReason::OtherKey(bound.clone())),
        (Some(bound), Err(error)) => Err(PendingReason::Unproven(bound.clone(), error.clone())),
        _ => Ok(()),
    }
}
