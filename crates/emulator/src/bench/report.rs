//! The result of a measurement as text and JSON, with the machine and the versions.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use comfy_table::{Cell, CellAlignment, Table};
use quartermaster_common::cli::table;
use serde::Serialize;

use super::figures::{Ratio, RunFigures, Spread, ratios, spreads};
use super::measure::BenchPrograms;
use super::probe::Latency;
use super::{BenchSetting, CanaryMode};

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct MachineInfo {
    /// Model name of the CPU.
    pub(super) processor: String,
    /// CPUs this process may use.
    pub(super) cores: usize,
    pub(super) memory_mib: u64,
    pub(super) kernel: String,
    /// The one-minute load average before the measurement. On an idle machine it is below `cores`.
    pub(super) load_before: f64,
}

impl MachineInfo {
    pub(super) fn detect() -> Self {
        let read = |file: &str| std::fs::read_to_string(file).unwrap_or_default();
        let kernel = rustix::system::uname();
        Self {
            processor: cpu_model(&read("/proc/cpuinfo")),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_mib: memory_mib(&read("/proc/meminfo")),
            kernel: format!("{} {}", kernel.sysname().to_string_lossy(), kernel.release().to_string_lossy()),
            load_before: read("/proc/loadavg")
                .split(' ')
                .next()
                .and_then(|load| load.parse().ok())
                .unwrap_or(0.0),
        }
    }

    pub(super) fn line(&self) -> String {
        format!(
            "{} cores, {}, {} MiB, {}; load average before the run {:.1}",
            self.cores, self.processor, self.memory_mib, self.kernel, self.load_before
        )
    }
}

fn cpu_model(cpuinfo: &str) -> String {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"));
    line.and_then(|line| line.split_once(':'))
        .map_or_else(|| std::env::consts::ARCH.to_owned(), |(_, name)| name.trim().to_owned())
}

fn memory_mib(meminfo: &str) -> u64 {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()).unwrap_or(0) / 1024
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct Versions {
    pub(super) quartermaster: String,
    pub(super) broker: String,
    /// The other provisioner, if one is compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) against: Option<String>,
}

impl Versions {
    pub(super) fn of(programs: &BenchPrograms, against: Option<String>) -> Self {
        let broker = programs.broker.as_ref().map(|words| words.join(" "));
        Self {
            quartermaster: version_of(&programs.provisioner),
            broker: broker.unwrap_or_else(|| version_of(&programs.nats_server)),
            against,
        }
    }
}

/// The first line of `--version`, or the program's name if it prints nothing.
fn version_of(program: &Path) -> String {
    let mut command = Command::new(program);
    command.arg("--version").stdin(Stdio::null()).stderr(Stdio::null());
    let output = command.output().map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let first = output.unwrap_or_default().lines().next().unwrap_or_default().to_owned();
    let name = program.file_name().unwrap_or(program.as_os_str()).to_string_lossy().into_owned();
    if first.contains(&name) { first } else { format!("{name} {first}").trim_end().to_owned() }
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct BenchReport {
    pub(super) machine: MachineInfo,
    pub(super) versions: Versions,
    pub(super) setting: BenchSetting,
    pub(super) runs: Vec<RunFigures>,
    pub(super) summary: Vec<Summary>,
    /// The runs in the further modes of `--staging`. They show what it costs to limit how many servers are
    /// changed at once.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) staging: Vec<StagingRuns>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) against: Vec<RunFigures>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ratios: Vec<Ratio>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct StagingRuns {
    pub(super) mode: CanaryMode,
    pub(super) runs: Vec<RunFigures>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Summary {
    figure: &'static str,
    #[serde(flatten)]
    spread: Spread,
}

impl BenchReport {
    pub(super) fn new(
        machine: MachineInfo,
        versions: Versions,
        setting: BenchSetting,
        runs: Vec<RunFigures>,
        staging: Vec<StagingRuns>,
        against: Vec<RunFigures>,
    ) -> Self {
        let summary =
            spreads(&runs).into_iter().map(|(figure, spread, _)| Summary { figure, spread }).collect();
        let ratios = if against.is_empty() { Vec::new() } else { ratios(&runs, &against) };
        Self { machine, versions, setting, runs, summary, staging, against, ratios }
    }

    pub(super) fn is_complete(&self) -> bool {
        let further = self.staging.iter().flat_map(|staging| &staging.runs);
        self.runs.iter().chain(further).chain(&self.against).all(RunFigures::is_complete)
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "{}\n{}, {}\n{} servers over {} connections, {} workers, helper {}, {} network, {}, {}{}{}\n",
            self.machine.line(),
            self.versions.quartermaster,
            self.versions.broker,
            self.setting.servers,
            self.setting.connections,
            self.setting.workers,
            self.setting.helper,
            self.setting.network,
            self.setting.announce,
            self.setting.staging.label(),
            if self.setting.state { ", state on disk" } else { "" },
            if self.setting.instances > 1 {
                format!(", {} instances", self.setting.instances)
            } else {
                String::new()
            },
        );
        let _ = writeln!(text, "{}", self.figure_table());
        if !self.staging.is_empty() {
            let _ = writeln!(text, "{}", self.speed_table());
        }
        if !self.ratios.is_empty() {
            let other = self.versions.against.as_deref().unwrap_or("the other provisioner");
            let _ = writeln!(text, "against {other}\n{}", self.comparison_table());
        }
        let _ = write!(text, "{}", self.latency_table());
        text
    }

    fn figure_table(&self) -> Table {
        let mut table = table(&["", "min", "median", "max"]);
        let counted =
            |count: fn(&RunFigures) -> u64| Spread::of(self.runs.iter().map(|run| count(run) as f64));
        add_spread_row(&mut table, "provisioned", counted(|run| run.provisioned));
        add_spread_row(&mut table, "duplicate configure requests", counted(|run| run.duplicate_configures));
        for summary in &self.summary {
            add_spread_row(&mut table, label(summary.figure), summary.spread);
        }
        // A slow helper caps the rate, because each worker runs it for one server at a time.
        if let Some(limit) = self.setting.max_rate_with_helper_delay() {
            let share = Spread::of(self.runs.iter().map(|run| run.per_minute * 100.0 / limit));
            add_spread_row(&mut table, "rate, % of the maximum with this helper", share);
        }
        add_spread_row(&mut table, "peak queue length", counted(|run| run.most_waiting));
        let answers = |times: fn(&RunFigures) -> f64| Spread::of(self.runs.iter().map(times));
        add_spread_row(&mut table, "slowest /metrics response, ms", answers(|run| run.metrics_answer.max_ms));
        if self.runs.iter().any(|run| run.control_answer.is_some()) {
            let longest = answers(|run| run.control_answer.map_or(0.0, |times| times.max_ms));
            add_spread_row(&mut table, "slowest status response, ms", longest);
        }
        table
    }

    fn speed_table(&self) -> Table {
        let mut table = table(&["servers per minute", "min", "median", "max"]);
        let further = self.staging.iter().map(|staging| (staging.mode, &staging.runs));
        for (mode, runs) in std::iter::once((self.setting.staging, &self.runs)).chain(further) {
            add_spread_row(&mut table, mode.label(), Spread::of(runs.iter().map(|run| run.per_minute)));
        }
        table
    }

    fn comparison_table(&self) -> Table {
        let mut table = table(&["median", "quartermaster", "other provisioner", "times better"]);
        for ratio in &self.ratios {
            let times = ratio.times_better.map_or_else(|| "–".to_owned(), |times| format!("{times:.1}"));
            let values = [number(ratio.ours.median), number(ratio.theirs.median), times];
            row(&mut table, label(ratio.figure), &values);
        }
        table
    }

    /// Latencies of the run with the median speed.
    fn latency_table(&self) -> Table {
        let mut table = table(&["milliseconds", "count", "p50", "p95", "p99"]);
        let mut runs: Vec<&RunFigures> = self.runs.iter().collect();
        runs.sort_by(|a, b| a.per_minute.total_cmp(&b.per_minute));
        let Some(run) = runs.get(runs.len() / 2) else { return table };
        for (step, latency) in &run.steps {
            latency_row(&mut table, step, latency);
        }
        for (name, latency) in
            [("wait for a helper", &run.helper_wait), ("wait in the queue", &run.queue_wait)]
        {
            if let Some(latency) = latency {
                latency_row(&mut table, name, latency);
            }
        }
        table
    }
}

/// The row label for a figure. Scripts select figures in the JSON by name, so the names there don't change.
fn label(figure: &str) -> &str {
    match figure {
        "servers a minute" => "servers per minute",
        "cycles that failed" => "failed attempts",
        "fleet's CPU time, s" => "emulator's CPU time, s",
        "fleet's peak memory, MiB" => "emulator's peak memory, MiB",
        other => other,
    }
}

pub(super) fn row(table: &mut Table, name: &str, values: &[String]) {
    let right = values.iter().map(|value| Cell::new(value).set_alignment(CellAlignment::Right));
    table.add_row(std::iter::once(Cell::new(name)).chain(right));
}

fn add_spread_row(table: &mut Table, name: &str, spread: Spread) {
    row(table, name, &[number(spread.min), number(spread.median), number(spread.max)]);
}

fn latency_row(table: &mut Table, name: &str, latency: &Latency) {
    let millis = |value: Option<f64>| value.map_or_else(|| "–".to_owned(), |ms| format!("{ms:.1}"));
    let values =
        [latency.count.to_string(), millis(latency.p50_ms), millis(latency.p95_ms), millis(latency.p99_ms)];
    row(table, name, &values);
}

/// Whole numbers from 100 on, two decimals below.
pub(super) fn number(value: f64) -> String {
    if value >= 100.0 || value.fract().abs() < 1e-9 { format!("{value:.0}") } else { format!("{value:.2}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_as_exact_as_they_are_worth() {
        for (value, expected) in
            [(31_415.9, "31416"), (100.0, "100"), (1.2345, "1.23"), (0.0, "0"), (7.0, "7")]
        {
            assert_eq!(number(value), expected);
        }
    }

    #[test]
    fn a_machine_is_read_from_what_the_kernel_says() {
        assert_eq!(cpu_model("processor\t: 0\nmodel name\t: Some CPU @ 2GHz\n"), "Some CPU @ 2GHz");
        assert_eq!(cpu_model(""), std::env::consts::ARCH);
        assert_eq!(memory_mib("MemTotal:       2048000 kB\nMemFree: 1 kB\n"), 2000);
    }

    #[test]
    fn a_program_that_says_nothing_has_its_name() {
        assert_eq!(version_of(Path::new("/bin/true-that-is-not-there")), "true-that-is-not-there");
    }
}
