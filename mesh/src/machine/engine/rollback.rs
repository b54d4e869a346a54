//! Knows whether a module's next write is a rollback, which no `validate` command can refuse.
//!
//! A revision stays marked as a rollback until the next one comes. Its files may change meanwhile, for example
//! with the item of another module, and must then be valid. So the mark only counts for the first write.
//!
//! Nor does it count for a revision that could not be written when it was new. That one has a checkpoint, from
//! which the machine gets back what it really had.

use super::declaration::Declarations;
use super::ledger::{Checkpoint, LedgerError};
use super::writer::FileWriter;
use crate::wire::fill::RevisionId;

impl FileWriter {
    /// Notes what the client says of the files that follow. `rolled_back_to` is their revision, if a rollback
    /// has brought it back. With `is_undone`, they follow a rollback of secrets or of another module's items.
    pub(super) fn expect_files(
        &mut self,
        module: &str,
        rolled_back_to: Option<RevisionId>,
        is_undone: bool,
    ) -> Result<(), LedgerError> {
        let has_checkpoint = self.ledger().checkpoints(module).iter().any(Checkpoint::is_current);

        self.store.edit_change(module, |record| {
            let is_known = record.rolled_back_to == rolled_back_to;
            let is_due = if is_known { record.is_rollback_due } else { !has_checkpoint };
            record.is_rollback_due = is_undone || (rolled_back_to.is_some() && is_due);
            record.rolled_back_to = rolled_back_to;
        })
    }

    /// Forgets the rollbacks of modules that have left the machine.
    pub(super) fn drop_rollbacks(&mut self, declarations: &Declarations) -> Result<(), LedgerError> {
        let known = self.ledger().changes().map(|(module, _)| module.clone());
        let gone: Vec<_> = known.filter(|module| !declarations.has_plan(module)).collect();

        for module in gone {
            self.expect_files(&module, None, false)?;
        }
        Ok(())
    }
}
