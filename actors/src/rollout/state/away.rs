//! Why a server is out of service by our order, and which record it goes back to if that order has no effect.

use serde::{Deserialize, Serialize};

use super::record::ServerRecord;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredAway", into = "StoredAway")]
pub enum Away {
    /// It serves, is new, or is gone for another reason.
    #[default]
    No,
    /// It was told to update itself, and not in the course of a renewal.
    Updating,
    /// It was called back, and has not been configured since. Only the process that has called it knows `before`.
    Called { before: Option<Box<ServerRecord>> },
    /// A cycle of this process is configuring it. If that `keeps_call`, `before` is stored, so that another
    /// process can still put the server back.
    InCycle { before: Box<ServerRecord>, keeps_call: bool },
    /// It may have been configured since its call, and has not served yet. The record of the `call` stays until
    /// the server is told to restart.
    Reconfigured { call: Option<Box<ServerRecord>> },
}

impl Away {
    /// The record to go back to, if this process is making the change.
    pub(super) fn before(&self) -> Option<&ServerRecord> {
        match self {
            Self::Called { before: Some(before) } | Self::InCycle { before, .. } => Some(before),
            _ => None,
        }
    }

    pub(super) fn before_mut(&mut self) -> Option<&mut ServerRecord> {
        match self {
            Self::Called { before: Some(before) } | Self::InCycle { before, .. } => Some(before),
            _ => None,
        }
    }

    /// What another process would read.
    pub(super) fn as_stored(&self) -> Self {
        StoredAway::from(self.clone()).into()
    }

    /// What is left when a phase ends: a call holds until the server is configured or serves.
    pub(super) const fn in_next_phase(&self) -> Self {
        if matches!(self, Self::Called { .. }) { Self::Called { before: None } } else { Self::No }
    }
}

/// The members that instances of all versions share. `ServerRecord::settled` derives the rest from phase and change.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredAway {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    called_back: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    call: Option<Box<ServerRecord>>,
}

impl From<Away> for StoredAway {
    fn from(away: Away) -> Self {
        let called_back = matches!(away, Away::Called { .. });
        let call = match away {
            Away::InCycle { before, keeps_call } => keeps_call.then_some(before),
            Away::Reconfigured { call } => call,
            Away::No | Away::Updating | Away::Called { .. } => None,
        };
        Self { called_back, call }
    }
}

impl From<StoredAway> for Away {
    fn from(stored: StoredAway) -> Self {
        match stored {
            StoredAway { called_back: true, .. } => Self::Called { before: None },
            StoredAway { call: None, .. } => Self::No,
            StoredAway { call, .. } => Self::Reconfigured { call },
        }
    }
}
