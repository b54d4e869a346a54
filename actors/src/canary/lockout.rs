//! Recognizes servers that were locked out, and that the rescue script has returned to provisioning mode (see
//! docs/rescue.md). `rescue.rs` uses this to count the lockout against the configuration that caused it.
//!
//! The script runs on the server, and acts if Choria can't connect with its configuration or its credentials. A
//! server doesn't say why it is in provisioning mode, so the cause is inferred from its record, and a manual reset
//! looks like a rescue. A server that we have reprovisioned or shut down ourselves never counts as rescued.

use std::time::Duration;

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};

use crate::servers::failure::RecordFailureKind;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::time::UnixMillis;

/// The shortest time that a rescue takes. A server that is back sooner, and was not missed meanwhile, was not locked
/// out.
const MIN_RESCUE_TIME: Duration = Duration::from_mins(5);
/// A server that was last seen this soon after its provisioning began may have crashed on its configuration.
const CRASHES_WITHIN: Duration = Duration::from_mins(2);
/// The script has rescued such a server by then, even with its longest backoff.
const RETURNS_WITHIN: Duration = Duration::from_hours(3);

named_enum! {
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum RescueCause {
        /// The server did not come into service with its last configuration, or stopped responding soon afterwards.
        Configuration = "configuration",
        /// The server's token or certificate had expired.
        Expired = "expired",
    }
}

impl RescueCause {
    /// The message for operators. It says what was observed, because the server may have no rescue script.
    pub(crate) const fn note(self) -> &'static str {
        match self {
            Self::Configuration => {
                "the server went missing after its last configuration, and entered provisioning mode without a \
                 reprovision request"
            }
            Self::Expired => {
                "the server's credentials had expired, and it entered provisioning mode without a reprovision request"
            }
        }
    }

    /// Like [`Self::note`], once the server is in service again.
    pub(crate) const fn recovery_note(self) -> &'static str {
        match self {
            Self::Configuration => {
                "recovered, no action needed: the server stopped answering after an earlier configuration, then \
                 reappeared in provisioning mode and was provisioned again"
            }
            Self::Expired => {
                "recovered, no action needed: the server's credentials had expired, then it reappeared in \
                 provisioning mode and was provisioned again"
            }
        }
    }
}

/// The rescue that has led to a provisioning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerRescue {
    pub cause: RescueCause,
    /// The server gets the configuration that has locked it out once more.
    pub is_repetition: bool,
    /// Until the server is in service, it still counts as lost for this revision of the rules or the helper, so that
    /// its return doesn't end a pause of provisioning.
    #[serde(rename = "is_counted")]
    pub still_counts_as_lost: bool,
}

impl ServerRecord {
    /// What the server was rescued from, given that it is in provisioning mode now. `is_silent` means that it did not
    /// answer the last fleet scan.
    pub(crate) fn rescue_cause(&self, is_silent: bool, now: UnixMillis) -> Option<RescueCause> {
        // We have sent it into provisioning mode or shut it down ourselves, so it was not locked out.
        if self.is_reprovisioning() || self.is_retired() {
            return None;
        }

        let was_missed = match (self.phase(), self.failure_kind) {
            // The server did not answer in time after we configured it, or this rescue has been noted before.
            (RecordPhase::Lost, Some(RecordFailureKind::NoAnswer | RecordFailureKind::Rescued)) => true,
            // If `confirm_within` gives servers a long time to come up, the script can act before we miss the server.
            // Its record then still says `Restarting`, or became `Lost` with the kind `Other` when the server was found
            // in provisioning mode again. In both cases, the length of its silence tells whether it had left.
            (RecordPhase::Restarting, _) => now.since(self.last_seen) >= MIN_RESCUE_TIME,
            (RecordPhase::Lost, Some(RecordFailureKind::Other)) => {
                self.phase_since.since(self.last_seen) >= MIN_RESCUE_TIME
            }
            // The server came into service, and has not responded since: for a short time, or for long (`Absent`).
            (RecordPhase::Serving, _) => is_silent && self.has_served_briefly(now),
            (RecordPhase::Absent, _) => self.has_served_briefly(now),
            _ => false,
        };
        // Without a provisioning in the record, there is no configuration of ours to blame.
        if was_missed && self.provisioning.is_some() {
            return Some(RescueCause::Configuration);
        }

        let has_expired = self.credential.has_expired(now.seconds());
        has_expired.then_some(RescueCause::Expired)
    }

    /// Whether the server stopped responding right after its provisioning, and has been missing for as long as a rescue
    /// takes.
    fn has_served_briefly(&self, now: UnixMillis) -> bool {
        let Some(provisioning) = &self.provisioning else { return false };

        let has_expired = self.credential.has_expired(now.seconds());
        let ended_at_once = self.last_seen.since(provisioning.started) < CRASHES_WITHIN;
        let missing_for = now.since(self.last_seen);
        ended_at_once && !has_expired && (MIN_RESCUE_TIME..RETURNS_WITHIN).contains(&missing_for)
    }

    /// The rescue that has led to the server's latest provisioning.
    pub(crate) fn rescue(&self) -> Option<ServerRescue> {
        self.provisioning.as_ref()?.rescue
    }
}
