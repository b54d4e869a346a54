//! Handles a server in provisioning mode that has the name of a running server, as a cloned machine does.
//!
//! `Cycle::provision` starts the check first, so that its ping runs alongside the first requests, and awaits the
//! result before the helper runs. The fleet scan applies the configured policy. If the result is unknown, the attempt
//! fails: the name is never assumed to be free.

use super::cycle::{Cycle, CycleStop};
use crate::model::{CycleError, Step};
use crate::rollout::{DuplicateAction, DuplicateCheck};

impl Cycle {
    /// Starts to look for a running server with the same name.
    pub(super) fn start_duplicate_check(&self) -> DuplicateCheck {
        self.context.rollout.fleet_scan.check_duplicate(&self.identity)
    }

    /// Ends the attempt if a running server has the same name, unless the settings allow that.
    pub(super) async fn refuse_duplicate(&mut self, check: DuplicateCheck) -> Result<(), CycleStop> {
        match self.unless_stopped(check.action()).await? {
            DuplicateAction::Provision => Ok(()),
            DuplicateAction::Wait => Err(CycleError::Duplicate.into()),
            DuplicateAction::Unknown => {
                let reason =
                    "the fleet connection cannot check whether a running server has the same name".to_owned();
                Err(CycleError::Connection { step: Step::Helper, reason, may_have_arrived: false }.into())
            }
            DuplicateAction::ShutDown => {
                Err(self.shutdown("a running server has the same name").await?.into())
            }
        }
    }
}
