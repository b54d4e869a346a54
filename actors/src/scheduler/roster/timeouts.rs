//! The timers of the roster, and the exponential backoff with which failed servers are retried.
//!
//! Each server has at most one timeout. The `Scheduler` calls `handle_timeouts` when the earliest is due, which
//! requeues, rechecks or removes the server, depending on its state. A server that has disappeared is not removed
//! while its provider steps still have to be undone.

use std::time::{Duration, Instant};

use quartermaster_common::backoff::Backoff;
use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{Departure, RetryPolicy, Roster, ServerState, UNFINISHED_GRACE};

/// Relative jitter, in both directions.
const JITTER: f64 = 0.25;
/// The first and the maximum retry delay for a server that is being reprovisioned, and is therefore out of service.
const REPROVISION_RETRY_FIRST: Duration = Duration::from_secs(2);
pub(super) const REPROVISION_RETRY_CAP: Duration = Duration::from_secs(30);

impl Roster {
    /// Handles up to `limit` expired timeouts, so that the actor can process other messages in between.
    /// [`Self::take_events`] returns the results.
    pub(crate) fn handle_timeouts(&mut self, now: Instant, limit: usize) {
        for _ in 0..limit {
            let Some((when, identity)) = self.due.first() else { break };
            if *when > now {
                break;
            }

            let identity = identity.clone();
            self.handle_timeout(&identity, now);
        }
    }

    /// Handles the timeout of one server: changes its state, schedules the next timeout, or removes it.
    fn handle_timeout(&mut self, identity: &Identity, now: Instant) {
        let Some(entry) = self.hosts.get(identity) else { return };
        // A waiting server answers the discovery that is broadcast once per interval. It may miss one.
        let was_seen_recently =
            now.saturating_duration_since(entry.last_present()) < 2 * self.settings.interval;

        match entry.state {
            // The server is being reprovisioned, and so out of service. It is retried with priority, even if unseen.
            ServerState::Retrying { .. } if self.reprovisions.contains(identity) => {
                self.enqueue(identity, now, Priority::Returned);
            }
            // Provider steps that are due only involve other systems, so the server need not be there.
            ServerState::Retrying { .. } if was_seen_recently || entry.has_steps_due() => {
                self.enqueue(identity, now, Priority::Retry);
            }
            // The machine was not admitted. That may change, so it is rechecked.
            ServerState::Pending { since, until } if was_seen_recently => {
                self.recheck_pending(identity, since, until, now);
            }
            // The server has left provisioning mode, and has not returned to it.
            ServerState::Left { how, since, .. } => self.handle_departure_timeout(identity, how, since, now),
            // The server is no longer retried, but stays listed for as long as it is seen.
            ServerState::Failed { .. } => {
                let when = entry.last_present() + self.failed_server_retention();
                if entry.needs_operator() {
                    // The server's changes on other systems, such as DNS, are half done, so it stays until an
                    // operator decides.
                    self.set_timeout(identity, now + 2 * self.settings.interval);
                } else if when > now {
                    self.set_timeout(identity, when);
                } else {
                    self.undo_or_age_out(identity, now);
                }
            }
            // A queued server only has a timeout if nothing but its startup event is known, and it has not answered
            // discovery since. In the other two states, the server is no longer there.
            ServerState::Waiting { .. } | ServerState::Retrying { .. } | ServerState::Pending { .. } => {
                self.handle_vanished(identity, now);
            }
            // The roster sets no timeout while an attempt is running.
            ServerState::Provisioning { .. } => {}
        }
    }

    /// Changes the next timeout of a server.
    pub(super) fn set_timeout(&mut self, identity: &Identity, when: Instant) {
        if let Some(state) = self.hosts.get(identity).map(|entry| entry.state) {
            self.set_state(identity, state, Some(when));
        }
    }

    /// Handles the queued servers that have stopped answering discovery, except those that are out of service or
    /// have unfinished work. Returns whether there were any.
    pub(crate) fn drop_vanished_from_queue(&mut self, now: Instant) -> bool {
        let has_vanished = |identity: &&Identity| {
            self.hosts.get(*identity).is_some_and(|entry| {
                now.saturating_duration_since(entry.last_present()) >= 2 * self.settings.interval
                    && !entry.has_steps_due()
            })
        };
        let vanished: Vec<_> = self.queue.not_urgent().filter(has_vanished).cloned().collect();

        for identity in &vanished {
            self.handle_vanished(identity, now);
        }
        !vanished.is_empty()
    }

    /// Handles a server that has disappeared.
    ///
    /// If an earlier attempt may have configured the server, and the server was seen within `UNFINISHED_GRACE`, it is
    /// kept, so that it is not configured afresh when it becomes reachable.
    ///
    /// Otherwise `undo_or_age_out` removes it, once its changes on other systems are undone. That method keeps both
    /// the server and those changes if the server may have a configuration that relies on them.
    pub(super) fn handle_vanished(&mut self, identity: &Identity, now: Instant) {
        let Some(entry) = self.hosts.get(identity) else { return };
        if !entry.must_continue() || entry.last_present() + UNFINISHED_GRACE <= now {
            return self.undo_or_age_out(identity, now);
        }

        self.set_left(identity, Departure::Vanished, entry.state.since(), now);
    }
}

impl RetryPolicy {
    /// The policy for a server that is being reprovisioned. That server is out of service, so it is retried often,
    /// and never given up.
    pub(super) fn for_reprovisioning(self) -> Self {
        Self {
            first: self.first.min(REPROVISION_RETRY_FIRST),
            cap: self.cap.min(REPROVISION_RETRY_CAP),
            give_up_after: None,
        }
    }

    /// The delay after failure number `failures` in a row (starting at 1), `failing_for` after the first one. `None`
    /// means that the server is given up. `random` is a random number in 0..1 for the jitter.
    pub fn delay(&self, failures: u32, failing_for: Duration, random: f64) -> Option<Duration> {
        if self.give_up_after.is_some_and(|limit| failing_for >= limit) {
            return None;
        }

        let base = Backoff { first: self.first, cap: self.cap }.delay(failures.saturating_sub(1));
        Some(with_jitter(base, random).min(self.cap))
    }
}

/// Applies a jitter of ±[`JITTER`] to `base`.
pub(crate) fn with_jitter(base: Duration, random: f64) -> Duration {
    let random = if random.is_finite() { random.clamp(0.0, 1.0) } else { 0.5 };
    base.mul_f64(1.0 - JITTER + 2.0 * JITTER * random)
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delays_double_up_to_the_cap() {
        let policy = RetryPolicy { first: SECOND, cap: 5 * SECOND, give_up_after: None };
        let middle: Vec<_> =
            (1..=5).map(|n| policy.delay(n, Duration::ZERO, 0.5).unwrap().as_secs()).collect();
        assert_eq!(middle, [1, 2, 4, 5, 5]);
    }

    #[test]
    fn a_host_that_has_failed_for_long_enough_is_given_up() {
        let policy = RetryPolicy { first: SECOND, cap: SECOND, give_up_after: Some(9 * SECOND) };
        assert!(policy.delay(5, 8 * SECOND, 0.5).is_some());
        assert_eq!(policy.delay(5, 9 * SECOND, 0.5), None);
    }

    proptest! {
        #[test]
        fn every_delay_lies_between_three_quarters_of_first_and_the_cap(
            first in 1u64..100_000, extra in 0u64..1_000_000, failures in 0u32..u32::MAX, random in -1.0f64..2.0,
        ) {
            let (first, cap) = (Duration::from_millis(first), Duration::from_millis(first + extra));
            let delay = RetryPolicy { first, cap, give_up_after: None }.delay(failures, Duration::MAX, random).unwrap();
            prop_assert!(delay <= cap);
            prop_assert!(delay >= first.mul_f64(0.749));
        }
    }
}
