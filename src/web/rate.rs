//! Calculates the provisioning rates that the overview page shows, from periodic samples of the totals.
//!
//! Each range of the chart keeps its own samples, further apart for longer ranges. The caller supplies the
//! time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quartermaster_kit::time::WallClock;

pub(super) const SAMPLE_EVERY: Duration = Duration::from_secs(2);
/// The current rate is the average over this time.
const WINDOW: Duration = Duration::from_mins(1);

/// A time range of the chart. Each has its own interval between points, which limits their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Range {
    /// The name in URLs.
    pub name: &'static str,
    pub label: &'static str,
    pub seconds: u64,
    /// Seconds between two points, a multiple of [`SAMPLE_EVERY`].
    pub step: u64,
    /// Number of sections of the time axis.
    pub sections: u64,
}

impl Range {
    pub(crate) const QUARTER_HOUR: Self =
        Self { name: "15m", label: "15 min", seconds: 900, step: 60, sections: 3 };
    pub(crate) const HOUR: Self = Self { name: "1h", label: "1 h", seconds: 3600, step: 60, sections: 4 };
    pub(crate) const SIX_HOURS: Self =
        Self { name: "6h", label: "6 h", seconds: 6 * 3600, step: 300, sections: 6 };
    pub(super) const DAY: Self =
        Self { name: "24h", label: "24 h", seconds: 24 * 3600, step: 900, sections: 4 };
    pub(super) const ALL: [Self; 4] = [Self::QUARTER_HOUR, Self::HOUR, Self::SIX_HOURS, Self::DAY];

    pub(super) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|range| range.name == name)
    }
}

#[derive(Debug, Clone, Copy)]
struct TotalsSample {
    at: Instant,
    unix: i64,
    provisioned: u64,
    failed: u64,
}

/// The samples of the last minute and of each range.
#[derive(Debug, Default)]
pub(super) struct Rates {
    recent: VecDeque<TotalsSample>,
    /// In the order of [`Range::ALL`].
    ranges: [VecDeque<TotalsSample>; 4],
}

/// Rates at one time, in hosts per minute.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Rate {
    /// Unix seconds.
    pub unix: i64,
    pub provisioned: u64,
    /// Failed attempts to provision a server.
    pub failed: u64,
}

impl Rates {
    /// Records the totals since the start, and drops the samples that are too old.
    pub(super) fn sample(&mut self, provisioned: u64, failed: u64, at: Instant, wall: WallClock) {
        let sample = TotalsSample { at, unix: wall.seconds(), provisioned, failed };
        let age = |older: &TotalsSample| at.saturating_duration_since(older.at);

        self.recent.push_back(sample);
        while self.recent.front().is_some_and(|first| age(first) > WINDOW) {
            self.recent.pop_front();
        }

        for (range, samples) in Range::ALL.into_iter().zip(&mut self.ranges) {
            // Tolerate samples that are slightly early.
            let due = Duration::from_secs(range.step).saturating_sub(SAMPLE_EVERY / 2);
            if samples.back().is_some_and(|last| age(last) < due) {
                continue;
            }

            samples.push_back(sample);
            let max_age = Duration::from_secs(range.seconds).saturating_add(SAMPLE_EVERY);
            while samples.front().is_some_and(|first| age(first) > max_age) {
                samples.pop_front();
            }
        }
    }

    /// The average over the last minute.
    pub(super) fn now(&self) -> Rate {
        match (self.recent.front(), self.recent.back()) {
            (Some(first), Some(last)) => rate(first, last),
            _ => Rate::default(),
        }
    }

    /// The rates of a range, oldest first. Each is the average since the previous point.
    pub(super) fn of(&self, range: Range) -> Vec<Rate> {
        let samples = Range::ALL.into_iter().zip(&self.ranges).find(|(known, _)| *known == range);
        let Some((_, samples)) = samples else { return Vec::new() };
        samples.iter().zip(samples.iter().skip(1)).map(|(earlier, later)| rate(earlier, later)).collect()
    }
}

/// The growth of the totals between two samples, per minute and rounded.
fn rate(earlier: &TotalsSample, later: &TotalsSample) -> Rate {
    let millis = later.at.saturating_duration_since(earlier.at).as_millis();
    let per_minute = |before: u64, after: u64| {
        let rounded = u128::from(after.saturating_sub(before))
            .saturating_mul(WINDOW.as_millis())
            .saturating_add(millis / 2)
            .checked_div(millis)
            .unwrap_or_default();
        u64::try_from(rounded).unwrap_or(u64::MAX)
    };

    Rate {
        unix: later.unix,
        provisioned: per_minute(earlier.provisioned, later.provisioned),
        failed: per_minute(earlier.failed, later.failed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: i64 = 1_700_000_000;

    /// Samples with these totals, at intervals of [`SAMPLE_EVERY`].
    fn sampled(totals: impl Iterator<Item = (u64, u64)>) -> Rates {
        let (mut rates, start) = (Rates::default(), Instant::now());
        for ((provisioned, failed), n) in totals.zip(0..) {
            let passed = SAMPLE_EVERY * n;
            let unix = START + i64::try_from(passed.as_secs()).unwrap();
            rates.sample(provisioned, failed, start + passed, WallClock::from_seconds(unix));
        }
        rates
    }

    #[test]
    fn nothing_and_one_sample_are_no_rate() {
        for samples in [0, 1] {
            let rates = sampled((0..samples).map(|n| (n, n)));
            assert_eq!((rates.now().provisioned, rates.of(Range::HOUR)), (0, vec![]));
        }
    }

    #[test]
    fn a_steady_growth_is_one_rate_whatever_the_time_it_was_watched() {
        for samples in [2, 6, 31, 100, 5000] {
            let rates = sampled((0..samples).map(|n| (n * 10, n)));
            assert_eq!((rates.now().provisioned, rates.now().failed), (300, 30), "{samples}");
            for range in Range::ALL {
                let points = rates.of(range);
                assert!(points.iter().all(|rate| (rate.provisioned, rate.failed) == (300, 30)), "{points:?}");
            }
        }
    }

    #[test]
    fn a_range_holds_its_time_and_no_more_points_than_that_takes() {
        let two_days = 2 * 24 * 60 * 30;
        let rates = sampled((0..two_days).map(|n| (n, 0)));
        for range in Range::ALL {
            let points = rates.of(range);
            let (first, last) = (points[0].unix, points[points.len() - 1].unix);
            let told = u64::try_from(last - first).unwrap() + range.step;
            assert_eq!(told, range.seconds, "{range:?}");
            assert!(points.len() <= 96, "{}", points.len());
        }
        assert!(rates.recent.len() <= 31);
    }

    #[test]
    fn the_rate_is_that_of_the_last_minute_and_the_range_shows_what_was_before() {
        let rates = sampled((0..=60).map(|n| (n * 100, 0)).chain((0..60).map(|_| (6000, 0))));
        assert_eq!(rates.now().provisioned, 0);
        let points = rates.of(Range::QUARTER_HOUR);
        assert_eq!((points[0].provisioned, points[points.len() - 1].provisioned), (3000, 0));
    }

    #[test]
    fn a_total_that_falls_is_no_growth() {
        let rates = sampled([(50, 5), (0, 0)].into_iter());
        assert_eq!((rates.now().provisioned, rates.now().failed), (0, 0));
    }
}
