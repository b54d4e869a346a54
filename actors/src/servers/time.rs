//! Wall-clock timestamps for the tracker's records and decisions.
//!
//! Credentials are dated in seconds, and changes to servers in milliseconds. Two types keep these units from being
//! confused. Both are stored as plain numbers, and all arithmetic saturates, because a stored time may have any
//! value.

use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) const DAY: Duration = Duration::from_hours(24);

macro_rules! unix_time {
    ($name:ident, $as_units:ident, $from_units:ident) => {
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub i64);

        impl $name {
            /// Zero if `earlier` is later.
            pub fn since(self, earlier: Self) -> Duration {
                Duration::$from_units(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0))
            }

            /// The default stands for "never" or "unknown".
            pub(crate) fn is_unset(&self) -> bool {
                *self == Self::default()
            }
        }

        impl Add<Duration> for $name {
            type Output = Self;

            fn add(self, time: Duration) -> Self {
                Self(self.0.saturating_add(i64::try_from(time.$as_units()).unwrap_or(i64::MAX)))
            }
        }

        impl Sub<Duration> for $name {
            type Output = Self;

            fn sub(self, time: Duration) -> Self {
                Self(self.0.saturating_sub(i64::try_from(time.$as_units()).unwrap_or(i64::MAX)))
            }
        }
    };
}

unix_time!(UnixSeconds, as_secs, from_secs);
unix_time!(UnixMillis, as_millis, from_millis);

impl UnixSeconds {
    /// The expiry of a credential that never expires.
    pub const END: Self = Self(i64::MAX);

    /// The day in UTC, such as `2026-12-23`.
    pub(crate) fn date(self) -> String {
        let time = quartermaster_common::clock::rfc3339(self.0);
        time.split('T').next().unwrap_or_default().to_owned()
    }

    pub const fn millis(self) -> UnixMillis {
        UnixMillis(self.0.saturating_mul(1000))
    }
}

impl UnixMillis {
    pub const fn seconds(self) -> UnixSeconds {
        UnixSeconds(self.0 / 1000)
    }
}

/// How long a summary of the fleet is reused although records change: 50 ms for each full thousand of servers.
///
/// Computing one visits every record under the lock, so a large fleet would otherwise spend its time on summaries.
pub(crate) fn summary_lifetime(servers: usize) -> Duration {
    Duration::from_millis(50) * u32::try_from(servers / 1_000).unwrap_or(u32::MAX)
}
