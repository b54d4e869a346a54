//! The columns of the tables. Each shows the median of a row's runs, and a ratio also its range.

use crate::bench::RunFigures;
use crate::bench::figures::Spread;

type ReadFigure = fn(&RunFigures) -> Option<f64>;

pub(super) struct FigureColumn {
    pub head: &'static str,
    /// `None` for a ratio.
    decimals: Option<usize>,
    value: ReadFigure,
}

impl FigureColumn {
    const fn new(head: &'static str, decimals: usize, value: ReadFigure) -> Self {
        Self { head, decimals: Some(decimals), value }
    }

    /// Empty if no run has this figure.
    pub(super) fn cell(&self, runs: &[RunFigures]) -> String {
        let values: Vec<_> = runs.iter().filter_map(self.value).collect();
        match self.decimals {
            None => with_range(values),
            Some(_) if values.is_empty() => String::new(),
            Some(decimals) => format!("{:.decimals$}", Spread::of(values).median),
        }
    }

    /// Divides each run by the run of `base` in the same round. Empty unless all rounds have a ratio.
    pub(super) fn ratio(&self, runs: &[RunFigures], base: &[RunFigures]) -> String {
        let rounds = runs.iter().zip(base);
        let ratios = rounds.map(|(run, base)| quotient((self.value)(run)?, (self.value)(base)?));
        with_range(ratios.collect::<Option<_>>().unwrap_or_default())
    }
}

fn quotient(value: f64, base: f64) -> Option<f64> {
    (base > 0.0).then(|| value / base)
}

fn with_range(ratios: Vec<f64>) -> String {
    if ratios.is_empty() {
        return String::new();
    }

    let Spread { min, median, max } = Spread::of(ratios);
    format!("{median:.2} ({min:.2} to {max:.2})")
}

fn ms_per_server(seconds: f64, run: &RunFigures) -> f64 {
    seconds * 1_000.0 / run.servers as f64
}

pub(super) const RATE: FigureColumn = FigureColumn::new("servers per minute", 0, |run| Some(run.per_minute));

pub(super) const TIME_TO_SERVICE: FigureColumn =
    FigureColumn::new("time until all are in service, s", 0, |run| Some(run.serving_s));

/// Includes the CPU time of the helpers.
pub(super) const CPU_TIME: FigureColumn =
    FigureColumn::new("CPU time per server, ms", 2, |run| Some(ms_per_server(run.cpu_s(), run)));

pub(super) const MEMORY: FigureColumn =
    FigureColumn::new("peak memory, MiB", 0, |run| Some(run.provisioner.peak_rss_mib));

pub(super) const BUSIEST_THREAD: FigureColumn =
    FigureColumn::new("busiest thread, %", 0, |run| run.busiest_thread);

pub(super) const JOURNAL: FigureColumn = FigureColumn::new("journal, MiB", 1, |run| run.journal_mib);

pub(super) const FAILURES: FigureColumn =
    FigureColumn::new("failed attempts", 0, |run| Some(run.failures as f64));

pub(super) const DELIVERIES: FigureColumn =
    FigureColumn::new("messages delivered per server", 0, |run| run.deliveries_per_server);

pub(super) const DELIVERED: FigureColumn =
    FigureColumn::new("data delivered per server, kB", 1, |run| run.delivered_kb_per_server);

pub(super) const RENEWAL: [FigureColumn; 8] = [
    FigureColumn { head: "first provisioning, CPU ms", ..CPU_TIME },
    FigureColumn::new("renewal, CPU ms", 2, |run| Some(ms_per_server(run.renewal?.cpu_s, run))),
    FigureColumn { head: "ratio", decimals: None, value: |run| quotient(run.renewal?.cpu_s, run.cpu_s()) },
    FigureColumn::new("median out of service, s", 1, |run| Some(run.renewal?.median_outage_s)),
    FigureColumn::new("longest out of service, s", 1, |run| Some(run.renewal?.longest_outage_s)),
    FigureColumn::new("`--wait` for all, s", 0, |run| Some(run.renewal?.all_s)),
    FigureColumn::new("`--wait` for one, s", 1, |run| Some(run.renewal?.one_s)),
    FigureColumn::new("Choria's delays for one, s", 1, |run| Some(run.renewal?.own_delay_s)),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_compare_runs_of_the_same_round() {
        let runs =
            |rates: [f64; 3]| rates.map(|per_minute| RunFigures { per_minute, ..RunFigures::default() });
        let ours = runs([100.0, 60.0, 90.0]);

        // The ratio of the medians would be 9.
        assert_eq!(RATE.ratio(&ours, &runs([10.0, 5.0, 15.0])), "10.00 (6.00 to 12.00)");
        assert_eq!(RATE.ratio(&ours, &runs([10.0, 0.0, 15.0])), "");
    }
}
