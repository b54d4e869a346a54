//! The part of the roster that handles servers on which other instances of a cluster also work. Each instance has
//! its own roster, and the `Scheduler` calls these methods when it learns what another instance has done.
//!
//! Instances that share the work take turns with a server that keeps failing, each with its own retry delays. Only
//! the instance that tried the server last lists and counts it, so that operators see it once. On the other
//! instances, the server's entry is *hidden*.
//!
//! `scheduler/reconcile.rs` uses the predicates of `RosterEntry` to find the entries that the shared records have made
//! obsolete.

use quartermaster_proto::choria::identity::Identity;

use super::{ContactPhase, Departure, Roster, RosterEntry, ServerState};
use crate::host::Resume;
use crate::journal::LastCommand;

impl RosterEntry {
    /// Whether the running attempt has had no answer from the server yet, and has nothing to finish or undo.
    ///
    /// Such an attempt can be dropped if another instance turns out to have configured the server.
    pub(crate) fn awaits_first_answer(&self) -> bool {
        let is_silent =
            matches!(self.state, ServerState::Provisioning { phase, .. } if phase != ContactPhase::Answered);
        is_silent && self.has_no_unfinished_work()
    }

    /// Whether the server was told to restart or to reprovision, and this instance has no work left for it. The
    /// shared record is then more up to date than this entry.
    ///
    /// Such a server has had a record. So if the record is gone, an operator has forgotten the server, and the entry
    /// can be removed too.
    pub(crate) fn has_left_without_open_work(&self) -> bool {
        let ServerState::Left { how, .. } = self.state else { return false };
        let was_restarted = matches!(
            how,
            Departure::Told(LastCommand::Restart | LastCommand::Reprovision) | Departure::Vanished
        );
        // A restart without a reply is only repeated if the server shows up again.
        let has_sent_all = matches!(self.commitment.resume(), None | Some(Resume::Restart { sent: true }));

        was_restarted && has_sent_all && self.steps.is_none()
    }

    /// Whether the server has no restart to finish, and no steps on other systems (such as DNS) to undo.
    pub(crate) fn has_no_unfinished_work(&self) -> bool {
        self.commitment.resume().is_none() && self.steps.is_none()
    }
}

impl Roster {
    /// Removes a server that another instance has provisioned, unless an attempt here has had an answer from the
    /// server or has earlier work to finish.
    ///
    /// Returns the number of the attempt that was still waiting for the server, if any. The caller must stop that
    /// attempt.
    pub(crate) fn remove_provisioned_elsewhere(&mut self, identity: &Identity) -> Option<u64> {
        let entry = self.hosts.get(identity)?;
        let is_in_progress = matches!(entry.state, ServerState::Provisioning { phase, .. }
            if phase == ContactPhase::Answered || entry.commitment.resume().is_some());
        if is_in_progress {
            return None;
        }

        // This also abandons the server's provider steps, without undoing them.
        let (_, ended_attempt) = self.forget(identity);
        ended_attempt
    }

    /// Hides a server because another instance has tried it. Returns false if that changes nothing.
    pub(crate) fn hide_retried_elsewhere(&mut self, identity: &Identity) -> bool {
        let Some(entry) = self.hosts.get_mut(identity) else { return false };
        let has_left = matches!(entry.state, ServerState::Left { .. });
        // Only this instance knows of an undo that has begun, or of steps whose retries have ended, so it has to keep
        // showing such a server. Otherwise, a server is hidden while it waits for its next attempt.
        let has_begun_undo =
            entry.steps.as_ref().is_some_and(|log| log.look(|ledger| ledger.undo_reason().is_some()));
        let is_stuck = has_begun_undo || entry.needs_operator();
        let can_hide = entry.is_idle() && !entry.is_hidden && !is_stuck && !has_left;
        if !can_hide {
            return false;
        }

        if let Some(state) = entry.state.name() {
            entry.is_hidden = true;
            *self.hidden.of_mut(state) += 1;

            // Both `hidden` and `rechecking` are subtracted from the roster's counts, so an entry must not be in both.
            if entry.is_rechecking {
                entry.is_rechecking = false;
                *self.rechecking.of_mut(state) -= 1;
            }
        }
        true
    }

    /// Reports all servers again, because the instance that has tried them last may be gone.
    pub(crate) fn unhide_all(&mut self) {
        for entry in self.hosts.values_mut() {
            entry.is_hidden = false;
        }
        self.hidden = crate::model::Counts::default();
    }
}
