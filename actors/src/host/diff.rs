//! Works out what a renewal changes in a server's configuration, and keeps an emergency renewal from sending a change
//! that has locked other servers out.
//!
//! An emergency renewal reprovisions a server whose credentials are about to expire, even while renewal is stopped. The
//! failure limit doesn't protect such a server, so `canary_slot.rs` asks here just before it records the change.
//!
//! For example, a renewal gives servers a new broker address. If another server has failed with that change, it is
//! *known bad*, and the attempt fails. If the change is still untested and other servers are trying it (*slow start*),
//! the attempt waits a limited time for their result.

use std::time::Duration;

use quartermaster_proto::helper::HelperReply;
use tokio::time::{Instant, sleep};

use super::attempt::{Attempt, AttemptStop};
use crate::model::AttemptError;
use crate::renewal::diffs::ReplyDiff;
use crate::renewal::returned::DiffRefusal;
use crate::snapshot::{SentParts, Signer};

/// How long a server waits for the result of those ahead of it. A good one is confirmed within seconds.
const FIRST_RESULT_WITHIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Attempt {
    /// What the new configuration changes. `None` unless the server is being renewed.
    pub(super) fn diff_of(&self, reply: &HelperReply, token: Option<&str>) -> Option<ReplyDiff> {
        // Renewal compares these with the parts in the server's snapshot.
        let parts = || {
            let mut parts = SentParts::of(reply);
            parts.set_signer(token.and_then(Signer::of_token));
            parts
        };
        self.context.tracker.renewal.diff_of(&self.identity, parts)
    }

    /// Waits until the server may get this change, and fails if renewal refuses it.
    ///
    /// Renewal only refuses in an emergency renewal that no operator has forced. A refusal is reported as an unusable
    /// configuration.
    pub(super) async fn admit_change(&self, diff: &ReplyDiff, revision: &str) -> Result<(), AttemptStop> {
        let renewal = &self.context.tracker.renewal;
        let deadline = Instant::now() + FIRST_RESULT_WITHIN;
        loop {
            match renewal.admit_change(&self.identity, diff, revision) {
                Ok(()) => return Ok(()),
                Err(DiffRefusal::SlowStart(_)) if Instant::now() < deadline => {
                    self.unless_stopped(sleep(POLL_INTERVAL)).await?;
                }
                Err(refusal) => return Err(AttemptError::UnusableConfiguration(refusal.to_string()).into()),
            }
        }
    }
}
