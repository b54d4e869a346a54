//! Wall-clock time as a value, and the formatting of durations for people.
//!
//! Neither this package nor `proto` reads the clock. Their callers pass a [`WallClock`], so that tests can control
//! the time.

use std::time::Duration;

/// Whole milliseconds. Saturates at `u64::MAX`.
pub fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a duration for people, rounded: `340 ms`, `2.4 s`, `22 s`, `5 min`, `2 h 5 min`, `30 d`.
pub fn rounded(duration: Duration) -> String {
    let ms = whole_ms(duration);
    let seconds = ms.saturating_add(500) / 1000;
    let two = |big: u64, big_unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{big} {big_unit}"),
        small => format!("{big} {big_unit} {small} {small_unit}"),
    };

    match ms {
        1..1000 => format!("{ms} ms"),
        1000..10_000 if ms % 1000 >= 100 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        _ if seconds >= 72 * 3600 => two(seconds / 86_400, "d", seconds / 3600 % 24, "h"),
        _ if seconds >= 3600 => two(seconds / 3600, "h", seconds / 60 % 60, "min"),
        _ if seconds > 600 || (seconds > 0 && seconds.is_multiple_of(60)) => format!("{} min", seconds / 60),
        _ => format!("{seconds} s"),
    }
}

/// A point in time, in nanoseconds since the Unix epoch. Version 2 of Choria's protocol sends nanoseconds;
/// version 1 and tokens use seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallClock {
    nanos: i64,
}

impl WallClock {
    /// Negative values are before the Unix epoch.
    pub const fn from_nanos(nanos: i64) -> Self {
        Self { nanos }
    }

    /// Saturates at a whole second in the year 2262.
    pub const fn from_seconds(seconds: i64) -> Self {
        Self { nanos: seconds.saturating_mul(1_000_000_000) / 1_000_000_000 * 1_000_000_000 }
    }

    /// Since the Unix epoch.
    pub const fn nanos(self) -> i64 {
        self.nanos
    }

    /// Since the Unix epoch, rounded down.
    pub const fn seconds(self) -> i64 {
        self.nanos.div_euclid(1_000_000_000)
    }

    /// Adds `seconds`, which can be negative. Saturates.
    #[must_use]
    pub const fn plus_seconds(self, seconds: i64) -> Self {
        Self { nanos: self.nanos.saturating_add(seconds.saturating_mul(1_000_000_000)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_rounded_for_people() {
        let shown =
            [0, 340, 1000, 2450, 22_001, 90_000, 300_000, 3_601_500, 7_500_000, 86_400_000, 273_600_000]
                .map(|ms| rounded(Duration::from_millis(ms)));

        assert_eq!(
            shown,
            ["0 s", "340 ms", "1 s", "2.4 s", "22 s", "90 s", "5 min", "1 h", "2 h 5 min", "24 h", "3 d 4 h"]
        );
    }

    #[test]
    fn seconds_round_down_also_before_the_epoch() {
        assert_eq!(WallClock::from_nanos(1_999_999_999).seconds(), 1);
        assert_eq!(WallClock::from_nanos(-1).seconds(), -1);
    }

    #[test]
    fn far_times_saturate() {
        for (seconds, limit) in [(i64::MAX, 9_223_372_036), (i64::MIN, -9_223_372_036)] {
            assert_eq!(WallClock::from_seconds(seconds).nanos(), limit * 1_000_000_000);
        }
        assert_eq!(WallClock::from_seconds(5).plus_seconds(-3), WallClock::from_seconds(2));
    }
}
