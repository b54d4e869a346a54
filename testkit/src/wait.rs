//! Waits for conditions that can only be polled.

use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(10);
/// Much longer than needed on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(90);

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
        let end = Instant::now() + timeout;
        loop {
            if let Some(found) = condition().value() {
                return found;
            }
            assert!(Instant::now() < end, "{caller}: not within {timeout:?}: {what}");
            sleep(POLL).await;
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
    let end = std::time::Instant::now() + timeout;
    loop {
        if let Some(found) = condition().value() {
            return found;
        }
        assert!(std::time::Instant::now() < end, "not within {timeout:?}: {what}");
        std::thread::sleep(2 * POLL);
    }
}

/// Polls until `look` returns `wanted`. Fails with the last value after the timeout.
#[track_caller]
pub fn eventually_equals<T, F>(wanted: T, mut look: impl FnMut() -> F) -> impl Future<Output = ()>
where
    T: PartialEq + Debug,
    F: Future<Output = T>,
{
    let caller = Location::caller();
    async move {
        let end = Instant::now() + TIMEOUT;
        loop {
            let found = look().await;
            if found == wanted {
                return;
            }
            assert!(Instant::now() < end, "{caller}: not within {TIMEOUT:?}: {wanted:?}, but {found:?}");
            sleep(POLL).await;
        }
    }
}

/// Fails if `happened` returns a message within this time. For things that must not happen and can't be awaited.
#[track_caller]
pub fn never(time: Duration, mut happened: impl FnMut() -> Option<String>) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if let Some(what) = happened() {
                panic!("{caller}: it happened: {what}");
            }
            sleep(POLL).await;
        }
    }
}
