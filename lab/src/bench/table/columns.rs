//! The columns of the tables. Each shows the median of a row's runs.

use crate::bench::RunFigures;
use crate::bench::figures::Spread;

pub(super) struct FigureColumn {
    pub head: &'static str,
    decimals: usize,
    value: fn(&RunFigures) -> Option<f64>,
}

impl FigureColumn {
    /// Empty if no run has this figure.
    pub fn cell(&self, runs: &[RunFigures]) -> String {
        let values: Vec<_> = runs.iter().filter_map(self.value).collect();
        if values.is_empty() {
            return String::new();
        }
        format!("{:.*}", self.decimals, Spread::of(values).median)
    }
}

pub(super) const RATE: FigureColumn =
    FigureColumn { head: "servers a minute", decimals: 0, value: |run| Some(run.per_minute) };

pub(super) const SERVING: FigureColumn =
    FigureColumn { head: "seconds until all serve", decimals: 0, value: |run| Some(run.serving_s) };

/// With that of the helpers.
pub(super) const PROCESSOR: FigureColumn = FigureColumn {
    head: "processor time for one, ms",
    decimals: 2,
    value: |run| Some((run.provisioner.cpu_s + run.helpers_cpu_s) * 1_000.0 / run.servers as f64),
};

pub(super) const MEMORY: FigureColumn =
    FigureColumn { head: "peak memory, MiB", decimals: 0, value: |run| Some(run.provisioner.peak_rss_mib) };

pub(super) const JOURNAL: FigureColumn =
    FigureColumn { head: "journal, MiB", decimals: 1, value: |run| run.journal_mib };

pub(super) const FAILURES: FigureColumn =
    FigureColumn { head: "failed attempts", decimals: 0, value: |run| Some(run.failures as f64) };

pub(super) const DELIVERIES: FigureColumn =
    FigureColumn { head: "deliveries for one", decimals: 0, value: |run| run.deliveries_per_server };
