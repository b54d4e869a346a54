//! The one place that reads the wall clock, for all packages. In a simulation it returns the simulated time
//! instead. Code that a test must control takes a [`Clock`].

use std::sync::Arc;

use quartermaster_kit::time::WallClock;

use crate::utc::format_utc;

/// [`now`], or a clock that a test controls.
pub type Clock = Arc<dyn Fn() -> WallClock + Send + Sync>;

#[expect(clippy::disallowed_types, reason = "the one place that reads the wall clock")]
pub fn now() -> WallClock {
    if let Some(simulator) = crate::simulator::current() {
        return simulator.now();
    }

    let since = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH);
    let nanos = since.map_or(0, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX));
    WallClock::from_nanos(nanos)
}

/// The current time in Unix milliseconds.
pub fn unix_ms() -> i64 {
    now().nanos().div_euclid(1_000_000)
}

/// Formats Unix seconds as RFC 3339 in UTC.
pub fn rfc3339(seconds: i64) -> String {
    // RFC 3339 has no negative years.
    let shown = format_utc(seconds, "%Y-%m-%dT%H:%M:%SZ").filter(|text| !text.starts_with('-'));
    shown.unwrap_or_else(|| format!("Unix time {seconds}"))
}
