//! When a crashed process of a provider is started again, and when the provider is disabled instead.

use std::collections::VecDeque;
use std::time::Duration;

use quartermaster_common::backoff::Backoff;
use quartermaster_common::section;
use tokio::time::Instant;

#[derive(Debug, Clone, Copy)]
pub struct Restart {
    /// The first delay. It doubles with each further crash; the actual delay is a random part of it.
    pub min: Duration,
    pub max: Duration,
    /// Number of crashes within the window that disables the provider.
    pub limit: usize,
    /// The time in which crashes are counted. A disabled provider is enabled again after this time.
    pub window: Duration,
}

impl Default for Restart {
    fn default() -> Self {
        Self {
            min: Duration::from_millis(500),
            max: Duration::from_secs(30),
            limit: 5,
            window: Duration::from_mins(10),
        }
    }
}

section! {
    Restart:
    /// Initial backoff between restarts after a crash.
    min;
    /// Maximum backoff between restarts.
    max;
    /// This many crashes within `window` disable the provider.
    limit, in 1..=1_000;
    /// How long crashes count, and how long the provider stays disabled.
    window;
}

#[derive(Debug, Default)]
pub(crate) struct Crashes(VecDeque<Instant>);

impl Crashes {
    /// Counts a crash. Returns the delay before the next start: a random part of a maximum that doubles with
    /// each crash. `random` is uniform in `[0, 1)`.
    ///
    /// # Errors
    /// There were too many crashes. Returns their number.
    pub(crate) fn add(&mut self, restart: &Restart, now: Instant, random: f64) -> Result<Duration, usize> {
        self.0.push_back(now);
        self.0.retain(|crash| now.saturating_duration_since(*crash) <= restart.window);

        let crashes = self.0.len();
        if crashes >= restart.limit {
            return Err(crashes);
        }

        let doublings = u32::try_from(crashes.saturating_sub(1)).unwrap_or(u32::MAX);
        let longest = Backoff { first: restart.min, cap: restart.max }.delay(doublings);
        Ok(longest.mul_f64(random.clamp(0.0, 1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results for crashes at these seconds, in the middle of the random range.
    fn delays(seconds: impl IntoIterator<Item = u64>) -> Vec<Result<u128, usize>> {
        let (start, mut crashes) = (Instant::now(), Crashes::default());
        let add = |second| crashes.add(&Restart::default(), start + Duration::from_secs(second), 0.5);
        seconds.into_iter().map(add).map(|delay| delay.map(|delay| delay.as_millis())).collect()
    }

    #[test]
    fn delays_double_and_five_crashes_within_ten_minutes_disable_the_provider() {
        assert_eq!(delays([0, 1, 2, 3, 4]), [Ok(250), Ok(500), Ok(1_000), Ok(2_000), Err(5)]);
    }

    #[test]
    fn crashes_far_apart_do_not_count_together() {
        assert_eq!(delays((0..20).map(|crash| crash * 601)), [Ok(250); 20]);
    }

    #[test]
    fn no_delay_is_longer_than_the_maximum() {
        let restart = Restart { limit: usize::MAX, ..Restart::default() };
        let (now, mut crashes) = (Instant::now(), Crashes::default());
        let longest = (0..100).map(|_| crashes.add(&restart, now, 1.0).unwrap()).max();
        assert_eq!(longest, Some(restart.max));
    }
}
