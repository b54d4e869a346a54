//! Tells staging about a server that may have been rescued.
//!
//! Staging compares the old reply with the new one, so that the mistake that has locked the server out isn't
//! simply sent again. Each reply is summarized in an encrypted snapshot.

use quartermaster_proto::helper::HelperReply;

use super::cycle::Cycle;
use crate::model::CycleError;
use crate::rollout::PlannedChange;
use crate::snapshot::SealedSnapshot;

/// The script for rescues does nothing on a server without this setting.
const STATUS_FILE: &str = "plugin.choria.status_file_path";

impl Cycle {
    /// Adds the rescue to the planned change, and fails this attempt to provision the server if the reply
    /// would only lock it out again.
    pub(super) fn examine_return(
        &self,
        reply: &HelperReply,
        change: &mut PlannedChange,
    ) -> Result<(), CycleError> {
        if !reply.configuration.contains_key(STATUS_FILE) {
            return Ok(());
        }

        let rollout = &self.context.rollout;
        // The rehearser, which makes dry runs from snapshots, has their keys.
        let open = |sealed: &SealedSnapshot| {
            rollout.outlook.rehearser_for_records()?.keys().open(&self.identity, sealed)
        };
        let differs = |old: &SealedSnapshot, new: &SealedSnapshot| match (open(old), open(new)) {
            (Some(old), Some(new)) => old.sent != new.sent,
            // A reply only counts as corrected if that can be seen.
            _ => false,
        };

        let examined = rollout.staging.examine_return(&self.identity, change, differs);
        change.rescue = examined.map_err(|withheld| CycleError::UnfitReply(withheld.to_string()))?;
        Ok(())
    }
}
