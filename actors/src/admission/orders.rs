//! What operators do with names and invitations.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{InvitationDigest, MachineKey};
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use zeroize::Zeroizing;

use super::store::{AdmissionValue, BucketError, INVITATION};
use super::verdict::{Labels, NameBinding, NameInvitation};
use super::{Admissions, MAX_ENTRIES, as_binding, as_invitation, invitation_key, name_key};

/// How long a machine has to come after `accept --without-key`, in seconds.
const OPEN_FOR: i64 = 3600;
/// The ID of an invitation is the beginning of its digest.
const ID_LENGTH: usize = 12;

/// Why an order was not carried out. Each message completes "this instance is …".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    #[error("unable to use JetStream: {0}")]
    Bucket(#[from] BucketError),
    #[error("at its limit of {MAX_ENTRIES} names and invitations")]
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

impl InvitationView {
    fn new(digest: &str, invitation: &NameInvitation) -> Self {
        let NameInvitation { pattern, uses, used, expires, labels, by, .. } = invitation.clone();
        Self { id: digest.chars().take(ID_LENGTH).collect(), name: pattern, uses, used, expires, labels, by }
    }
}

/// The secret of a new invitation, and its digest.
pub fn new_invitation() -> (Zeroizing<String>, InvitationDigest) {
    let secret = Zeroizing::new(hex::encode(Zeroizing::new(rand::rng().random::<[u8; 32]>()).as_slice()));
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
        if self.store.len() >= MAX_ENTRIES {
            return Err(OrderError::Full);
        }
        let key = invitation_key(digest);
        let create =
            |old: Option<&AdmissionValue>| Ok(old.is_none().then(|| AdmissionValue::Invitation(new.clone())));
        self.store.change::<OrderError>(&key, create).await?;
        Ok(InvitationView::new(digest.as_str(), as_invitation(self.store.get(&key).as_ref()).unwrap_or(&new)))
    }

    /// The invitations that can still admit a machine. The one that expires last comes first.
    pub fn invitations(&self) -> Vec<InvitationView> {
        let (mut valid, now) = (Vec::new(), self.store.now());
        self.store.for_each(|key, value| {
            let invitation = as_invitation(Some(value))
                .filter(|it| !it.is_cancelled && it.expires > now && it.used < it.uses);
            valid.extend(
                key.strip_prefix(INVITATION)
                    .zip(invitation)
                    .map(|(digest, it)| InvitationView::new(digest, it)),
            );
        });
        valid.sort_by(|a, b| (b.expires, &a.id).cmp(&(a.expires, &b.id)));
        valid
    }

    /// Cancels the invitation with this ID. Returns `None` if there is none, otherwise whether it has changed.
    pub async fn uninvite(&self, id: &str) -> Result<Option<bool>, OrderError> {
        let (mut found, start) = (None, format!("{INVITATION}{id}"));
        self.store.for_each(|key, _| {
            if id.len() >= ID_LENGTH && key.starts_with(&start) {
                found = Some(key.to_owned());
            }
        });
        let Some(key) = found else { return Ok(None) };
        let cancel = |value: Option<&AdmissionValue>| {
            Ok(as_invitation(value)
                .map(|old| AdmissionValue::Invitation(NameInvitation { is_cancelled: true, ..old.clone() })))
        };
        self.store.change(&key, cancel).await.map(Some)
    }

    /// Gives the name to the machine with this key, or without one to the next machine that comes. It keeps its labels.
    pub async fn accept(&self, name: &Identity, key: Option<MachineKey>) -> Result<bool, OrderError> {
        let open_until = if key.is_some() { 0 } else { self.store.now() + OPEN_FOR };
        let bind = |value: Option<&AdmissionValue>| {
            let binding = NameBinding { key: key.clone(), open_until, is_called: false, ..as_binding(value) };
            Ok(Some(AdmissionValue::Name(binding)))
        };
        self.store.change(&name_key(name), bind).await
    }

    /// Frees a name. Returns false if it was free.
    pub async fn remove(&self, name: &Identity) -> Result<bool, OrderError> {
        let free =
            |value: Option<&AdmissionValue>| Ok(value.map(|_| AdmissionValue::Name(NameBinding::default())));
        self.store.change(&name_key(name), free).await
    }

    /// Waits until all changes are on disk. Returns false if a restart of this instance would lose them.
    pub async fn saved(&self) -> bool {
        self.store.journal.flushed().await || self.store.bucket.is_some()
    }
}
