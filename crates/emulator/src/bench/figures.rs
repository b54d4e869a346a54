//! The figures of one run, their spread over several runs, and the comparison with another provisioner.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::commands::CommandTimes;
use super::probe::Latency;
use super::renewal::RenewalFigures;
use super::restart::RestartFigures;
use crate::stage::Usage;

/// Resource usage of one process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Consumption {
    /// Seconds.
    pub(crate) cpu_s: f64,
    pub(crate) peak_rss_mib: f64,
}

impl Consumption {
    /// Usage between two samples. The peak memory is that of the whole time until `after`.
    pub(crate) fn between(before: Usage, after: Usage) -> Self {
        let peak_rss_mib = after.peak_kib.unwrap_or(0) as f64 / 1024.0;
        Self { cpu_s: after.cpu.saturating_sub(before.cpu).as_secs_f64(), peak_rss_mib }
    }
}

/// Response times of repeated requests, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct ResponseTimes {
    pub(crate) count: usize,
    pub(crate) p50_ms: f64,
    pub(crate) max_ms: f64,
    /// Requests without a reply within the time limit.
    pub(crate) failed: usize,
}

impl ResponseTimes {
    /// `None` is a failed request.
    pub(crate) fn of(response_times: &[Option<Duration>]) -> Self {
        let mut millis: Vec<f64> =
            response_times.iter().flatten().map(|took| took.as_secs_f64() * 1000.0).collect();
        millis.sort_by(f64::total_cmp);
        Self {
            count: response_times.len(),
            p50_ms: millis.get(millis.len() / 2).copied().unwrap_or(0.0),
            max_ms: millis.last().copied().unwrap_or(0.0),
            failed: response_times.len() - millis.len(),
        }
    }
}

/// The figures of one run.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct RunFigures {
    pub(crate) servers: u64,
    /// Servers that came back in normal mode.
    pub(crate) provisioned: u64,
    /// `configure` calls to servers that were already configured.
    pub(crate) duplicate_configures: u64,
    /// Failed attempts; each is retried later.
    pub(crate) failures: u64,
    /// Servers whose restart the provisioner has seen.
    pub(crate) confirmed: u64,
    pub(crate) helper_runs: u64,
    /// Median time of a provisioning attempt, from its first request to the restart request.
    #[serde(rename = "median_cycle_ms")]
    pub(crate) median_attempt_ms: Option<u64>,
    /// Seconds from the first announcement (with `--announce discovery`: the first request) to the last
    /// `configure`.
    pub(crate) elapsed_s: f64,
    /// Seconds from the first announcement until the last server was back from its restart.
    pub(crate) serving_s: f64,
    /// Servers per minute during `elapsed_s`.
    pub(crate) per_minute: f64,
    /// Without its helpers.
    pub(crate) provisioner: Consumption,
    /// The share of its busiest thread in the first instance's CPU time, in percent.
    #[serde(skip)]
    pub(crate) busiest_thread: Option<f64>,
    /// Seconds.
    pub(crate) helpers_cpu_s: f64,
    /// The disk space of the first instance's `state_dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) journal_mib: Option<f64>,
    pub(crate) broker: Consumption,
    pub(crate) fleet: Consumption,
    /// Messages that the brokers have delivered to any client, divided by `servers`. `None` with `--broker`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) deliveries_per_server: Option<f64>,
    /// The size of these messages, in kB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delivered_kb_per_server: Option<f64>,
    pub(crate) steps: BTreeMap<String, Latency>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) helper_wait: Option<Latency>,
    /// How long servers waited in the queue before their attempt began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queue_wait: Option<Latency>,
    /// The highest number of queued hosts seen.
    pub(crate) most_waiting: u64,
    /// Response times of `GET /metrics` during the run.
    pub(crate) metrics_answer: ResponseTimes,
    /// Response times of control requests during the run; `None` if the control service is not probed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) control_answer: Option<ResponseTimes>,
    /// Seconds from the announcement of the server added last (`--lone`) until it was configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lone_s: Option<f64>,
    /// Seconds that `quartermaster diff` took for all servers (`--diff`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) diff_s: Option<f64>,
    #[serde(skip)]
    pub(crate) commands: Option<CommandTimes>,
    /// With `--renew`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) renewal: Option<RenewalFigures>,
    /// With `--restart`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restart: Option<RestartFigures>,
}

impl RunFigures {
    pub(crate) const fn is_complete(&self) -> bool {
        self.provisioned == self.servers
    }

    /// The CPU time of the provisioner and its helpers, in seconds.
    pub(crate) fn cpu_s(&self) -> f64 {
        self.provisioner.cpu_s + self.helpers_cpu_s
    }
}

/// Whether a higher or a lower value is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Better {
    More,
    Less,
}

/// Minimum, median and maximum of a figure over several runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// All zero if there are no values.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let at = |position: usize| values.get(position).copied().unwrap_or(0.0);
        let (last, middle) = (values.len().saturating_sub(1), values.len() / 2);
        let median = if values.len().is_multiple_of(2) && middle > 0 {
            f64::midpoint(at(middle - 1), at(middle))
        } else {
            at(middle)
        };
        Self { min: at(0), median, max: at(last) }
    }
}

/// Reads a figure of a run, if the run has it.
type ReadFigure = fn(&RunFigures) -> Option<f64>;

/// The compared figures: name, whether a higher or a lower value is better, and the value.
const COMPARED_FIGURES: [(&str, Better, ReadFigure); 23] = [
    ("servers a minute", Better::More, |run| Some(run.per_minute)),
    ("elapsed, s", Better::Less, |run| Some(run.elapsed_s)),
    ("provisioner's CPU time, s", Better::Less, |run| Some(run.provisioner.cpu_s)),
    ("helpers' CPU time, s", Better::Less, |run| Some(run.helpers_cpu_s)),
    ("broker's CPU time, s", Better::Less, |run| Some(run.broker.cpu_s)),
    ("fleet's CPU time, s", Better::Less, |run| Some(run.fleet.cpu_s)),
    ("provisioner's peak memory, MiB", Better::Less, |run| Some(run.provisioner.peak_rss_mib)),
    ("broker's peak memory, MiB", Better::Less, |run| Some(run.broker.peak_rss_mib)),
    ("fleet's peak memory, MiB", Better::Less, |run| Some(run.fleet.peak_rss_mib)),
    ("journal, MiB", Better::Less, |run| run.journal_mib),
    ("cycles that failed", Better::Less, |run| Some(run.failures as f64)),
    ("deliveries per server", Better::Less, |run| run.deliveries_per_server),
    ("delivered per server, kB", Better::Less, |run| run.delivered_kb_per_server),
    ("wait of the additional server, s", Better::Less, |run| run.lone_s),
    ("diff, s", Better::Less, |run| run.diff_s),
    ("renewal of one, s", Better::Less, |run| Some(run.renewal?.one_s)),
    ("of that, the server's own delays, s", Better::Less, |run| Some(run.renewal?.own_delay_s)),
    ("renewal of all, s", Better::Less, |run| Some(run.renewal?.all_s)),
    ("CPU time for the renewal of all, s", Better::Less, |run| Some(run.renewal?.cpu_s)),
    ("median time out of service, s", Better::Less, |run| Some(run.renewal?.median_outage_s)),
    ("after a restart: servers checked", Better::More, |run| Some(run.restart?.checked as f64)),
    ("after a restart: time until healthy, s", Better::Less, |run| Some(run.restart?.healthy_s)),
    ("after a restart: peak memory, MiB", Better::Less, |run| Some(run.restart?.provisioner.peak_rss_mib)),
];

/// Each compared figure over several runs. Leaves out those that no run has.
pub(crate) fn spreads(runs: &[RunFigures]) -> Vec<(&'static str, Spread, Better)> {
    let spread = |(name, better, value): (&'static str, Better, ReadFigure)| {
        let values: Vec<f64> = runs.iter().filter_map(value).collect();
        (!values.is_empty()).then(|| (name, Spread::of(values), better))
    };
    COMPARED_FIGURES.into_iter().filter_map(spread).collect()
}

/// One figure of Quartermaster (`ours`) and of the provisioner of `--against` (`theirs`).
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Ratio {
    pub(crate) figure: &'static str,
    pub(crate) ours: Spread,
    pub(crate) theirs: Spread,
    /// How many times better our median is; `None` if either median is zero.
    pub(crate) times_better: Option<f64>,
}

/// The ratios of the figures that both provisioners have.
pub(crate) fn ratios(ours: &[RunFigures], theirs: &[RunFigures]) -> Vec<Ratio> {
    let theirs = spreads(theirs);
    let pair = |(figure, ours, better): (&'static str, Spread, Better)| {
        let (_, theirs, _) = theirs.iter().find(|(name, _, _)| *name == figure)?;
        let (good, bad) = match better {
            Better::More => (ours.median, theirs.median),
            Better::Less => (theirs.median, ours.median),
        };
        let times_better = (good > 0.0 && bad > 0.0).then(|| good / bad);
        Some(Ratio { figure, ours, theirs: *theirs, times_better })
    };
    spreads(ours).into_iter().filter_map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_an_even_number_is_between_the_middle_ones() {
        assert_eq!(Spread::of([4.0, 1.0, 3.0, 2.0]), Spread { min: 1.0, median: 2.5, max: 4.0 });
        assert_eq!(Spread::of([5.0, 1.0, 3.0]), Spread { min: 1.0, median: 3.0, max: 5.0 });
        assert_eq!(Spread::of([7.0]), Spread { min: 7.0, median: 7.0, max: 7.0 });
        assert_eq!(Spread::of([]), Spread::default());
    }

    #[test]
    fn what_did_not_answer_is_counted_and_not_timed() {
        let told = ResponseTimes::of(&[Some(Duration::from_millis(3)), None, Some(Duration::from_millis(1))]);
        assert_eq!((told.count, told.failed), (3, 1));
        assert!((told.max_ms - 3.0).abs() < 1e-9, "{told:?}");
    }

    #[test]
    fn better_is_more_servers_and_less_time() {
        let run = |per_minute, cpu_s| RunFigures {
            per_minute,
            provisioner: Consumption { cpu_s, peak_rss_mib: 0.0 },
            ..RunFigures::default()
        };
        let told = ratios(&[run(30_000.0, 1.0)], &[run(2_500.0, 33.0)]);
        let times =
            |name| told.iter().find(|ratio| ratio.figure == name).and_then(|ratio| ratio.times_better);
        assert_eq!(times("servers a minute"), Some(12.0));
        assert_eq!(times("provisioner's CPU time, s"), Some(33.0));
        assert_eq!(times("provisioner's peak memory, MiB"), None);
    }
}
