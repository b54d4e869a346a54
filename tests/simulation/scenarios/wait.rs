//! Waits for conditions in simulated time.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// For what needs no timeout to expire. It is shorter than the time between two discoveries.
pub const SOON: Duration = Duration::from_secs(30);
/// For what waits for a lease, a server's lock, a retry or a census.
pub const LATER: Duration = Duration::from_mins(9);

/// Looks often at first, to catch short states, and then seldom, to save processor time.
pub async fn until_equal<T: PartialEq + Debug>(
    timeout: Duration,
    what: &str,
    expected: T,
    mut look: impl AsyncFnMut() -> T,
) {
    let began = Instant::now();
    loop {
        let found = look().await;
        if found == expected {
            return;
        }

        assert!(began.elapsed() < timeout, "{what}: {found:?} instead of {expected:?} after {timeout:?}");
        sleep((began.elapsed() / 10).clamp(Duration::from_millis(50), Duration::from_secs(2))).await;
    }
}

pub async fn until(timeout: Duration, what: &str, condition: impl AsyncFnMut() -> bool) {
    until_equal(timeout, what, true, condition).await;
}
