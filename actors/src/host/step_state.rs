//! What a provisioning attempt knows about its provider steps, which change other systems such as DNS.
//!
//! The steps and their results are in the server's ledger, which outlives the attempt. `provider_steps.rs` runs and
//! undoes them. The rest of the attempt asks here whether anything may have to be undone, because it must not start
//! over while that is so.

use quartermaster_kit::provider::Members;
use quartermaster_providers::steps::{EntryState, Ledger, StepLog};

/// The server's ledger of provider steps, and whether this attempt is responsible for undoing them.
///
/// Invariant: `may_need_undo` is set before the first call to a provider, and from the start if an earlier attempt
/// has left steps in the ledger. It is only cleared after those steps were made final.
pub(super) struct StepState {
    log: StepLog,
    may_need_undo: bool,
}

impl StepState {
    pub(super) fn new(log: StepLog) -> Self {
        Self { may_need_undo: !log.look(Ledger::is_empty), log }
    }

    pub(super) const fn log(&self) -> &StepLog {
        &self.log
    }

    /// Whether providers may have done something that must be undone if the attempt fails.
    pub(super) const fn may_need_undo(&self) -> bool {
        self.may_need_undo
    }

    /// Providers are about to be called, or an earlier attempt has called them.
    pub(super) const fn note_started(&mut self) {
        self.may_need_undo = true;
    }

    /// The steps so far were made final, and will never be undone.
    pub(super) const fn note_made_final(&mut self) {
        self.may_need_undo = false;
    }

    /// Whether the ledger belongs to a run of steps, which this attempt or an earlier one has started.
    pub(super) fn has_run_id(&self) -> bool {
        self.log.look(|ledger| !ledger.run().is_empty())
    }

    /// The values that were saved in the ledger when its run started.
    pub(super) fn saved_roots(&self) -> Members {
        self.log.look(|ledger| ledger.scope().cloned()).unwrap_or_default()
    }

    /// The name of a step that was sent to its provider and has no result. `None` if an undo has started.
    pub(super) fn step_without_result(&self) -> Option<String> {
        self.log.look(|ledger| {
            let sent = ledger.entries().iter().find(|entry| entry.state == EntryState::Sent);
            sent.filter(|_| ledger.undo_reason().is_none()).map(|entry| entry.step.clone())
        })
    }
}
