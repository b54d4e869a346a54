//! Keeps a reply from a called server if other servers were lost with what it changes.

use std::time::Duration;

use quartermaster_proto::helper::HelperReply;
use tokio::time::{Instant, sleep};

use super::cycle::{Cycle, CycleStop};
use crate::model::CycleError;
use crate::rollout::{DiffRefusal, ReplyDiff};
use crate::snapshot::{SentParts, Signer};

/// How long a server waits for the first result of its diff. A good one is confirmed within seconds.
const FIRST_RESULT_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(500);

impl Cycle {
    /// What the reply changes, once the server may get that. `None` unless it is being renewed.
    pub(super) async fn admitted_diff(
        &self,
        reply: &HelperReply,
        token: Option<&str>,
        revision: &str,
    ) -> Result<Option<ReplyDiff>, CycleStop> {
        let renewal = &self.context.rollout.renewal;
        let parts = || {
            let mut parts = SentParts::of(reply);
            parts.set_signer(token.and_then(Signer::of_token));
            parts
        };
        let Some(diff) = renewal.diff_of(&self.identity, parts) else { return Ok(None) };

        let deadline = Instant::now() + FIRST_RESULT_WITHIN;
        loop {
            match renewal.admit_diff(&self.identity, &diff, revision) {
                Ok(()) => return Ok(Some(diff)),
                Err(DiffRefusal::Full(_)) if Instant::now() < deadline => {
                    self.unless_stopped(sleep(LOOK_EVERY)).await?;
                }
                Err(refusal) => return Err(CycleError::UnfitReply(refusal.to_string()).into()),
            }
        }
    }
}
