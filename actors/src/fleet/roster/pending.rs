//! Machines that were not admitted. Anybody with provisioning.jwt can invent any number of them, so their number is limited and they
//! are asked last.

use std::time::Instant;

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::timeouts::spread;
use super::{AfterCycle, Roster, ServerState};
use crate::journal::AttemptFailure;
use crate::model::{CycleOutcome, FailureReason, PendingMachine};

impl Roster {
    pub(super) fn hold_pending(
        &mut self,
        identity: &Identity,
        machine: PendingMachine,
        now: Instant,
        random: f64,
    ) -> AfterCycle {
        let is_listed = self.hosts.get(identity).is_some_and(|entry| entry.is_asked_again);
        let listed = self.counts.pending + self.asked_again.waiting + self.asked_again.provisioning;
        if listed >= self.settings.max_pending && !machine.is_known && !is_listed {
            self.remove(identity);
            return AfterCycle::Unlisted;
        }
        let Some(entry) = self.hosts.get_mut(identity) else { return AfterCycle::Unknown };
        entry.shown_key = machine.key;
        let reason = Some(FailureReason::Pending);
        entry.note_failure(AttemptFailure::new(CycleOutcome::PENDING, reason, machine.reason, now));
        let since = entry.refusal().map_or(now, |refusal| refusal.since);
        // The delay grows with the time for which it has been pending.
        let retry = self.settings.retry;
        let delay = spread(now.saturating_duration_since(since).max(retry.first), random).min(retry.cap);
        self.set_pending(identity, since, now + delay, now);
        AfterCycle::Retry { retry_in: Some(delay) }
    }

    /// Handles a cycle whose machine may have its name.
    pub(crate) fn admitted(&mut self, cycle: u64) {
        let entry = self.cycles.get(&cycle).and_then(|identity| self.hosts.get_mut(identity));
        let was_pending = entry.is_some_and(|entry| std::mem::take(&mut entry.is_asked_again));
        self.asked_again.provisioning -= usize::from(was_pending);
    }

    pub(super) fn set_pending(&mut self, identity: &Identity, since: Instant, until: Instant, now: Instant) {
        self.set(
            identity,
            ServerState::Pending { since, until },
            Some(until.min(now + self.settings.interval)),
        );
    }

    /// Handles the timeout of a pending machine that is still there.
    pub(super) fn ask_pending_again(
        &mut self,
        identity: &Identity,
        since: Instant,
        until: Instant,
        now: Instant,
    ) {
        if until <= now {
            self.enqueue(identity, now, Priority::Pending);
        } else {
            self.set_pending(identity, since, until, now);
        }
    }
}
