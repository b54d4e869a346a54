//! Makes a machine wait longer while its brokers are slow.
//!
//! A cluster creates consumers one after the other. When thousands of machines start, fixed timeouts would
//! make all of them give up, delete their consumers and ask again, so that none ever gets one.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A request that takes longer shows that the brokers are busy.
const SLOW_REQUEST: Duration = Duration::from_secs(2);
const MAX_EXTRA: Duration = Duration::from_mins(1);
const EXTENSION_LIFETIME: Duration = Duration::from_mins(3);

/// The time to add to timeouts, and when it was set.
#[derive(Debug, Default)]
pub(super) struct TimeoutExtension(Mutex<Option<(Duration, Instant)>>);

impl TimeoutExtension {
    pub(super) fn extra(&self) -> Duration {
        match *self.0.lock() {
            Some((extra, since)) if since.elapsed() < EXTENSION_LIFETIME => extra,
            _ => Duration::ZERO,
        }
    }

    /// Records how long a request took until its reply or its timeout.
    pub(super) fn note(&self, took: Duration) {
        if took > SLOW_REQUEST {
            let extra = (2 * took).min(MAX_EXTRA).max(self.extra());
            *self.0.lock() = Some((extra, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeouts_grow_with_slow_requests_and_return() {
        let timeout_extension = TimeoutExtension::default();
        for (took, extra) in [(1, 0), (5, 10), (3, 10), (15, 30), (35, 60), (1, 60)] {
            timeout_extension.note(Duration::from_secs(took));
            assert_eq!(timeout_extension.extra().as_secs(), extra);
        }
        tokio::time::advance(EXTENSION_LIFETIME).await;
        assert_eq!(timeout_extension.extra(), Duration::ZERO);
    }
}
