//! Keeps a configuration that has locked a server out from being sent to it again and again.
//!
//! In a *rescue*, a script on the machine returns a locked-out server to provisioning mode. `canary_slot.rs` asks here
//! before it records a change. For example:
//!
//! 1. A server is locked out by its configuration, and is rescued.
//! 2. It gets the same configuration once more, and is locked out and rescued again.
//! 3. The next attempt fails here, and the server stays in provisioning mode. That ends when the configuration is
//!    corrected, when an operator runs `resume`, or after a delay.
//!
//! The canary rollout keeps that history and decides. This file supplies the comparison of the old and the new
//! configuration, which counts the new one as corrected only if both snapshots can be decrypted and differ.

use quartermaster_proto::helper::HelperReply;

use super::attempt::Attempt;
use crate::model::AttemptError;
use crate::servers::PlannedProvisioning;
use crate::snapshot::SealedSnapshot;

/// The script for rescues does nothing on a server without this setting.
const STATUS_FILE_SETTING: &str = "plugin.choria.status_file_path";

impl Attempt {
    /// Adds a rescue, if there was one, to the planned change. Fails the attempt if the configuration would only lock
    /// the server out again.
    pub(super) fn check_rescue(
        &self,
        reply: &HelperReply,
        change: &mut PlannedProvisioning,
    ) -> Result<(), AttemptError> {
        if !reply.configuration.contains_key(STATUS_FILE_SETTING) {
            return Ok(());
        }

        let tracker = &self.context.tracker;
        // The preflight checker has the keys that decrypt snapshots.
        let decrypt = |sealed: &SealedSnapshot| {
            tracker.forecaster.preflight_for_snapshots()?.keys().open(&self.identity, sealed)
        };
        let differs = |old: &SealedSnapshot, new: &SealedSnapshot| match (decrypt(old), decrypt(new)) {
            (Some(old), Some(new)) => old.sent != new.sent,
            // A configuration only counts as corrected if both snapshots can be read.
            _ => false,
        };

        let rescue = tracker.canary.check_for_rescue(&self.identity, change, differs);
        change.rescue =
            rescue.map_err(|withheld| AttemptError::UnusableConfiguration(withheld.to_string()))?;
        Ok(())
    }
}
