//! The pace of rehearsals in the background, which share the site's inventory with cycles and other users.
//!
//! The *sweep* rests while the inventory can't be asked. When it has met a quota, it goes on at half of the rate
//! that the quota has allowed.

use std::time::Duration;

use tokio::time::Instant;

/// The first rest. Each further one is twice as long.
const FIRST_REST: Duration = Duration::from_secs(1);
/// The longest time that is allowed for one server.
const MAX_GAP: Duration = Duration::from_mins(1);
/// With fewer answers before a refusal, others have used the quota, and its size is unknown.
const MIN_ANSWERS: u32 = 8;
/// The rate doubles after this time, because the quota may have grown.
const SPEED_UP_AFTER: Duration = Duration::from_hours(6);

/// How the inventory has treated one batch.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BatchTally {
    /// Number of servers that it has answered for, or that don't need it.
    pub answered: u32,
    /// Number of the others.
    pub unasked: u32,
    /// Some of these have no new result, and are tried again.
    pub has_postponed: bool,
    /// Its quota is used up.
    pub is_limited: bool,
    /// Some servers were not checked, because their stored facts could not be read.
    pub has_unreadable_facts: bool,
}

impl BatchTally {
    /// Servers for which it is known to fail don't hold up the others.
    const fn needs_rest(self) -> bool {
        self.has_postponed || self.is_limited || self.answered == 0
    }
}

pub(super) struct SweepPace {
    next_batch: Instant,
    /// The last rest. Zero after a good batch.
    rest: Duration,
    longest_rest: Duration,
    /// The time for each server, and when it was set. Zero until a quota has shown.
    gap: Duration,
    gap_set: Instant,
    /// The number of answers since the sweep was idle or has waited for the quota, and that time.
    answers: u32,
    counted_since: Instant,
    waits_for_quota: bool,
}

impl SweepPace {
    pub const fn new(longest_rest: Duration, now: Instant) -> Self {
        Self {
            next_batch: now,
            rest: Duration::ZERO,
            longest_rest,
            gap: Duration::ZERO,
            gap_set: now,
            answers: 0,
            counted_since: now,
            waits_for_quota: false,
        }
    }

    /// How many servers of a full batch may be rehearsed now, if there is one batch in a second.
    pub fn allowance(&self, batch: usize, now: Instant) -> usize {
        if now < self.next_batch {
            return 0;
        }
        if self.waits_for_quota {
            return 1;
        }

        let per_second = Duration::from_secs(1).as_millis().checked_div(self.gap.as_millis());
        per_second.and_then(|count| usize::try_from(count).ok()).unwrap_or(batch).max(1).min(batch)
    }

    /// Notes that no server is stale.
    pub const fn note_idle(&mut self, now: Instant) {
        if !self.waits_for_quota {
            self.answers = 0;
            self.counted_since = now;
        }
    }

    pub fn note_batch(&mut self, tally: BatchTally, now: Instant) {
        if tally.answered == 0 && tally.unasked == 0 {
            return;
        }

        if tally.is_limited {
            self.waits_for_quota = true;
        } else if self.waits_for_quota && tally.answered > 0 {
            self.follow_quota(now);
        } else if now >= self.gap_set + SPEED_UP_AFTER {
            self.gap /= 2;
            self.gap_set = now;
        }
        self.answers = self.answers.saturating_add(tally.answered);

        let longer_rest = (self.rest * 2).max(FIRST_REST).min(self.longest_rest);
        self.rest = if tally.needs_rest() { longer_rest } else { Duration::ZERO };
        let paid_at = self.next_batch.max(now) + self.gap * tally.answered;
        self.next_batch = paid_at.max(now + self.rest);
    }

    /// The inventory answers again. So its quota is about `answers` in the time since the count began.
    fn follow_quota(&mut self, now: Instant) {
        let period = now.duration_since(self.counted_since);
        self.gap = (period * 2 / self.answers.max(MIN_ANSWERS)).min(MAX_GAP);
        self.gap_set = now;

        self.waits_for_quota = false;
        self.answers = 0;
        self.counted_since = now;
    }
}
