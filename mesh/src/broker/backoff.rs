//! How long the mesh's programs wait before they try again, for each kind of failure.

use std::time::Duration;

use quartermaster_common::backoff::Backoff;

/// Exponential backoff: the delay doubles from `first` up to `cap`. With `jitter`, it varies by up to 20%.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryDelays {
    first: Duration,
    cap: Duration,
    jitter: bool,
}

impl RetryDelays {
    /// The vault, an archive or a bucket is unavailable.
    pub(crate) const NO_ANSWER: Self = Self::new(Duration::from_secs(1), Duration::from_secs(30));
    /// The vault doesn't have the value yet.
    pub(crate) const ABSENT: Self = Self::new(Duration::from_secs(2), Duration::from_mins(1));
    /// The vault refused the request, which lasts until an operator changes something. A fixed delay without
    /// jitter.
    pub const REFUSED: Self =
        Self { first: Duration::from_mins(10), cap: Duration::from_mins(10), jitter: false };
    /// The archive is invalid or has the wrong digest.
    pub(crate) const WRONG_ARCHIVE: Self = Self::new(Duration::from_mins(1), Duration::from_mins(10));
    /// The engine is unavailable, or has another version of the module's plan.
    pub(crate) const ENGINE: Self = Self::new(Duration::from_millis(500), Duration::from_secs(10));
    /// How long a read through `serve` waits for its answer.
    pub(super) const RELAY: Self = Self::new(Duration::from_secs(1), Duration::from_secs(8));
    /// A replica that is behind has answered.
    pub(super) const STALE: Self = Self::new(Duration::from_millis(50), Duration::from_secs(1));

    const fn new(first: Duration, cap: Duration) -> Self {
        Self { first, cap, jitter: true }
    }

    /// Returns the delay before the next attempt. `earlier_failures` is 0 after the first failure.
    pub fn delay(&self, earlier_failures: u32) -> Duration {
        let plain = Backoff { first: self.first, cap: self.cap }.delay(earlier_failures);
        if self.jitter { plain.mul_f64(rand::random_range(0.8..1.2)) } else { plain }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALL: [(RetryDelays, u64, u64); 5] = [
        (RetryDelays::NO_ANSWER, 1_000, 30_000),
        (RetryDelays::ABSENT, 2_000, 60_000),
        (RetryDelays::REFUSED, 600_000, 600_000),
        (RetryDelays::WRONG_ARCHIVE, 60_000, 600_000),
        (RetryDelays::ENGINE, 500, 10_000),
    ];

    proptest! {
        #[test]
        fn delays_double_to_their_cap_with_a_fifth_of_jitter(failed in 0..200_u32) {
            for (backoff, first, cap) in ALL {
                let plain = Duration::from_millis(first.saturating_mul(2_u64.saturating_pow(failed)).min(cap));
                let delay = backoff.delay(failed);
                prop_assert!(delay >= plain.mul_f64(0.799) && delay <= plain.mul_f64(1.201), "{:?} {:?}", backoff, delay);
            }
        }
    }

    #[test]
    fn a_refusal_is_retried_after_exactly_ten_minutes() {
        assert_eq!([0, 9].map(|failed| RetryDelays::REFUSED.delay(failed)), [Duration::from_mins(10); 2]);
    }
}
