//! Decides whether a machine gets the name that it claims. It has no side effects. Times are Unix seconds.

use std::collections::BTreeMap;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{EvidenceError, InvitationDigest, MachineKey};
use quartermaster_runtime::clock::rfc3339;
use serde::{Deserialize, Serialize};

use super::settings::{AdmissionSettings, EvidenceRequirement, NewNames};

pub type Labels = BTreeMap<String, String>;

/// What is known of a name. After `remove` it is empty, but it stays, so that an old copy can't bring the binding back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameBinding {
    /// The host key of the machine to which the name belongs.
    pub key: Option<MachineKey>,
    /// From the invitation with which it was admitted, or from `accept`.
    pub labels: Labels,
    /// An operator has accepted a machine without a key. Until this time, or until it serves, any machine gets the name.
    pub open_until: i64,
    /// An instance has called its server back. The server's record says so too, but running servers may be able to forge that.
    pub is_called: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameInvitation {
    /// The names for which it is valid; `*` stands for any text.
    pub pattern: String,
    pub uses: u32,
    pub used: u32,
    pub expires: i64,
    pub labels: Labels,
    /// Who has created it.
    pub by: String,
    /// An operator has run `uninvite`.
    pub is_cancelled: bool,
}

/// A machine in provisioning mode, and what it has shown in one reply.
#[derive(Debug, Clone)]
pub struct Applicant {
    pub name: Identity,
    pub key: Result<MachineKey, EvidenceError>,
    pub invitation: Option<InvitationDigest>,
    /// Its record says that it was called back.
    pub is_called: bool,
}

/// Why a machine is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdmittedAs {
    /// It has the key to which the name is bound.
    Owner,
    /// It was called back or accepted, or anyone may have a new name.
    Permitted,
    Invited,
}

/// Why a machine waits for an operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PendingReason {
    #[error("the name belongs to the machine {0}, and this one has another host key")]
    OtherKey(MachineKey),
    #[error("the name belongs to the machine {0}, and {1}")]
    Unproven(MachineKey, EvidenceError),
    #[error("it would serve as {0}, which belongs to another machine: accept or remove that name too")]
    ServesAsOther(Identity),
    #[error("the name is new, and {0}")]
    NoEvidence(EvidenceError),
    #[error("the name is new, and it shows no invitation")]
    NotInvited,
    #[error("its invitation is unknown, or has expired long ago")]
    UnknownInvitation,
    #[error("its invitation was cancelled")]
    Cancelled,
    #[error("its invitation expired at {}", rfc3339(*.0))]
    Expired(i64),
    #[error("its invitation is used up")]
    UsedUp,
    #[error("its invitation is only valid for {0}")]
    OtherNames(String),
    #[error("the list of names is full")]
    Full,
}

impl PendingReason {
    /// Whether the name is bound, so that a server of the fleet may be waiting.
    pub const fn is_bound(&self) -> bool {
        matches!(self, Self::OtherKey(_) | Self::Unproven(..) | Self::ServesAsOther(_))
    }
}

impl NameInvitation {
    pub(super) fn check(&self, name: &Identity, now: i64) -> Result<(), PendingReason> {
        match self {
            Self { is_cancelled: true, .. } => Err(PendingReason::Cancelled),
            Self { expires, .. } if *expires <= now => Err(PendingReason::Expired(*expires)),
            Self { pattern, .. } if !name.matches(pattern) => Err(PendingReason::OtherNames(pattern.clone())),
            Self { uses, used, .. } if used >= uses => Err(PendingReason::UsedUp),
            Self { .. } => Ok(()),
        }
    }
}

impl Applicant {
    /// The labels with which it would be admitted after a call. `serves_as` is the name that its reply gives it.
    pub(crate) fn judge_call(
        &self,
        settings: &AdmissionSettings,
        binding: NameBinding,
        serves_as: Option<(&Identity, NameBinding)>,
    ) -> Result<Labels, PendingReason> {
        let binding = NameBinding { is_called: true, ..binding };
        self.judge(settings, &binding, None, i64::MAX)?;

        if let Some((name, other)) = serves_as {
            super::may_bind(&other, self).map_err(|_| PendingReason::ServesAsOther(name.clone()))?;
        }
        Ok(binding.labels)
    }

    /// The table of docs/admission.md. `invitation` is the one that it shows, if that is known.
    pub(super) fn judge(
        &self,
        settings: &AdmissionSettings,
        binding: &NameBinding,
        invitation: Option<&NameInvitation>,
        now: i64,
    ) -> Result<AdmittedAs, PendingReason> {
        let is_open = settings.new == NewNames::Anyone;
        match (&binding.key, &self.key) {
            (Some(bound), Ok(shown)) if bound == shown => Ok(AdmittedAs::Owner),
            (Some(bound), Ok(_)) => Err(PendingReason::OtherKey(bound.clone())),
            (Some(bound), Err(error)) => Err(PendingReason::Unproven(bound.clone(), error.clone())),
            (None, _) if (self.is_called && binding.is_called) || now < binding.open_until => {
                Ok(AdmittedAs::Permitted)
            }
            (None, Err(_)) if is_open && settings.machine_keys == EvidenceRequirement::Optional => {
                Ok(AdmittedAs::Permitted)
            }
            (None, Err(error)) => Err(PendingReason::NoEvidence(error.clone())),
            (None, Ok(_)) => {
                let invited = match (invitation, &self.invitation) {
                    (Some(invitation), _) => invitation.check(&self.name, now),
                    (None, Some(_)) => Err(PendingReason::UnknownInvitation),
                    (None, None) => Err(PendingReason::NotInvited),
                };
                match invited {
                    Ok(()) => Ok(AdmittedAs::Invited),
                    Err(_) if is_open => Ok(AdmittedAs::Permitted),
                    Err(reason) => Err(reason),
                }
            }
        }
    }
}
