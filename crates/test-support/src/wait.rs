//! Lets a test poll until a condition holds, instead of sleeping for a fixed time. After a timeout, the test fails
//! with a message that says what it was waiting for.

use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Much longer than needed on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The pause before the next poll. It grows with the time waited, because the polls of many tests add up to much CPU
/// time.
fn pause(waited: Duration) -> Duration {
    (waited / 8).clamp(Duration::from_millis(10), Duration::from_millis(200))
}

/// What a condition returns: `true` or `Some` when it holds.
pub trait Found {
    type Value;

    fn value(self) -> Option<Self::Value>;
}

impl Found for bool {
    type Value = ();

    fn value(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Found for Option<T> {
    type Value = T;

    fn value(self) -> Self {
        self
    }
}

/// Polls until the condition holds, and returns what it found. Fails with `what` after the timeout.
#[track_caller]
pub fn eventually<F: Found>(what: &str, condition: impl FnMut() -> F) -> impl Future<Output = F::Value> {
    eventually_within(TIMEOUT, what, condition)
}

/// Like [`eventually`], with another timeout.
#[track_caller]
pub fn eventually_within<F: Found>(
    timeout: Duration,
    what: &str,
    mut condition: impl FnMut() -> F,
) -> impl Future<Output = F::Value> {
    let caller = Location::caller();
    async move {
        let began = Instant::now();
        loop {
            if let Some(found) = condition().value() {
                return found;
            }
            assert!(began.elapsed() < timeout, "{caller}: not within {timeout:?}: {what}");
            sleep(pause(began.elapsed())).await;
        }
    }
}

/// Like [`eventually`], for tests without a runtime.
#[track_caller]
pub fn eventually_blocking<F: Found>(what: &str, condition: impl FnMut() -> F) -> F::Value {
    eventually_blocking_within(TIMEOUT, what, condition)
}

#[track_caller]
pub fn eventually_blocking_within<F: Found>(
    timeout: Duration,
    what: &str,
    mut condition: impl FnMut() -> F,
) -> F::Value {
    let began = std::time::Instant::now();
    loop {
        if let Some(found) = condition().value() {
            return found;
        }
        assert!(began.elapsed() < timeout, "not within {timeout:?}: {what}");
        std::thread::sleep(pause(began.elapsed()));
    }
}

/// Polls until `read` returns `wanted`. Fails with the last value after the timeout.
#[track_caller]
pub fn eventually_equals<T, F>(wanted: T, mut read: impl FnMut() -> F) -> impl Future<Output = ()>
where
    T: PartialEq + Debug,
    F: Future<Output = T>,
{
    let caller = Location::caller();
    async move {
        let began = Instant::now();
        loop {
            let found = read().await;
            if found == wanted {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "{caller}: not within {TIMEOUT:?}: {wanted:?}, but {found:?}");
            sleep(pause(began.elapsed())).await;
        }
    }
}

/// Fails if `happened` returns a message within this time. For things that must not happen and can't be
/// awaited.
#[track_caller]
pub fn never(time: Duration, mut happened: impl FnMut() -> Option<String>) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let began = Instant::now();
        while began.elapsed() < time {
            if let Some(what) = happened() {
                panic!("{caller}: it happened: {what}");
            }
            sleep(pause(Duration::ZERO)).await;
        }
    }
}
