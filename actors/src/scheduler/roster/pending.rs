//! The part of the roster that handles *pending* machines, to which admission has refused the name that they claim.
//!
//! Pending machines stay listed and are rechecked, because their host key attestation or an operator's invitation
//! may arrive late. The delay starts at `retry.first`, and grows with the time for which a machine has been
//! pending. A machine that restarts is also rechecked, because it may have received an invitation.
//!
//! Anybody who has provisioning.jwt, which is in every machine image, can invent any number of pending machines.
//! Their number is therefore limited, and they have the lowest priority in the queue.
//!
//! A recheck is an ordinary provisioning attempt. While a machine is queued for it or in it, the machine's state is
//! not `Pending`. Its entry then has `is_rechecking` and is counted in `rechecking`, so that operators still see the
//! machine as pending.

use std::time::Instant;

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::timeouts::with_jitter;
use super::{AfterAttempt, Roster, ServerState};
use crate::journal::{AttemptFailure, HelperRecord};
use crate::model::reason::FailureReason;
use crate::model::{AttemptOutcome, PendingMachine};

impl Roster {
    /// Schedules the next attempt of a machine that was not admitted, or drops it if too many are pending.
    /// `random`, from 0 to 1, adds jitter to the delay.
    pub(super) fn keep_pending(
        &mut self,
        identity: &Identity,
        machine: PendingMachine,
        helper: Option<HelperRecord>,
        now: Instant,
        random: f64,
    ) -> AfterAttempt {
        // A machine keeps its place in the list while it is rechecked. A known machine always gets a place: its
        // name belongs to one of our servers, so it can't be invented.
        let is_listed = self.hosts.get(identity).is_some_and(|entry| entry.is_rechecking);
        // During a recheck, a pending machine is counted as waiting or provisioning, so those are added.
        let listed_count = self.counts.pending + self.rechecking.waiting + self.rechecking.provisioning;
        if listed_count >= self.settings.max_pending && !machine.is_known && !is_listed {
            self.remove(identity);
            return AfterAttempt::TooManyPending;
        }

        let Some(entry) = self.hosts.get_mut(identity) else { return AfterAttempt::Unknown };
        entry.presented_host_key = machine.key;
        let reason = Some(FailureReason::Pending);
        let refusal = AttemptFailure::new(AttemptOutcome::PENDING, reason, machine.reason, now);
        entry.note_failure(AttemptFailure { helper, ..refusal });

        let since = entry.admission_refusal().map_or(now, |refusal| refusal.since);
        // The delay grows with the time for which the machine has been pending.
        let retry = self.settings.retry;
        let delay = with_jitter(now.saturating_duration_since(since).max(retry.first), random).min(retry.cap);
        self.set_pending(identity, since, now + delay, now);
        AfterAttempt::Retry { retry_in: Some(delay) }
    }

    /// Handles an attempt whose machine has passed admission. The machine is no longer shown as pending.
    pub(crate) fn note_admitted(&mut self, attempt_id: u64) {
        let Some(identity) = self.attempts.get(&attempt_id) else { return };
        let Some(entry) = self.hosts.get_mut(identity) else { return };

        if entry.is_rechecking {
            entry.is_rechecking = false;
            self.rechecking.provisioning -= 1;
        }
    }

    /// `since` is when the machine became pending, and `until` when it is rechecked.
    pub(super) fn set_pending(&mut self, identity: &Identity, since: Instant, until: Instant, now: Instant) {
        // The timeout fires at least once per discovery interval, to notice a machine that has disappeared.
        let due = until.min(now + self.settings.interval);
        self.set_state(identity, ServerState::Pending { since, until }, Some(due));
    }

    /// Handles the timeout of a pending machine that still answers discovery.
    pub(super) fn recheck_pending(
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
