//! The admission rules: decides whether a machine may have the name that it claims. The functions are pure, and
//! times are Unix seconds. `Admissions` applies them during provisioning, and preflight checks use them to predict
//! a renewal.
//!
//! A name that is bound to a host key only goes to the machine that attests that key. A new name needs an
//! invitation (a join token), unless the settings or an operator allow the name, or its server is being
//! reprovisioned. A machine that is not admitted is *pending*: it stays in provisioning mode and is listed for
//! operators.

use std::collections::BTreeMap;

use quartermaster_common::clock::rfc3339;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{AttestationError, InvitationDigest, MachineKey};
use serde::{Deserialize, Serialize};

use super::settings::{AdmissionSettings, AttestationRequirement, NewNames};

/// Key-value pairs that an operator attaches to a machine, for the rules and the helper to read.
pub type Labels = BTreeMap<String, String>;

/// The binding of a name to a host key. After `remove`, an empty binding stays in the store, so that an old copy
/// cannot restore the key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameBinding {
    /// The host key of the machine to which the name belongs.
    pub key: Option<MachineKey>,
    /// The labels from the invitation with which the machine was admitted, or from `accept`.
    pub labels: Labels,
    /// Set by `accept --without-key`. Any machine gets the name until this time, or until a server is in service
    /// under the name.
    pub open_until: i64,
    /// An instance has sent the server a reprovision request.
    ///
    /// The server's record (its stored state) says so too, but running servers may be able to forge records. Bindings
    /// are authenticated, so `decide` requires both.
    #[serde(rename = "is_called")]
    pub is_reprovisioned: bool,
}

/// The terms of an invitation, which lets machines take new names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameInvitation {
    /// The names for which the invitation is valid; `*` stands for any text.
    pub pattern: String,
    /// Number of machines that the invitation may admit.
    pub uses: u32,
    /// Number of machines that the invitation has admitted.
    pub used: u32,
    pub expires: i64,
    pub labels: Labels,
    /// The operator who created the invitation.
    pub by: String,
    /// An operator has run `uninvite`.
    pub is_cancelled: bool,
}

/// A machine in provisioning mode that claims a name, with the attestation and the invitation from one of its
/// replies.
#[derive(Debug, Clone)]
pub(crate) struct Applicant {
    pub name: Identity,
    /// The machine's verified host key, or why its attestation failed.
    pub key: Result<MachineKey, AttestationError>,
    pub invitation: Option<InvitationDigest>,
    /// The server's record says that it was sent a reprovision request.
    pub is_reprovisioned: bool,
}

/// Why a machine is admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdmittedAs {
    /// The machine has the key to which the name is bound.
    Owner,
    /// The server is being reprovisioned, an operator has accepted it, or the settings let anyone take a new name.
    Permitted,
    /// The machine presented a valid invitation. Only this counts as a use of the invitation.
    Invited,
}

/// Why a machine waits for an operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PendingReason {
    #[error("the name is bound to the host key {0}, but this machine has a different host key")]
    OtherKey(MachineKey),
    #[error("the name is bound to the host key {0}, and {1}")]
    Unproven(MachineKey, AttestationError),
    /// Contains the expiry of that server's credentials.
    #[error(
        "the name belongs to a server that has been in service{}, and this may be another machine",
        .0.map_or_default(|expires| format!(" and has credentials until {}", rfc3339(expires)))
    )]
    Reserved(Option<i64>),
    #[error(
        "this machine would be given the identity {0}, which belongs to another machine: run \
        `accept` for that name to give it to this machine, or `remove` to decommission the other one"
    )]
    ServesAsOther(Identity),
    #[error("the name is new, and {0}")]
    NoAttestation(AttestationError),
    #[error("the name is new, and this machine presented no invitation (join token)")]
    NotInvited,
    #[error("this machine's invitation is unknown, or expired long ago")]
    UnknownInvitation,
    #[error("this machine's invitation was canceled")]
    Cancelled,
    #[error("this machine's invitation expired at {}", rfc3339(*.0))]
    Expired(i64),
    #[error("this machine's invitation has no uses left")]
    UsedUp,
    #[error("this machine's invitation is only valid for {0}")]
    OtherNames(String),
    // `decide` never returns this. `Admissions` does, when its store has no room for another name.
    #[error("the limit on the number of admitted names has been reached")]
    Full,
}

impl PendingReason {
    /// Whether the name is bound or reserved, so that the pending machine may be one of the deployment's own servers.
    pub const fn is_bound(&self) -> bool {
        matches!(self, Self::OtherKey(_) | Self::Unproven(..) | Self::Reserved(_) | Self::ServesAsOther(_))
    }
}

impl NameInvitation {
    /// Checks whether the invitation admits a machine with this name now.
    pub(super) fn check(&self, name: &Identity, now: i64) -> Result<(), PendingReason> {
        if self.is_cancelled {
            return Err(PendingReason::Cancelled);
        }
        if self.expires <= now {
            return Err(PendingReason::Expired(self.expires));
        }
        if !name.matches(&self.pattern) {
            return Err(PendingReason::OtherNames(self.pattern.clone()));
        }
        if self.used >= self.uses {
            return Err(PendingReason::UsedUp);
        }

        Ok(())
    }
}

impl Applicant {
    /// Predicts the labels with which the machine would be admitted if it were reprovisioned. `serves_as` is the
    /// name that its new configuration gives it, with the binding of that name.
    pub(crate) fn predict_readmission(
        &self,
        settings: &AdmissionSettings,
        binding: NameBinding,
        serves_as: Option<(&Identity, NameBinding)>,
    ) -> Result<Labels, PendingReason> {
        let binding = NameBinding { is_reprovisioned: true, ..binding };
        // The latest possible time makes sure that the result doesn't rely on `open_until`.
        self.decide(settings, &binding, None, i64::MAX)?;

        // The new name must be unbound, or bound to the key that this machine has attested.
        if let Some((name, other)) = serves_as {
            super::reject_other_key(&other, self).map_err(|_| PendingReason::ServesAsOther(name.clone()))?;
        }
        Ok(binding.labels)
    }

    /// Decides whether the machine gets its name, as in the table in docs/admission.md.
    ///
    /// `binding` belongs to that name. `invitation` has the stored terms of the invitation that the machine presents,
    /// and is `None` if it presents none or an unknown one.
    pub(super) fn decide(
        &self,
        settings: &AdmissionSettings,
        binding: &NameBinding,
        invitation: Option<&NameInvitation>,
        now: i64,
    ) -> Result<AdmittedAs, PendingReason> {
        let admits_anyone = settings.new == NewNames::Anyone;
        let needs_no_attestation = admits_anyone && settings.machine_keys == AttestationRequirement::Optional;
        // Both the server's record and the authenticated binding must say that a reprovision request was sent.
        let is_reprovisioning = self.is_reprovisioned && binding.is_reprovisioned;
        let is_accepted = now < binding.open_until;

        match (&binding.key, &self.key) {
            (Some(bound), Ok(shown)) if bound == shown => Ok(AdmittedAs::Owner),
            (Some(bound), Ok(_)) => Err(PendingReason::OtherKey(bound.clone())),
            (Some(bound), Err(error)) => Err(PendingReason::Unproven(bound.clone(), error.clone())),
            // The name is unbound from here on. A server that we have reprovisioned was in service under it, and needs
            // neither an attestation nor an invitation to return.
            (None, _) if is_reprovisioning || is_accepted => Ok(AdmittedAs::Permitted),
            (None, Err(_)) if needs_no_attestation => Ok(AdmittedAs::Permitted),
            (None, Err(error)) => Err(PendingReason::NoAttestation(error.clone())),
            // A valid invitation counts as used even if the settings admit anyone.
            (None, Ok(_)) => match self.check_invitation(invitation, now) {
                Ok(()) => Ok(AdmittedAs::Invited),
                Err(_) if admits_anyone => Ok(AdmittedAs::Permitted),
                Err(reason) => Err(reason),
            },
        }
    }

    fn check_invitation(&self, stored: Option<&NameInvitation>, now: i64) -> Result<(), PendingReason> {
        match stored {
            Some(invitation) => invitation.check(&self.name, now),
            None if self.invitation.is_some() => Err(PendingReason::UnknownInvitation),
            None => Err(PendingReason::NotInvited),
        }
    }
}
