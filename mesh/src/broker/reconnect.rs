//! Delays between attempts to connect. They vary widely, because all machines lose a broker at the same
//! moment.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_common::backoff::Backoff;

use super::timeout_extension::TimeoutExtension;

/// A broker that is down refuses at once, which costs it nothing.
const NORMAL_BACKOFF: Backoff = Backoff { first: Duration::from_millis(50), cap: Duration::from_secs(2) };
/// An attempt that fails after this long may have met a broker with more new connections than it can
/// authenticate.
const SLOW_ATTEMPT: Duration = Duration::from_secs(2);
/// After a slow attempt, machines wait longer. The mesh's services, such as the vault, don't, so they connect
/// first.
const OVERLOAD_BACKOFF: Backoff = Backoff { first: Duration::from_secs(4), cap: Duration::from_secs(48) };

pub(super) struct Reconnects {
    /// Extends the timeouts of requests while the brokers are slow. Only a machine that has joined the mesh
    /// has it.
    timeout_extension: Option<Arc<TimeoutExtension>>,
    last_began: Option<Instant>,
    slow_attempts: u32,
}

impl Reconnects {
    pub(super) const fn new(timeout_extension: Option<Arc<TimeoutExtension>>) -> Self {
        Self { timeout_extension, last_began: None, slow_attempts: 0 }
    }

    /// `tries` counts the attempts since the last connection, from 1.
    pub(super) fn delay(&mut self, tries: usize, now: Instant) -> Duration {
        // The NATS client also asks before the first connection.
        let Some(began) = self.last_began.replace(now) else { return Duration::ZERO };
        let took = now.saturating_duration_since(began);

        let mut delay = NORMAL_BACKOFF.delay(tries.try_into().unwrap_or(u32::MAX));
        if tries <= 1 {
            // A connection was just lost, so `took` is its lifetime and says nothing about the broker's load.
            self.slow_attempts = 0;
        } else if let Some(timeout_extension) = &self.timeout_extension
            && took >= SLOW_ATTEMPT
        {
            timeout_extension.note(took);
            delay = OVERLOAD_BACKOFF.delay(self.slow_attempts);
            self.slow_attempts = self.slow_attempts.saturating_add(1);
        }

        let delay = delay.mul_f64(rand::random_range(0.25..1.25));
        self.last_began = Some(now + delay);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last delay in milliseconds, if each attempt fails after this many seconds.
    fn last_delay(is_machine: bool, attempts: usize, seconds: u64) -> u128 {
        let mut reconnects = Reconnects::new(is_machine.then(Arc::default));
        let mut now = Instant::now();
        let mut delay = Duration::ZERO;
        for tries in 1..=attempts {
            delay = reconnects.delay(tries, now);
            now += delay + Duration::from_secs(seconds);
        }
        delay.as_millis()
    }

    #[test]
    fn only_machines_avoid_an_overloaded_broker() {
        for (is_machine, attempts, seconds, longest) in [
            (true, 2, 0, 250),
            (true, 20, 0, 2_500),
            (true, 2, 5, 5_000),
            (true, 20, 5, 60_000),
            (false, 20, 5, 2_500),
        ] {
            let mut delays: Vec<_> = (0..1_000).map(|_| last_delay(is_machine, attempts, seconds)).collect();
            delays.sort_unstable();
            assert!(
                delays[0] < longest / 3 && (longest * 9 / 10..=longest).contains(&delays[999]),
                "{longest}"
            );
        }
    }
}
