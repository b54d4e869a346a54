//! Computes the delays of exponential backoff, for the retries and restarts of all packages. A delay never exceeds
//! its cap, whatever the number of failures. Each user adds the jitter that suits it.

use std::time::Duration;

/// A delay that doubles from `first` up to `cap`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub cap: Duration,
}

impl Backoff {
    pub fn delay(self, earlier_failures: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(earlier_failures)).min(self.cap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_cap() {
        let backoff = Backoff { first: Duration::from_secs(3), cap: Duration::from_secs(20) };
        let delays =
            [0, 1, 2, 3, 32, u32::MAX].map(|earlier_failures| backoff.delay(earlier_failures).as_secs());
        assert_eq!(delays, [3, 6, 12, 20, 20, 20]);
    }
}
