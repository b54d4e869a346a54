//! The values that admission stores: one for each server name, each invitation (join token) and each removed host
//! key. `store.rs` writes them as JSON to the local journal and to the bucket that the instances of a cluster
//! share.
//!
//! Choria cannot revoke credentials, so a machine that loses its name may keep running under that name. The name's
//! entry therefore remembers the machine: as a [`Vacancy`] until the next machine is admitted, and then as part of
//! a [`Successor`].

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{MachineKey, MachineMark};
use serde::{Deserialize, Serialize};

use super::decision::{NameBinding, NameInvitation};

/// The format in which values are written. Stored values of format 2 have a subset of its fields.
pub(super) const FORMAT: u64 = 3;
/// How long an invitation or a reservation is kept after its expiry, in seconds. Machines with the invitation get a
/// clear reason meanwhile.
const KEEP_EXPIRED: i64 = 7 * 86_400;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(super) enum AdmissionValue {
    Name(NameEntry),
    Invitation(InvitationEntry),
    /// The host key of a machine that an operator has removed. The key is blocked while `removal` is set.
    ///
    /// When the block is lifted, the entry stays, so that an outdated copy of the entry cannot block the key again.
    Key {
        /// `None` once the block is lifted.
        removal: Option<Removal>,
    },
    /// A host key whose entry in the journal can't be read. It counts as revoked.
    #[serde(skip)]
    UnreadableKey,
}

/// Which machine owns a name, and which machines owned it before.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NameEntry {
    /// The host key to which the name is bound, or until when any machine may take the name.
    #[serde(flatten)]
    pub binding: NameBinding,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vacancy: Option<Box<Vacancy>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub successor: Option<Box<Successor>>,
    /// The machine's other name, if its configuration has renamed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alias: Option<Identity>,
    /// Set if the owner is ephemeral: the name in the owner's spelling, whose case may differ from the store key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ephemeral: Option<Identity>,
    /// Set when a name is freed without a vacancy: the time at which the entry is deleted, in Unix seconds. Until then,
    /// the empty entry tells other instances that the name is free.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_until: Option<i64>,
    /// Set once a server has been confirmed under the name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
}

/// What keeps the name of a confirmed server from going to another machine. Times are Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Protection {
    /// When the server's latest confirmed snapshot was taken. Earlier snapshots no longer change the entry.
    pub configured: i64,
    /// When the server's credentials expire, which frees a name that is not bound. `None` if they never do.
    pub expires: Option<i64>,
    /// The reprovision request that opens a name that is not bound, until the server is confirmed again.
    pub request: Option<ReprovisionNote>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReprovisionNote {
    pub at: i64,
    /// The server has replied that it accepts the request, or an attempt has configured it since.
    pub is_accepted: bool,
}

/// Records that a machine has lost the name, and that no machine was admitted since. Any server that runs under the
/// name is therefore the former owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Vacancy {
    /// The former owner's host key. `None` if the name was not bound.
    pub key: Option<MachineKey>,
    /// `None` if the machine lost the name because an operator gave the name to another machine with `accept`.
    pub removal: Option<Removal>,
}

/// The name has passed to another machine, and earlier ones may still run under it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Successor {
    /// When the new owner was admitted, in Unix seconds. Older tokens belong to other machines.
    pub since: i64,
    /// A piece of the new owner's host key that appears in its Choria facts. Requests filter on this fact to
    /// exclude the earlier machines. `None` if the running server lacks the fact.
    pub mark: Option<MachineMark>,
    /// The latest removal of an earlier machine.
    pub removal: Option<Removal>,
}

/// An operator's removal of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Removal {
    pub name: Identity,
    pub key: Option<MachineKey>,
    /// Time of the removal, in Unix milliseconds.
    pub at_ms: i64,
    /// The operator who removed the machine. `why` is the reason that they gave.
    pub by: String,
    pub why: String,
    /// True if not even a new invitation admits the machine again.
    pub is_revoked: bool,
    /// Expiry of the machine's token or certificate, in Unix seconds.
    pub expires: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct InvitationEntry {
    #[serde(flatten)]
    pub terms: NameInvitation,
    /// Creation time, in Unix milliseconds. Earlier releases did not store this field, so their invitations have 0
    /// and count as older than all removals.
    pub created_ms: i64,
    /// Machines that use this invitation are ephemeral: they lose their names when they stop responding for long.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_ephemeral: bool,
}

impl AdmissionValue {
    /// Whether the value has expired and can be deleted. `now` is in Unix seconds.
    pub(crate) fn is_expired(&self, now: i64) -> bool {
        match self {
            Self::Name(entry) => {
                entry.kept_until.or_else(|| entry.reserved_until()).is_some_and(|until| until < now)
            }
            Self::Invitation(invitation) => invitation.terms.expires.saturating_add(KEEP_EXPIRED) < now,
            Self::Key { .. } | Self::UnreadableKey => false,
        }
    }
}

impl NameEntry {
    /// The stored entry, or an empty one, as the starting point for a change. Clears `kept_until`, because a name
    /// that is used again must not be deleted.
    pub(super) fn of(value: Option<&AdmissionValue>) -> Self {
        match value {
            Some(AdmissionValue::Name(entry)) => Self { kept_until: None, ..entry.clone() },
            _ => Self::default(),
        }
    }

    /// When an entry that only reserves its name can be deleted.
    fn reserved_until(&self) -> Option<i64> {
        let expires = self.protection?.expires?;
        let only_reserves = *self == Self { protection: self.protection, ..Self::default() };
        only_reserves.then(|| expires.saturating_add(KEEP_EXPIRED))
    }

    /// The removal of the last owner, if no machine was admitted since.
    pub(super) fn removal(&self) -> Option<&Removal> {
        self.vacancy.as_ref()?.removal.as_ref()
    }

    /// The latest removal after which another machine was admitted.
    pub(crate) fn earlier_removal(&self) -> Option<&Removal> {
        self.successor.as_ref()?.removal.as_ref()
    }

    /// Whether the name is bound to a host key, or an operator has run `accept --without-key`, which lets any machine
    /// take the name until `open_until`.
    pub(crate) const fn is_assigned(&self, now: i64) -> bool {
        self.binding.key.is_some() || now < self.binding.open_until
    }

    /// Whether the owner was removed, and the name has not been assigned to any machine since.
    pub(super) fn is_removed(&self, now: i64) -> bool {
        self.removal().is_some() && !self.is_assigned(now)
    }
}

pub(super) const fn as_invitation(value: Option<&AdmissionValue>) -> Option<&InvitationEntry> {
    if let Some(AdmissionValue::Invitation(invitation)) = value { Some(invitation) } else { None }
}
