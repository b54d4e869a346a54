//! What a record keeps of a server that got its last reply again, because its renewal had no new one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::rollout::time::UnixMillis;

/// The delay after each failed renewal in a row, as a multiple of `staging.confirm_within`. After the last of
/// them, only a change leads to another.
const DELAYS: [u32; 3] = [1, 4, LONGEST_DELAY];
const LONGEST_DELAY: u32 = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PutBack {
    /// Why there was no new reply.
    pub cause: String,
    pub at: UnixMillis,
    /// The revision that has failed.
    pub revision: String,
    /// How often it was put back since that revision began, or since an operator asked for it.
    pub times: usize,
}

/// What may have cured the cause.
#[derive(Debug, Clone, Copy)]
pub struct SiteChanges<'a> {
    pub revision: &'a str,
    /// When an operator last released the brakes.
    pub resumed: UnixMillis,
    /// When the table of the rules or our keys last changed.
    pub data_changed: UnixMillis,
}

impl PutBack {
    /// The failures so far that count against the retries.
    pub fn failures(&self, site: SiteChanges<'_>) -> usize {
        if self.revision == site.revision && self.at >= site.resumed { self.times } else { 0 }
    }

    /// When the server may be called again. `None` if something has to change first.
    pub fn retry_at(&self, site: SiteChanges<'_>, confirm_within: Duration) -> Option<UnixMillis> {
        let Some(retries) = self.failures(site).checked_sub(1) else { return Some(UnixMillis::default()) };

        // A table may be exported every minute, and each attempt restarts the server.
        let after_new_data = (site.data_changed > self.at).then_some(LONGEST_DELAY);
        let factor = DELAYS.get(retries).copied().or(after_new_data)?;
        Some(self.at + confirm_within * factor)
    }
}
