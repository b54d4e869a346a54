//! What a server's record keeps about a renewal rollback, and when the renewal is retried.
//!
//! A server is rolled back to its previous configuration if its renewal produces no new one. `rollback_target.rs`
//! creates the `Rollback`, and `decision.rs` asks it for the time of the retry. Each retry restarts the server, so
//! there are only three, with exponential backoff. After that, something has to change first (see [`RetryTriggers`]).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::NetworkName;
use crate::servers::time::UnixMillis;

/// The delay after each rollback in a row, as a multiple of `staging.confirm_within`. After the last of them, a retry
/// needs one of the [`RetryTriggers`] or an operator's request.
const DELAYS: [u32; 3] = [1, 4, LONGEST_DELAY];
const LONGEST_DELAY: u32 = 16;

/// The latest rollback of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Rollback {
    /// Why the renewal produced no new configuration.
    pub cause: String,
    pub at: UnixMillis,
    /// The revision that has failed.
    pub revision: String,
    /// How often the server was rolled back since that revision began, or since an operator's last request.
    pub times: usize,
    /// The server was to move to this network, which was unreachable. That says nothing about other servers. The renewal
    /// is retried once the network is back, and its retries never run out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable_network: Option<NetworkName>,
}

/// The changes in the deployment that may have fixed the cause of a rollback, and so allow another retry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryTriggers<'a> {
    /// The latest revision of helper and configuration.
    pub revision: &'a str,
    /// When an operator last ran `resume`.
    pub resumed_at: UnixMillis,
    /// When the rules' lookup table or our keys last changed.
    pub data_changed: UnixMillis,
}

impl Rollback {
    /// The number of rollbacks that count against the retries. A new revision or `resume` resets it.
    pub(crate) fn failures(&self, triggers: RetryTriggers<'_>) -> usize {
        if self.revision == triggers.revision && self.at >= triggers.resumed_at { self.times } else { 0 }
    }

    /// When the server may be reprovisioned again. `None` if something has to change first.
    pub(crate) fn retry_at(
        &self,
        triggers: RetryTriggers<'_>,
        confirm_within: Duration,
    ) -> Option<UnixMillis> {
        // Without a rollback that counts, the retry time is the start of the epoch, which means at once.
        let Some(retries) = self.failures(triggers).checked_sub(1) else {
            return Some(UnixMillis::default());
        };

        // New data gets the longest delay, because a table may be exported every minute, and each attempt restarts
        // the server.
        let may_continue = triggers.data_changed > self.at || self.unreachable_network.is_some();
        let after_last = may_continue.then_some(LONGEST_DELAY);
        let factor = DELAYS.get(retries).copied().or(after_last)?;
        Some(self.at + confirm_within * factor)
    }
}
