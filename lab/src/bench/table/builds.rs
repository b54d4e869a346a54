//! Measures and prints the Markdown tables that have an older build of the provisioner beside today's.
//!
//! A provisioner with a new configuration starts with a few servers at a time, and speeds up as they come
//! into service (*staging*). A `proven` run provisions other servers first, so that it measures full speed.

use super::{FiguresArgs, Tables, print};
use crate::bench::figures::Spread;
use crate::bench::{BenchPrograms, BenchSetting, RunFigures, StagingMode};
use crate::stage::StageError;

/// Servers that are provisioned before the measurement, as many as in `bench`.
const WARM_UP: usize = 50;

/// The runs of one build, for each of `N` settings.
struct BuildRuns<const N: usize> {
    name: &'static str,
    programs: BenchPrograms,
    runs: [Vec<RunFigures>; N],
}

impl Tables {
    /// The speed when each server gets a certificate. `against` is the command of the Choria Provisioner.
    pub(super) async fn print_certificates(
        &mut self,
        args: &FiguresArgs,
        against: Option<&[String]>,
    ) -> Result<(), StageError> {
        let setting = BenchSetting {
            network: "x509".to_owned(),
            staging: StagingMode::On,
            warm_up: WARM_UP.min(args.servers.into()),
            ..args.setting("rules")
        };
        let mut rows = Vec::new();
        for BuildRuns { name, runs: [runs], .. } in self.measure_builds(args, [&setting]).await? {
            rows.push((format!("{name}, rules and the local CA"), runs));
        }

        let mut their_rate = 0.0;
        if against.is_some() {
            let run = self.measure(&setting, against).await?;
            their_rate = run.per_minute;
            rows.push(("Choria Provisioner, `x509.py`".to_owned(), vec![run]));
        }

        print_head(
            args,
            &["servers a minute", "times the Choria Provisioner", "processor time", "peak memory"],
        );
        for (name, runs) in rows {
            let rate = Spread::of(runs.iter().map(|run| run.per_minute));
            let times = ratio(rate.median, their_rate);
            let seconds = processor_seconds(&runs);
            let memory = peak_memory(&runs).median;
            print(&format!("| {name} | {} | {times} | {seconds:.1} s | {memory:.0} MiB |", with_range(rate)));
        }
        Ok(())
    }

    /// What a cluster costs. *Deliveries* are the messages that the brokers send to their clients.
    pub(super) async fn print_instances(&mut self, args: &FiguresArgs) -> Result<(), StageError> {
        let single = BenchSetting { proven: true, ..args.setting("rules") };
        let cluster = BenchSetting { instances: 3, brokers: 3, ..single.clone() };
        let builds = self.measure_builds(args, [&single, &cluster]).await?;

        print_head(
            args,
            &[
                "servers a minute",
                "deliveries for a server",
                "processor time",
                "times that of one",
                "peak memory",
            ],
        );
        for BuildRuns { name, runs: [one, three], .. } in &builds {
            for (instances, runs) in [("one instance", one), ("three instances on three brokers", three)] {
                let rate = with_range(Spread::of(runs.iter().map(|run| run.per_minute)));
                let counted: Option<Vec<_>> = runs.iter().map(|run| run.deliveries_per_server).collect();
                let deliveries = counted.map(Spread::of).map(with_range).unwrap_or_default();
                let seconds = processor_seconds(runs);
                let times = ratio(seconds, processor_seconds(one));
                let memory = peak_memory(runs).median;
                print(&format!(
                    "| {name}, {instances} | {rate} | {deliveries} | {seconds:.2} s | {times} | {memory:.0} MiB |"
                ));
            }
        }
        Ok(())
    }

    /// These runs are not `proven`, because the additional servers would stay in memory too.
    pub(super) async fn print_memory(&mut self, args: &FiguresArgs) -> Result<(), StageError> {
        let builds = self.measure_builds(args, [&args.setting("rules")]).await?;

        print_head(args, &["peak memory, MiB", "seconds until all serve", "processor time"]);
        for BuildRuns { name, runs: [runs], .. } in &builds {
            let memory = with_range(peak_memory(runs));
            let serving = Spread::of(runs.iter().map(|run| run.serving_s)).median;
            let seconds = processor_seconds(runs);
            print(&format!("| {name}, settings of `init` | {memory} | {serving:.1} | {seconds:.1} s |"));
        }
        Ok(())
    }

    /// Builds and settings take turns, so that a change in the machine's speed affects all alike.
    async fn measure_builds<const N: usize>(
        &mut self,
        args: &FiguresArgs,
        settings: [&BenchSetting; N],
    ) -> Result<Vec<BuildRuns<N>>, StageError> {
        let build = |name, provisioner| BuildRuns {
            name,
            programs: BenchPrograms { has_init: true, provisioner, ..self.programs.clone() },
            runs: settings.map(|_| Vec::new()),
        };
        let mut builds = vec![build("Quartermaster", self.programs.provisioner.clone())];
        builds.extend(args.older.clone().map(|older| build("older build", older)));

        for _ in 0..args.runs {
            for build in &mut builds {
                for (setting, runs) in settings.iter().zip(&mut build.runs) {
                    runs.push(self.measure_with(&build.programs, setting, None).await?);
                }
            }
        }
        Ok(builds)
    }
}

fn print_head(args: &FiguresArgs, columns: &[&str]) {
    print(&format!("| {} servers | {} |", args.servers, columns.join(" | ")));
    print(&format!("|---|{}", "---|".repeat(columns.len())));
}

/// The median, including the helper programs that the provisioner has run.
fn processor_seconds(runs: &[RunFigures]) -> f64 {
    Spread::of(runs.iter().map(|run| run.provisioner.cpu_s + run.helpers_cpu_s)).median
}

fn peak_memory(runs: &[RunFigures]) -> Spread {
    Spread::of(runs.iter().map(|run| run.provisioner.peak_rss_mib))
}

/// The median, and the range if the runs differ.
fn with_range(spread: Spread) -> String {
    let [min, median, max] = [spread.min, spread.median, spread.max].map(|value| format!("{value:.0}"));
    if min == max { median } else { format!("{median} ({min} to {max})") }
}

/// Empty if there is nothing to compare with.
fn ratio(value: f64, base: f64) -> String {
    if base > 0.0 { format!("{:.2}", value / base) } else { String::new() }
}
