//! Implements the operator commands that decide which machines get names: `invite`, `uninvite` and `accept`. The
//! daemon's `api` module calls these methods. `removal.rs` implements `remove`.
//!
//! An invitation is a join token, and only the digest of its secret is stored. `accept` binds a name to a host key
//! directly, without an invitation. All instances of a cluster receive the same command, so repeating one is
//! harmless.

use std::cmp::Reverse;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{InvitationDigest, MachineKey};
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use zeroize::Zeroizing;

use super::decision::{Labels, NameBinding, NameInvitation};
use super::entry::{AdmissionValue, InvitationEntry, NameEntry, Vacancy, as_invitation};
use super::store::INVITATION;
use super::{Admissions, BucketError, MAX_ENTRIES, invitation_key, name_key};

/// How long a name stays open to any machine after `accept --without-key`, in seconds.
const KEYLESS_WINDOW_SECONDS: i64 = 3600;
/// The ID of an invitation is the beginning of its digest.
const ID_LENGTH: usize = 12;

/// Why an operator's command failed. Each message completes "this instance is …".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    #[error("unable to use JetStream: {0}")]
    Bucket(#[from] BucketError),
    #[error("at its limit of {MAX_ENTRIES} admitted names and invitations")]
    Full,
}

/// An invitation, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InvitationView {
    /// ID of the invitation, for `uninvite`.
    pub id: String,
    /// The names for which it is valid; `*` stands for any text.
    pub name: String,
    /// Number of machines that it may admit.
    pub uses: u32,
    /// Number of machines that it has admitted.
    pub used: u32,
    /// Its expiry, Unix time in seconds.
    pub expires: i64,
    /// The labels that its machines get.
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    /// Who has created it.
    pub by: String,
}

/// An invitation and its kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ListedInvitation {
    /// The invitation.
    #[serde(flatten)]
    pub invitation: InvitationView,
    /// True if its machines lose their names when they stop responding.
    #[serde(default)]
    pub ephemeral: bool,
}

/// The parameters of `accept`, which assigns a name to a machine.
#[derive(Debug, Clone, Default)]
pub struct Acceptance {
    /// The machine's host key. With `None`, the next machine that claims the name is admitted.
    pub key: Option<MachineKey>,
    /// The labels that the rules and the helper can read. With `None`, the name keeps its labels.
    pub labels: Option<Labels>,
    /// Credentials have already been issued under this name.
    pub is_in_use: bool,
}

impl InvitationView {
    fn new(digest: &str, invitation: &NameInvitation) -> Self {
        let NameInvitation { pattern, uses, used, expires, labels, by, .. } = invitation.clone();
        Self { id: digest.chars().take(ID_LENGTH).collect(), name: pattern, uses, used, expires, labels, by }
    }
}

/// Generates the secret of a new invitation, and its digest.
pub fn new_invitation() -> (Zeroizing<String>, InvitationDigest) {
    let bytes = Zeroizing::new(rand::rng().random::<[u8; 32]>());
    let secret = Zeroizing::new(hex::encode(bytes.as_slice()));
    let digest = InvitationDigest::of(&secret);
    (secret, digest)
}

impl Admissions {
    /// Stores an invitation, unless this digest has one. All instances get the same request.
    pub async fn invite(
        &self,
        digest: &InvitationDigest,
        new: NameInvitation,
    ) -> Result<InvitationView, OrderError> {
        self.store_invitation(digest, new, false).await
    }

    /// Like [`Self::invite`], for ephemeral machines, which lose their names when they stop responding for long.
    pub async fn invite_ephemeral(
        &self,
        digest: &InvitationDigest,
        new: NameInvitation,
    ) -> Result<InvitationView, OrderError> {
        self.store_invitation(digest, new, true).await
    }

    async fn store_invitation(
        &self,
        digest: &InvitationDigest,
        terms: NameInvitation,
        is_ephemeral: bool,
    ) -> Result<InvitationView, OrderError> {
        if self.store.len() >= MAX_ENTRIES {
            return Err(OrderError::Full);
        }

        let key = invitation_key(digest);
        let new = InvitationEntry { terms, created_ms: self.store.now_ms(), is_ephemeral };
        let create = |old: Option<&AdmissionValue>| match old {
            Some(_) => Ok(None),
            None => Ok(Some(AdmissionValue::Invitation(new.clone()))),
        };
        self.store.change::<OrderError>(&key, create).await?;

        // Another instance may have stored it first.
        let stored = self.store.get(&key);
        let invitation = as_invitation(stored.as_ref()).unwrap_or(&new);
        Ok(InvitationView::new(digest.as_str(), &invitation.terms))
    }

    /// The invitations that can still admit a machine. The one that expires last comes first.
    pub fn invitations(&self) -> Vec<InvitationView> {
        self.listed_invitations().into_iter().map(|listed| listed.invitation).collect()
    }

    /// Like [`Self::invitations`], and also says which of them are ephemeral.
    pub fn listed_invitations(&self) -> Vec<ListedInvitation> {
        let now = self.store.now();
        let mut valid = Vec::new();
        self.store.for_each(|key, value| {
            let AdmissionValue::Invitation(InvitationEntry { terms, is_ephemeral, .. }) = value else {
                return;
            };

            let can_admit = !terms.is_cancelled && terms.expires > now && terms.used < terms.uses;
            if can_admit {
                let invitation = InvitationView::new(key.trim_start_matches(INVITATION), terms);
                valid.push(ListedInvitation { invitation, ephemeral: *is_ephemeral });
            }
        });

        valid.sort_by_cached_key(|listed| (Reverse(listed.invitation.expires), listed.invitation.id.clone()));
        valid
    }

    /// Cancels the invitation with this ID. Returns `None` if there is none, otherwise whether it has changed.
    pub async fn uninvite(&self, id: &str) -> Result<Option<bool>, OrderError> {
        if id.len() < ID_LENGTH {
            return Ok(None);
        }

        let prefix = format!("{INVITATION}{id}");
        let mut found = None;
        self.store.for_each(|key, _| {
            if key.starts_with(&prefix) {
                found = Some(key.to_owned());
            }
        });
        let Some(key) = found else { return Ok(None) };

        let cancel = |value: Option<&AdmissionValue>| {
            let Some(mut invitation) = as_invitation(value).cloned() else { return Ok(None) };
            invitation.terms.is_cancelled = true;
            Ok(Some(AdmissionValue::Invitation(invitation)))
        };
        // `refresh_or_replace` only writes if the bucket's value can't be read. Our own copy then replaces that value,
        // already canceled, so that the invitation can be canceled in any case.
        if let Ok(Some(cancelled)) = cancel(self.store.get(&key).as_ref())
            && self.store.refresh_or_replace(&key, cancelled).await?
        {
            return Ok(Some(true));
        }
        self.store.change(&key, cancel).await.map(Some)
    }

    /// Assigns the name to the machine with this key, or without a key to the next machine that claims the name.
    /// The name keeps its labels.
    pub async fn accept(&self, name: &Identity, key: Option<MachineKey>) -> Result<bool, OrderError> {
        self.accept_machine(name, Acceptance { key, ..Acceptance::default() }).await
    }

    /// Gives the name to a machine permanently, and ends the removal of its key. Returns whether anything has
    /// changed.
    pub async fn accept_machine(&self, name: &Identity, order: Acceptance) -> Result<bool, OrderError> {
        let Acceptance { key, labels, is_in_use } = order;
        let open_until = if key.is_some() { 0 } else { self.store.now() + KEYLESS_WINDOW_SECONDS };
        // Unblocks the key if its machine was removed. Unlike an invitation, `accept` also ends a revocation.
        let was_barred = match &key {
            Some(key) => self.end_removal(key, |_| true).await?,
            None => false,
        };

        let bind = |value: Option<&AdmissionValue>| {
            let old = NameEntry::of(value);

            // A machine that loses the name may keep running under it. A `Vacancy` records its key until
            // another machine is admitted, so that what answers under the name isn't taken for the new owner.
            let has_machine = old.binding.key.is_some() || is_in_use;
            let displaces = has_machine && old.binding.key != key;
            let vacancy = match old.vacancy {
                // The machine that has lost the name gets it back.
                Some(vacancy) if key.is_some() && vacancy.key == key => None,
                None if displaces => Some(Box::new(Vacancy { key: old.binding.key, removal: None })),
                unchanged => unchanged,
            };

            let labels = labels.clone().unwrap_or(old.binding.labels);
            let binding = NameBinding { key: key.clone(), labels, open_until, is_reprovisioned: false };
            // Without `ephemeral`, the machine keeps the name even if it stops responding.
            let entry = NameEntry { binding, vacancy, ephemeral: None, ..old };
            Ok::<_, OrderError>(Some(AdmissionValue::Name(entry)))
        };

        let has_changed = self.store.change(&name_key(name), bind).await?;
        Ok(has_changed || was_barred)
    }

    /// Waits until all changes are on disk. Returns false if a restart of this instance would lose them. That
    /// cannot happen with a shared bucket, from which the instance would read them again.
    pub async fn saved(&self) -> bool {
        self.store.journal.flushed().await || self.store.bucket.is_some()
    }
}
