//! Says why we have taken a server out of service, and which record to restore if our request has no effect.
//!
//! [`OutOfService`] is a field of every `ServerRecord`, and `record/events.rs` makes its transitions. Only the part in
//! `StoredOutOfService` is stored, because earlier releases share the records. In particular, `before` is usually only
//! known to the process that began the provisioning.
//!
//! A renewal passes through these values:
//!
//! 1. `ReprovisionSent`: `before` is the record of the server in service, for the case that it refuses the request.
//! 2. `InAttempt`: `before` is the record of step 1, for the case that the attempt sends no configuration. With
//!    `stores_before`, other processes read this value as `Reconfigured`, with that record in `reprovision`.
//! 3. `Reconfigured`, while the server restarts, and `No` once it is in service.

use serde::{Deserialize, Serialize};

use super::record::ServerRecord;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredOutOfService", into = "StoredOutOfService")]
pub(crate) enum OutOfService {
    /// The server is in service, is new, or is missing through no request of ours.
    #[default]
    No,
    /// The server was told to upgrade Choria, and not as part of a renewal.
    Updating,
    /// The server was sent a reprovision request, and has not been configured since. Only the process that sent the
    /// request knows the record from `before` it.
    ReprovisionSent { before: Option<Box<ServerRecord>> },
    /// A provisioning attempt of this process is configuring the server. With `stores_before`, the record from
    /// `before` the attempt is stored, so that another process can still roll the server back.
    InAttempt { before: Box<ServerRecord>, stores_before: bool },
    /// The server may have been configured since its reprovision request, and is not in service yet. `reprovision` is
    /// the record as of that request, which is kept until the server is told to restart.
    Reconfigured { reprovision: Option<Box<ServerRecord>> },
}

impl OutOfService {
    /// The record to restore if the request or the attempt has no effect. `None` unless this process has made it.
    pub(super) fn before(&self) -> Option<&ServerRecord> {
        match self {
            Self::ReprovisionSent { before: Some(before) } | Self::InAttempt { before, .. } => Some(before),
            _ => None,
        }
    }

    pub(super) fn before_mut(&mut self) -> Option<&mut ServerRecord> {
        match self {
            Self::ReprovisionSent { before: Some(before) } | Self::InAttempt { before, .. } => Some(before),
            _ => None,
        }
    }

    /// The value that another process would read from storage, without what only this process knows.
    pub(super) fn as_stored(&self) -> Self {
        StoredOutOfService::from(self.clone()).into()
    }

    /// The value with which the record's next phase begins, unless the event sets another. Only the fact that a
    /// reprovision request was sent carries over, because it holds until the server is configured or in service.
    pub(super) const fn in_next_phase(&self) -> Self {
        if matches!(self, Self::ReprovisionSent { .. }) {
            Self::ReprovisionSent { before: None }
        } else {
            Self::No
        }
    }
}

/// The stored fields, which all releases share. `ServerRecord::with_derived_out_of_service` derives the other variants
/// from the record's phase and provisioning.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredOutOfService {
    /// A reprovision request was sent, and the server has not been configured since.
    #[serde(rename = "called_back", skip_serializing_if = "std::ops::Not::not")]
    reprovision_sent: bool,
    /// The record as of the reprovision request, with the snapshot to which the server can be rolled back.
    #[serde(rename = "call", skip_serializing_if = "Option::is_none")]
    reprovision: Option<Box<ServerRecord>>,
}

impl From<OutOfService> for StoredOutOfService {
    fn from(out_of_service: OutOfService) -> Self {
        let reprovision_sent = matches!(out_of_service, OutOfService::ReprovisionSent { .. });
        let reprovision = match out_of_service {
            OutOfService::InAttempt { before, stores_before } => stores_before.then_some(before),
            OutOfService::Reconfigured { reprovision } => reprovision,
            OutOfService::No | OutOfService::Updating | OutOfService::ReprovisionSent { .. } => None,
        };
        Self { reprovision_sent, reprovision }
    }
}

impl From<StoredOutOfService> for OutOfService {
    fn from(stored: StoredOutOfService) -> Self {
        match stored {
            StoredOutOfService { reprovision_sent: true, .. } => Self::ReprovisionSent { before: None },
            StoredOutOfService { reprovision: None, .. } => Self::No,
            StoredOutOfService { reprovision, .. } => Self::Reconfigured { reprovision },
        }
    }
}
