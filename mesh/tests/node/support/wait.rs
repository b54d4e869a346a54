//! Waits for conditions that can only be polled.

use std::fmt::Debug;
use std::future::Future;
use std::time::{Duration, Instant};

/// Polling interval.
const LOOK: Duration = Duration::from_millis(10);
/// Time limit, much longer than needed on an idle machine.
const LIMIT: Duration = Duration::from_secs(90);

/// Polls until `look` returns a value; fails with `what` after the time limit.
#[track_caller]
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move {
        let end = Instant::now() + LIMIT;
        loop {
            if let Some(found) = look() {
                return found;
            }
            assert!(Instant::now() < end, "{caller}: not within {LIMIT:?}: {what}");
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Polls until `look` returns `wanted`; fails with the last value after the time limit.
#[track_caller]
pub fn eventually_async<T, F>(wanted: T, mut look: impl FnMut() -> F) -> impl Future<Output = ()>
where
    T: PartialEq + Debug,
    F: Future<Output = T>,
{
    let caller = std::panic::Location::caller();
    async move {
        let end = Instant::now() + LIMIT;
        loop {
            let found = look().await;
            if found == wanted {
                return;
            }
            assert!(Instant::now() < end, "{caller}: not within {LIMIT:?}: {wanted:?}, but {found:?}");
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Fails if `happened` returns a message within this time. For things that must not happen and can't be awaited.
#[track_caller]
pub fn never(time: Duration, mut happened: impl FnMut() -> Option<String>) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if let Some(what) = happened() {
                panic!("{caller}: it happened: {what}");
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
