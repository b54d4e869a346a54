//! Handles a server in provisioning mode that has the name of a running server, as a cloned machine does.
//!
//! `Attempt::provision` starts the check first, so that its ping runs alongside the first requests, and awaits the result
//! before the helper runs. `scan` sends the ping over the fleet connection, and turns an answer into the
//! action that the operator has configured for duplicates: provision the machine anyway, let it wait in provisioning
//! mode, or shut it down. If the name may be that of a running server and the ping can't be sent, the attempt fails
//! instead of assuming that the name is free.

use super::attempt::{Attempt, AttemptStop};
use crate::model::{AttemptError, Step};
use crate::scan::duplicates::{DuplicateAction, DuplicateCheck};

impl Attempt {
    /// Starts to look for a running server with the same name.
    pub(super) fn start_duplicate_check(&self) -> DuplicateCheck {
        self.context.tracker.fleet_scan.check_duplicate(&self.identity)
    }

    /// Ends the attempt if a running server has the same name, unless the settings allow that.
    pub(super) async fn refuse_duplicate(&mut self, check: DuplicateCheck) -> Result<(), AttemptStop> {
        match self.unless_stopped(check.action()).await? {
            DuplicateAction::Provision => Ok(()),
            DuplicateAction::Wait => Err(AttemptError::Duplicate.into()),
            DuplicateAction::Unknown => {
                let reason =
                    "the fleet connection cannot check whether a running server has the same name".to_owned();
                // The failure is reported for the helper, which is the step that would come next.
                Err(AttemptError::Connection { step: Step::Helper, reason, may_have_arrived: false }.into())
            }
            DuplicateAction::ShutDown => {
                // A successful shutdown ends the attempt too, so its outcome is returned as an `AttemptStop`.
                Err(self.shutdown("a running server has the same name").await?.into())
            }
        }
    }
}
