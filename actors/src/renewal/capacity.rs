//! Estimates how fast servers can be renewed, for the duration that `reprovision` shows and for a warning in `status`.
//!
//! Servers in progress count toward the failure limit, so that limit also bounds the throughput. The warning appears as
//! soon as the fleet needs more than half of it, long before a backlog could end in emergency renewals. No renewal
//! decision depends on these estimates.

use std::time::Duration;

use quartermaster_common::text::counted;

use super::schedule::is_running;
use crate::renewal::window::RenewalWindow;
use crate::servers::settings::Percent;
use crate::servers::state::TrackerState;

const HOUR: Duration = Duration::from_hours(1);
/// The highest value of `renewal.rate`.
const MAX_RATE: f64 = 6000.0;

/// What limits the throughput of renewal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Capacity {
    /// How many servers may be in progress at the same time.
    at_once: u32,
    renewal_time: Duration,
    /// `renewal.rate`, in servers per minute.
    rate: u32,
}

fn saturated(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl Capacity {
    /// About how long this many renewals take. The first server goes alone, because of slow start.
    pub(crate) fn time_for(self, servers: usize) -> Duration {
        let Some(others) = saturated(servers).checked_sub(1) else { return Duration::ZERO };

        let by_limit = self.renewal_time.saturating_mul(others.div_ceil(self.at_once.max(1)));
        let by_rate = Duration::from_mins(1).saturating_mul(others) / self.rate.max(1);
        self.renewal_time.saturating_add(by_limit.max(by_rate))
    }

    /// The warning if `needed` renewals per hour are more than half of the capacity. The renewal window is open for
    /// `open_share` of the time, and `failed` servers use up a part of the failure limit.
    fn warning(self, needed: f64, open_share: f64, failed: usize) -> Option<String> {
        let rounds_per_hour = HOUR.div_duration_f64(self.renewal_time) * open_share;
        let minutes_per_hour = 60.0 * open_share;
        let wanted_at_once = (2.0 * needed / rounds_per_hour).ceil();
        let wanted_rate = (2.0 * needed / minutes_per_hour).ceil();

        let mut fixes = Vec::new();
        if wanted_at_once > f64::from(self.at_once) {
            fixes.push(format!("`renewal.max_failures: {}`", wanted_at_once + f64::from(saturated(failed))));
        }
        if wanted_rate > f64::from(self.rate) {
            fixes.push(format!("`renewal.rate: {wanted_rate}`"));
        }
        if fixes.is_empty() {
            return None;
        }

        let mut fix = if wanted_rate > MAX_RATE {
            "issue credentials that last longer".to_owned()
        } else {
            format!("set {}", fixes.join(" and "))
        };
        if open_share < 1.0 {
            fix.push_str(", or extend `renewal.window`");
        }
        if failed > 0 {
            let servers = counted(failed, "failed server", "failed servers");
            fix = format!("{fix}, or repair or forget the {servers}");
        }

        let possible =
            (f64::from(self.at_once) * rounds_per_hour).min(f64::from(self.rate) * minutes_per_hour);
        Some(format!(
            "renewal may fall behind, because it needs {:.0} servers per day, which is more than half of its \
             capacity of {:.0}: {fix}",
            (needed * 24.0).ceil(),
            (possible * 24.0).floor()
        ))
    }
}

impl TrackerState {
    /// The capacity while the failure limit leaves room for this many servers in progress.
    pub(crate) fn capacity(&self, room: usize) -> Capacity {
        Capacity {
            at_once: saturated(room.min(self.canary.max_unconfirmed)),
            renewal_time: self.records.pace.renewal_time(&self.canary),
            rate: self.records.schedule.settings().rate,
        }
    }

    /// The renewals per hour with which all running servers are renewed between the start of `renewal.between` and
    /// their expiry, even if they were provisioned together. This visits every record.
    pub(crate) fn needed_renewals(&self) -> f64 {
        let [Percent(start), _] = self.records.schedule.settings().between.0;
        let running = self.records.all().values().filter(|record| is_running(record));
        let lifetimes = running.filter_map(|record| record.credential.life()).filter(|life| !life.is_zero());

        let per_lifetime: f64 = lifetimes.map(|life| HOUR.div_duration_f64(life)).sum();
        per_lifetime * 100.0 / (100.0 - f64::from(start))
    }

    /// The warning if automatic renewal needs more than half of its capacity. A stop is reported separately.
    pub(crate) fn capacity_warning(&self, needed: f64) -> Option<String> {
        let settings = self.records.schedule.settings();
        let failed = self.renewal_tally().failed();
        let room = self.max_failures().saturating_sub(failed);
        if !settings.enabled || room == 0 {
            return None;
        }

        let open_share = settings.window.as_ref().map_or(1.0, RenewalWindow::open_share);
        self.capacity(room).warning(needed, open_share, failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 25 servers per minute, or 1,500 per hour.
    const DEFAULT: Capacity = Capacity { at_once: 5, renewal_time: Duration::from_secs(12), rate: 60 };

    #[test]
    fn duration_follows_the_limit_or_the_rate() {
        let seconds = |capacity: Capacity, servers| capacity.time_for(servers).as_secs();

        assert_eq!([0, 1, 2, 6, 1001].map(|servers| seconds(DEFAULT, servers)), [0, 12, 24, 24, 2412]);
        assert_eq!(seconds(Capacity { at_once: 100, ..DEFAULT }, 1001), 1012);
    }

    #[test]
    fn warning_begins_above_half_and_names_the_values() {
        let fix = |capacity: Capacity, needed, open_share, failed| {
            Some(capacity.warning(needed, open_share, failed)?.split_once(": ")?.1.to_owned())
        };

        assert_eq!(fix(DEFAULT, 750.0, 1.0, 0), None);
        assert_eq!(fix(DEFAULT, 751.0, 1.0, 0).unwrap(), "set `renewal.max_failures: 6`");
        assert_eq!(
            fix(DEFAULT, 750.0, 0.25, 0).unwrap(),
            "set `renewal.max_failures: 20` and `renewal.rate: 100`, or extend `renewal.window`"
        );
        assert_eq!(
            fix(Capacity { at_once: 1, ..DEFAULT }, 300.0, 1.0, 4).unwrap(),
            "set `renewal.max_failures: 6`, or repair or forget the 4 failed servers"
        );
        assert_eq!(fix(DEFAULT, 200_000.0, 1.0, 0).unwrap(), "issue credentials that last longer");
    }
}
