//! Knows whether a module's next write is a rollback, which no `validate` command can refuse.
//!
//! A revision stays marked as a rollback until the next one comes. Its files may change meanwhile, for example
//! with the item of another module, and must then be valid. So the mark only counts for the first write.
//!
//! A rollback may return to a revision, secrets or items that were never written. The engine then restores their
//! [`Checkpoint`], the files that the machine had at that time, instead of skipping validation.

use quartermaster_mesh_proto::engine_socket::RevisionId;

use super::database::{Checkpoint, DatabaseError};
use super::module_plan::EnginePlans;
use super::writer::FileWriter;

/// What the client says of a module's present revision.
#[derive(Clone, Copy)]
pub(super) struct AnnouncedRevision {
    pub revision: RevisionId,
    /// The revision with its secrets and the items of other modules, if it has any and could be rendered.
    pub inputs: Option<RevisionId>,
    /// A rollback has brought the revision back.
    pub is_rollback: bool,
    /// Nothing has changed but secrets or items, and those were rolled back.
    pub is_input_rollback: bool,
    /// The client can't render the files, for example because a value is missing.
    pub is_blocked: bool,
}

impl FileWriter {
    /// Updates the checkpoints for what was announced, and notes whether the next write is a rollback.
    pub(super) fn note_announced_revision(
        &mut self,
        module: &str,
        announced: AnnouncedRevision,
    ) -> Result<(), DatabaseError> {
        let AnnouncedRevision { revision, inputs, is_rollback, is_input_rollback, is_blocked } = announced;
        let rolled_back_to = is_rollback.then_some(revision);

        let is_new_rollback =
            is_rollback && self.database().change_of(module).rolled_back_to != rolled_back_to;
        if let Some(inputs) = inputs.filter(|_| !is_input_rollback && !is_new_rollback) {
            self.drop_superseded_checkpoint(module, inputs)?;
        }
        self.note_current_revision(module, revision, inputs)?;

        // A module that is blocked before it has read its values doesn't know their revision.
        if is_blocked && revision.values.is_none() {
            return Ok(());
        }
        let inputs_have_checkpoint =
            self.database().checkpoints(module).iter().any(|one| Some(one.revision) == inputs);
        self.update_rollback_mark(module, rolled_back_to, is_input_rollback && !inputs_have_checkpoint)
    }

    /// Begins a checkpoint, so that a later rollback to this blocked revision restores the present files.
    pub(super) fn checkpoint_blocked_revision(
        &mut self,
        module: &str,
        blocked: AnnouncedRevision,
    ) -> Result<(), DatabaseError> {
        // No command has refused a rollback, so the next attempt must still count as one.
        let is_rollback_due = self.database().change_of(module).is_rollback_due;
        if let Some(inputs) = blocked.inputs.filter(|_| !is_rollback_due) {
            self.begin_checkpoint(module, inputs)?;
        }
        self.begin_checkpoint(module, blocked.revision)
    }

    /// `rolled_back_to` is the revision of the files that follow, if a rollback has brought it back.
    pub(super) fn update_rollback_mark(
        &mut self,
        module: &str,
        rolled_back_to: Option<RevisionId>,
        is_input_rollback: bool,
    ) -> Result<(), DatabaseError> {
        let has_checkpoint = self.database().checkpoints(module).iter().any(Checkpoint::is_current);

        self.store.edit_change(module, |record| {
            let is_same_rollback = record.rolled_back_to == rolled_back_to;
            let is_due = if is_same_rollback { record.is_rollback_due } else { !has_checkpoint };
            record.is_rollback_due = is_input_rollback || (rolled_back_to.is_some() && is_due);
            record.rolled_back_to = rolled_back_to;
        })
    }

    /// Forgets the rollbacks of modules that have left the machine.
    pub(super) fn drop_rollbacks(&mut self, plans: &EnginePlans) -> Result<(), DatabaseError> {
        let known = self.database().changes().map(|(module, _)| module.clone());
        let gone: Vec<_> = known.filter(|module| !plans.exists(module)).collect();

        for module in gone {
            self.update_rollback_mark(&module, None, false)?;
        }
        Ok(())
    }
}
