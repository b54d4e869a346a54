//! Tells staging about a server that may have been rescued.

use quartermaster_proto::helper::HelperReply;

use super::cycle::Cycle;
use crate::model::CycleError;
use crate::rollout::PlannedChange;
use crate::snapshot::SealedSnapshot;

/// The script for rescues does nothing on a server without this setting.
const STATUS_FILE: &str = "plugin.choria.status_file_path";

impl Cycle {
    /// Adds the rescue to the change, and ends the cycle if this reply would only lock the server out again.
    pub(super) fn examine_return(
        &self,
        reply: &HelperReply,
        change: &mut PlannedChange,
    ) -> Result<(), CycleError> {
        if !reply.configuration.contains_key(STATUS_FILE) {
            return Ok(());
        }

        let rollout = &self.context.rollout;
        let open = |sealed: &SealedSnapshot| {
            rollout.outlook.rehearser_for_records()?.keys().open(&self.identity, sealed)
        };
        let differs = |old: &SealedSnapshot, new: &SealedSnapshot| {
            open(old).zip(open(new)).is_some_and(|(old, new)| old.sent != new.sent)
        };

        let examined = rollout.staging.examine_return(&self.identity, change, differs);
        change.rescue = examined.map_err(|withheld| CycleError::UnfitReply(withheld.to_string()))?;
        Ok(())
    }
}
