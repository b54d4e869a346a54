//! Servers on which other instances work too.
//!
//! Instances that share the work take turns with a server that keeps failing, each with its own delays. Only the one that has tried
//! it last lists and counts it.

use quartermaster_proto::choria::identity::Identity;

use super::{ContactPhase, Departure, Roster, RosterEntry, ServerState};
use crate::journal::LastCommand;

impl RosterEntry {
    /// Whether its cycle has not reached it yet, and has nothing to finish or undo.
    pub(crate) fn awaits_first_answer(&self) -> bool {
        let is_silent =
            matches!(self.state, ServerState::Provisioning { phase, .. } if phase != ContactPhase::Talking);
        is_silent && self.has_nothing_open()
    }

    /// Whether it has left with a record, and nothing remains to be done for it here.
    pub(crate) fn is_only_history(&self) -> bool {
        let ServerState::Left { how: Departure::Told(command), .. } = self.state else { return false };
        matches!(command, LastCommand::Restart | LastCommand::Reprovision) && self.has_nothing_open()
    }

    /// Whether it has no restart to finish and no steps to undo.
    pub(crate) fn has_nothing_open(&self) -> bool {
        self.commitment.resume().is_none() && self.steps.is_none()
    }
}

impl Roster {
    /// Removes a server that another instance has provisioned, unless it has answered a cycle here. Returns the cycle that has
    /// waited in vain, which no longer belongs to the roster.
    pub(crate) fn provisioned_elsewhere(&mut self, identity: &Identity) -> Option<u64> {
        let entry = self.hosts.get(identity)?;
        let is_at_work = matches!(entry.state, ServerState::Provisioning { phase, .. }
            if phase == ContactPhase::Talking || entry.commitment.resume().is_some());
        if is_at_work { None } else { self.forget(identity).1 }
    }

    /// Handles a failed attempt of another instance. Returns false if that changes nothing.
    pub(crate) fn retried_elsewhere(&mut self, identity: &Identity) -> bool {
        let yields = self.hosts.get(identity).is_some_and(|entry| {
            entry.is_idle()
                && !entry.is_hidden
                && !entry.must_undo()
                && !matches!(entry.state, ServerState::Left { .. })
        });
        if let Some(entry) = self.hosts.get_mut(identity).filter(|_| yields)
            && let Some(state) = entry.state.name()
        {
            entry.is_hidden = true;
            *self.hidden.of_mut(state) += 1;
            *self.asked_again.of_mut(state) -= usize::from(std::mem::take(&mut entry.is_asked_again));
        }
        yields
    }

    /// Reports all servers again, because the instance that has tried them last may be gone.
    pub(crate) fn show_all(&mut self) {
        self.hosts.values_mut().for_each(|entry| entry.is_hidden = false);
        self.hidden = crate::model::Counts::default();
    }
}
