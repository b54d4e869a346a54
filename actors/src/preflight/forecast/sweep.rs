//! Paces the background preflight checks (the *sweep*), so that they don't exhaust the inventory service in which the
//! rules look servers up. Provisioning and other users need that service too.
//!
//! The loop in `mod.rs` asks [`SweepPace`] how many servers it may check, and reports each batch back. While the
//! inventory fails, the sweep uses exponential backoff. After it has hit a rate limit (a *quota*), it continues at
//! half of the rate that the quota allowed. The caller passes in the time, and there is no I/O here.

use std::time::Duration;

use tokio::time::Instant;

/// The first backoff. Each further one is twice as long.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// The slowest pace: one server in this time.
const MAX_GAP: Duration = Duration::from_mins(1);
/// The smallest quota that is assumed. With fewer answers before a refusal, other clients have used up the quota, and
/// its size is unknown.
const MIN_ANSWERS: u32 = 8;
/// The rate doubles after this time, because the quota may have grown.
const SPEED_UP_AFTER: Duration = Duration::from_hours(6);

/// How the inventory lookups of one batch went.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BatchTally {
    /// Number of servers whose lookup was answered, or that need none.
    pub answered: u32,
    /// Number of servers whose lookup failed, because the inventory is down or rate-limited.
    pub failed_lookups: u32,
    /// Some of those servers have only been failing for a short time. They keep their earlier preflight result, and
    /// are checked again.
    pub has_postponed: bool,
    /// The inventory's quota is used up.
    pub is_rate_limited: bool,
    /// Some servers were not checked, because their stored facts could not be read. This doesn't affect the pace;
    /// only the final check before a reprovision request reads it.
    pub has_unreadable_facts: bool,
}

impl BatchTally {
    /// Whether to back off. A failed lookup alone is no reason: a server whose lookups have been failing for long is
    /// not postponed any more, and doesn't slow down the sweep while others are answered.
    const fn needs_backoff(self) -> bool {
        self.has_postponed || self.is_rate_limited || self.answered == 0
    }
}

/// The backoff and the rate limit of the background checks.
pub(super) struct SweepPace {
    next_batch: Instant,
    /// The latest backoff. Zero after a good batch.
    backoff: Duration,
    max_backoff: Duration,
    /// The minimum time per server, and when it was set. Zero until a quota has been hit.
    gap: Duration,
    gap_set: Instant,
    /// The number of answers since the sweep was last idle or waiting for the quota, and when that was.
    answers: u32,
    counted_since: Instant,
    /// The quota is used up, so single servers test whether it has been reset.
    waits_for_quota: bool,
}

impl SweepPace {
    pub(super) const fn new(max_backoff: Duration, now: Instant) -> Self {
        Self {
            next_batch: now,
            backoff: Duration::ZERO,
            max_backoff,
            gap: Duration::ZERO,
            gap_set: now,
            answers: 0,
            counted_since: now,
            waits_for_quota: false,
        }
    }

    /// How many servers may be checked now, up to `batch`. Assumes one batch per second.
    pub(crate) fn allowance(&self, batch: usize, now: Instant) -> usize {
        if now < self.next_batch {
            return 0;
        }
        if self.waits_for_quota {
            return 1;
        }

        // A gap of zero gives `None`, which allows the whole batch.
        let per_second = Duration::from_secs(1).as_millis().checked_div(self.gap.as_millis());
        per_second.and_then(|count| usize::try_from(count).ok()).unwrap_or(batch).max(1).min(batch)
    }

    /// Notes that no server needs a check.
    ///
    /// This restarts the count from which `set_rate_from_quota` estimates the quota, so that idle time doesn't lower
    /// the estimate. While the sweep waits for the quota's reset, the count is kept for that estimate.
    pub(crate) const fn note_idle(&mut self, now: Instant) {
        if !self.waits_for_quota {
            self.answers = 0;
            self.counted_since = now;
        }
    }

    /// Adjusts the backoff and the rate after a batch, and sets the time of the next one.
    pub(crate) fn note_batch(&mut self, tally: BatchTally, now: Instant) {
        if tally.answered == 0 && tally.failed_lookups == 0 {
            return;
        }

        if tally.is_rate_limited {
            self.waits_for_quota = true;
        } else if self.waits_for_quota && tally.answered > 0 {
            self.set_rate_from_quota(now);
        } else if now >= self.gap_set + SPEED_UP_AFTER {
            self.gap /= 2;
            self.gap_set = now;
        }
        self.answers = self.answers.saturating_add(tally.answered);

        let next_backoff = (self.backoff * 2).max(FIRST_BACKOFF).min(self.max_backoff);
        self.backoff = if tally.needs_backoff() { next_backoff } else { Duration::ZERO };
        // Each answered lookup delays the next batch by one gap.
        let paid_at = self.next_batch.max(now) + self.gap * tally.answered;
        self.next_batch = paid_at.max(now + self.backoff);
    }

    /// Sets the rate once the inventory answers again. Its quota is estimated as `answers` in the time since
    /// `counted_since`.
    fn set_rate_from_quota(&mut self, now: Instant) {
        let period = now.duration_since(self.counted_since);
        // Twice the time per answer is half of the rate that the quota allowed.
        self.gap = (period * 2 / self.answers.max(MIN_ANSWERS)).min(MAX_GAP);
        self.gap_set = now;

        self.waits_for_quota = false;
        self.answers = 0;
        self.counted_since = now;
    }
}
