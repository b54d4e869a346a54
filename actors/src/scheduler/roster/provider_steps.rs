//! The part of the roster that tracks provider steps between provisioning attempts. These steps change other
//! systems, such as DNS, so a server stays in the roster until its steps are final or undone. The server is not
//! provisioned from scratch before they are undone.
//!
//! A server's ledger records its steps, and `Ledger::left` returns those that must be undone if provisioning fails.
//! The entry's `commitment` tells the next attempt whether to start over, to continue after a `configure` that may
//! have arrived, or only to undo. Steps that will not be undone are handed to the `Scheduler`, which logs them.

use std::time::Instant;

use quartermaster_proto::choria::identity::Identity;
use quartermaster_providers::steps::{Ledger, StepLog, UnresolvedStep};

use super::queue::Priority;
use super::{Departure, Roster, RosterEntry, ServerState};
use crate::host::{Commitment, Resume};
use crate::journal::{LastCommand, SavedState, UNREADABLE_CAUSE};
use crate::model::{AttemptOutcome, Counts};

/// Provider steps that won't be undone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AbandonedSteps {
    pub host: Identity,
    pub left: Vec<UnresolvedStep>,
}

impl RosterEntry {
    /// The server may be configured, so the next attempt continues with `Resume::Configure` or `Resume::Restart`.
    pub(crate) fn must_continue(&self) -> bool {
        self.commitment.must_continue()
    }

    /// The next attempt only undoes provider steps.
    pub(super) fn must_undo(&self) -> bool {
        self.commitment.resume() == Some(Resume::Undo)
    }

    /// The server may have its configuration, and the steps after `configure` are not known to be done.
    pub(crate) fn may_have_outstanding_steps(&self) -> bool {
        let is_before_restart =
            matches!(self.commitment.resume(), Some(Resume::Configure(_) | Resume::Restart { sent: false }));
        is_before_restart && self.steps.is_some()
    }

    /// The server may have a configuration that relies on its provider steps.
    pub(super) fn may_rely_on_steps(&self) -> bool {
        self.must_continue() && self.steps.is_some()
    }

    /// The next attempt starts with provider steps or their undo. These only involve other systems, so the server
    /// need not be reachable.
    pub(super) fn has_steps_due(&self) -> bool {
        let is_configured = self.commitment.resume() == Some(Resume::Restart { sent: false });
        self.must_undo() || (is_configured && self.steps.is_some())
    }

    /// Steps remain to be undone or finished, and retries have ended, so an operator must decide how to continue.
    pub(super) fn needs_operator(&self) -> bool {
        self.has_steps_due() && matches!(self.state, ServerState::Failed { .. })
    }

    /// A row of the journal that may concern the server can't be read, so nothing but an operator's request
    /// starts its undo.
    pub(super) fn has_unreadable_journal_data(&self) -> bool {
        self.needs_operator() && self.last_failure().is_some_and(|failure| failure.cause == UNREADABLE_CAUSE)
    }

    /// True if there are provider steps to undo if the attempt fails.
    pub(super) fn has_steps_to_undo(&self) -> bool {
        self.steps.as_ref().is_some_and(|log| log.look(|ledger| !ledger.left().is_empty()))
    }

    /// Restores the provider steps that an earlier process has saved in the journal. They are continued, kept until the
    /// server is seen after its restart, or undone. Returns false if they are finished.
    pub(super) fn restore_steps(&mut self, ledger: Ledger, state: &SavedState) -> bool {
        let is_undoing = ledger.undo_reason().is_some();
        let is_unfinished = !ledger.left().is_empty() || self.must_continue();
        if matches!(state, SavedState::Serving { .. }) || !is_unfinished {
            return false;
        }

        self.steps = Some(StepLog::of(ledger));
        let was_told_to_restart =
            matches!(state, SavedState::Restarting { command: LastCommand::Restart, .. });
        // Steps are only kept if the server may still come up. An undo that has started is always completed.
        if is_undoing || !(was_told_to_restart || self.must_continue()) {
            self.commitment.set(Some(Resume::Undo));
        }
        true
    }

    /// Reverts what `Roster::add_to_counts` has added to `pending_undo` and `undecided`.
    pub(super) fn remove_from_undo_counts(&mut self, counts: &mut Counts) {
        if !self.is_in_pending_undo {
            return;
        }

        self.is_in_pending_undo = false;
        counts.pending_undo -= 1;
        if matches!(self.state, ServerState::Failed { .. }) {
            counts.undecided -= 1;
        }
    }

    /// Discards the interrupted attempt. If it has executed provider steps, they are undone.
    pub(super) fn discard_interrupted_attempt(&mut self) {
        self.commitment.set(self.has_steps_to_undo().then_some(Resume::Undo));
    }
}

impl Roster {
    pub(crate) fn get_or_create_step_log(&mut self, identity: &Identity) -> StepLog {
        self.hosts.get_mut(identity).map_or_default(|entry| entry.steps.get_or_insert_default().clone())
    }

    /// Returns and clears the servers whose provider steps are finished, so that the `Scheduler` can delete their
    /// ledgers from the journal.
    pub(crate) fn take_finished_steps(&mut self) -> Vec<Identity> {
        std::mem::take(&mut self.finished_steps)
    }

    /// Returns and clears the provider steps that won't be undone.
    pub(crate) fn take_abandoned_steps(&mut self) -> Vec<AbandonedSteps> {
        std::mem::take(&mut self.abandoned_steps)
    }

    /// Marks provider steps with an unknown outcome as checked, because an operator has retried the server.
    ///
    /// Such steps then count as not executed, and such undo calls are sent again. Returns false if there are none.
    pub(crate) fn mark_steps_checked(&self, identity: &Identity) -> bool {
        let Some(RosterEntry { state: ServerState::Failed { .. }, steps: Some(log), .. }) =
            self.get(identity)
        else {
            return false;
        };

        let needs_decision = log.look(|ledger| ledger.left().iter().any(UnresolvedStep::asks_operator));
        if needs_decision {
            log.decide();
        }
        needs_decision
    }

    /// Decides what happens to the provider steps at the end of an attempt. Must be called before the server's
    /// state changes.
    ///
    /// There are three possible results:
    ///
    /// - The log is dropped, if the server was provisioned and is in service, or nothing is left to undo or continue.
    /// - The log is kept, if the server is restarting, or the next attempt continues this one.
    /// - The next attempt undoes the steps, if this one ended without configuring the server, or had begun an undo.
    pub(super) fn keep_or_drop_step_log(
        &mut self,
        identity: &Identity,
        outcome: &AttemptOutcome,
        is_in_service: bool,
    ) {
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        let Some(log) = &entry.steps else { return };
        let (has_steps_left, is_undoing) =
            log.look(|ledger| (!ledger.left().is_empty(), ledger.undo_reason().is_some()));

        let keeps_log = match outcome {
            // Until the server is seen after its restart, it may return to provisioning mode.
            AttemptOutcome::Provisioned => has_steps_left && !is_in_service,
            // The next attempt needs the log for the steps after `configure`.
            _ if entry.must_continue() && !is_undoing => true,
            _ => has_steps_left,
        };
        if !keeps_log {
            return self.drop_step_log(identity);
        }

        let is_provisioned = *outcome == AttemptOutcome::Provisioned;
        if !is_provisioned && (is_undoing || !entry.must_continue()) {
            entry.commitment.set(Some(Resume::Undo));
        }
    }

    /// Removes the step log of a server, because its steps are finished or undone.
    pub(super) fn drop_step_log(&mut self, identity: &Identity) {
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        if entry.steps.is_none() {
            return;
        }

        entry.steps = None;
        entry.remove_from_undo_counts(&mut self.counts);
        if entry.must_undo() {
            entry.commitment.set(None);
        }
        self.finished_steps.push(identity.clone());
    }

    /// Removes the step log of a server without undoing its steps, and reports them.
    pub(super) fn abandon_steps(&mut self, identity: &Identity) {
        let Some(log) = self.hosts.get(identity).and_then(|entry| entry.steps.as_ref()) else { return };
        // Only the attempt that owns the log can execute steps, and no attempt has the number 0.
        log.set_owner(0);

        let left = log.look(Ledger::left);
        if !left.is_empty() {
            self.abandoned_steps.push(AbandonedSteps { host: identity.clone(), left });
        }
        self.drop_step_log(identity);
    }

    /// Makes the next attempt of a server undo its provider steps. Returns false if it has none.
    pub(super) fn resume_with_undo(&mut self, identity: &Identity) -> bool {
        let Some(entry) = self.hosts.get_mut(identity) else { return false };
        if !entry.has_steps_to_undo() {
            self.drop_step_log(identity);
            return false;
        }

        entry.commitment.set(Some(Resume::Undo));
        true
    }

    /// Handles a server that is in service although it was never told to restart. Its outstanding steps still run.
    pub(super) fn enqueue_to_finish_steps(&mut self, identity: &Identity, now: Instant) {
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        // After a failed step, keep the retry delay that is already scheduled.
        if entry.has_steps_due() && !matches!(entry.state, ServerState::Left { .. }) {
            return;
        }

        // The server evidently has its configuration, so the next attempt starts at the steps after `configure`.
        entry.commitment.set(Some(Resume::Restart { sent: false }));
        self.enqueue(identity, now, Priority::Unfinished);
    }

    /// Gives up the interrupted attempt of a server when this instance loses leadership, because the next leader may
    /// take the server over.
    ///
    /// If the server is certainly configured and the steps after `configure` are due, this instance still runs them.
    /// Otherwise the commitment is cleared. If the server may be configured, it may need what its steps have created,
    /// so they are abandoned. Any other steps stay in the log, and the caller has them undone.
    pub(super) fn give_up_attempt(&mut self, identity: &Identity) {
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        if entry.has_steps_due() && !entry.must_undo() {
            return;
        }

        let may_be_configured = entry.must_continue();
        entry.commitment.set(None);
        if may_be_configured {
            self.abandon_steps(identity);
        }
    }

    /// Removes a server that has disappeared, unless its provider steps have to be undone first. Those of a server
    /// that may hold its configuration stay, because it may still start with it.
    pub(super) fn undo_or_age_out(&mut self, identity: &Identity, now: Instant) {
        let configured = self.get(identity).filter(|entry| entry.may_rely_on_steps());
        if let Some(since) = configured.map(|entry| entry.state.since()) {
            // The server stays listed with its steps, as one that has left provisioning mode.
            self.set_left(identity, Departure::Vanished, since, now);
        } else if self.resume_with_undo(identity) {
            self.enqueue(identity, now, Priority::Unfinished);
        } else {
            self.age_out(identity);
        }
    }

    /// Restores a server of which only provider steps are known.
    pub(crate) fn restore_only_steps(&mut self, host: Identity, ledger: Ledger, now: Instant) {
        if ledger.left().is_empty() {
            self.finished_steps.push(host);
            return;
        }

        let entry = RosterEntry {
            steps: Some(StepLog::of(ledger)),
            commitment: Commitment::new(Some(Resume::Undo)),
            // Otherwise the server would count as known only from a startup event, which anyone could have sent.
            has_answered: true,
            ..RosterEntry::new(now)
        };
        self.insert(&host, entry);
        self.enqueue(&host, now, Priority::Unfinished);
    }
}
