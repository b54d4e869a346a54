//! `quartermaster-lab figures`: the figures of docs/performance.md, in one run.

use std::io::Write as _;
use std::time::Duration;

use quartermaster_runtime::exit::Exit;

use super::figures::Spread;
use super::report::{MachineInfo, Versions};
use super::{BenchPrograms, BenchRun, BenchSetting, Children, RunFigures, StagingMode, words};
use crate::program;
use crate::stage::{NatsServerArg, ProgressView, StageError, block_on, until_interrupted, work_dir};

const HELPERS: [(&str, &str); 3] =
    [("rules", "rules"), ("python", "Python helper"), ("exec", "shell helper")];

/// Arguments of `quartermaster-lab figures`.
#[derive(Debug, Clone, clap::Args)]
pub struct FiguresArgs {
    /// Also measure the Choria Provisioner; {config} and {choria_config} are replaced by its files
    #[arg(long, value_name = "CMD")]
    against: Option<String>,
    /// The smallest fleet. The others have 10 and 50 times as many servers
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    servers: u16,
    /// Number of runs for the rows that are compared with each other
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    runs: u8,
    #[command(flatten)]
    nats_server: NatsServerArg,
}

/// Measures, and prints Markdown.
pub fn run(args: &FiguresArgs) -> Exit {
    match words("--against", args.against.as_deref(), &["{config}", "{choria_config}"]) {
        Ok(against) => block_on(async {
            let [provisioner, lab] =
                ["quartermaster", "quartermaster-lab"].map(|name| program(name).map_err(StageError::Program));
            let programs = BenchPrograms {
                provisioner: provisioner?,
                lab: lab?,
                nats_server: args.nats_server.find().await?,
                broker: None,
            };
            let mut tables = Tables { programs, children: Children::default() };
            let outcome = until_interrupted(Box::pin(tables.print(args, against.as_deref()))).await;
            tables.children.stop().await;
            Ok(if outcome?.is_some() { Exit::Success } else { Exit::Failure })
        }),
        Err(why) => {
            let _ = writeln!(std::io::stderr(), "error: {why}");
            Exit::Usage
        }
    }
}

fn print(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

struct Tables {
    programs: BenchPrograms,
    children: Children,
}

impl Tables {
    async fn print(&mut self, args: &FiguresArgs, against: Option<&[String]>) -> Result<(), StageError> {
        let (versions, servers) = (Versions::of(&self.programs, None), usize::from(args.servers));
        print(&format!("{}\n{}, {}\n", MachineInfo::here().line(), versions.quartermaster, versions.broker));
        let new = |helper: &str| BenchSetting {
            servers,
            connections: 1,
            instances: 1,
            brokers: 1,
            workers: 4,
            helper: helper.to_owned(),
            network: "init".to_owned(),
            staging: StagingMode::Fleet,
            timeout: Duration::from_mins(10),
            ..BenchSetting::default()
        };
        print(&format!(
            "| {servers} servers | seconds until all serve | servers a minute | processor time | peak memory |\n|---|---|---|---|---|"
        ));
        let row = |name: &str, first: &RunFigures, rate: &RunFigures| {
            let (cpu, memory) = (rate.provisioner.cpu_s + rate.helpers_cpu_s, rate.provisioner.peak_rss_mib);
            print(&format!(
                "| {name} | {:.1} | {:.0} | {cpu:.1} s | {memory:.0} MiB |",
                first.serving_s, rate.per_minute
            ));
        };
        for (helper, name) in HELPERS {
            let (first, proven) = (
                self.measure(&new(helper), None).await?,
                self.measure(&BenchSetting { proven: true, ..new(helper) }, None).await?,
            );
            row(&format!("Quartermaster, {name}"), &first, &proven);
        }
        for (helper, name) in HELPERS.into_iter().skip(1).filter(|_| against.is_some()) {
            let only = self.measure(&new(helper), against).await?;
            row(&format!("Choria Provisioner, {name}"), &only, &only);
        }
        let many = BenchSetting { servers: 10 * servers, proven: true, ..new("rules") };
        let rows = [
            ("as `init` writes", args.runs, many.clone()),
            (
                "without staging and `fleet`",
                args.runs,
                BenchSetting { staging: StagingMode::Off, ..many.clone() },
            ),
            ("with admission", args.runs, BenchSetting { admission: Some(Duration::ZERO), ..many.clone() }),
            (
                "three instances on three brokers",
                1,
                BenchSetting { instances: 3, brokers: 3, ..many.clone() },
            ),
            ("as `init` writes", 1, BenchSetting { servers: 50 * servers, ..many }),
        ];
        // In turns, so that a change in the machine's speed affects all rows alike.
        let mut runs = rows.each_ref().map(|_| Vec::new());
        for turn in 0..args.runs {
            for ((.., setting), runs) in rows.iter().zip(&mut runs).filter(|((_, count, _), _)| turn < *count)
            {
                runs.push(self.measure(setting, None).await?);
            }
        }
        print(
            "\n| servers | settings | runs | servers a minute | processor time for one | peak memory |\n|---|---|---|---|---|---|",
        );
        for ((name, count, setting), runs) in rows.iter().zip(&runs) {
            let median = |figure: fn(&RunFigures) -> f64| Spread::of(runs.iter().map(figure)).median;
            let (rate, memory) = (median(|run| run.per_minute), median(|run| run.provisioner.peak_rss_mib));
            let cpu = median(|run| run.provisioner.cpu_s * 1000.0 / run.servers as f64);
            print(&format!(
                "| {} | {name} | {count} | {rate:.0} | {cpu:.2} ms | {memory:.0} MiB |",
                setting.servers
            ));
        }
        Ok(())
    }

    /// One run. It is an error unless every server is configured once and comes back.
    async fn measure(
        &mut self,
        setting: &BenchSetting,
        other: Option<&[String]>,
    ) -> Result<RunFigures, StageError> {
        let ((dir, _temporary), mut view) = (work_dir(None)?, ProgressView::new(setting.servers as u64));
        let mut run = BenchRun { programs: &self.programs, setting, other, dir: &dir, view: &mut view };
        let setup = run.stage(&mut self.children).await?;
        let figures = run.measure(&setup, &mut self.children).await;
        self.children.stop().await;
        self.children = Children::default();
        let figures = figures?;
        if figures.complete() && (figures.duplicate_configures == 0 || other.is_some()) {
            return Ok(figures);
        }
        let RunFigures { provisioned, servers, duplicate_configures, .. } = figures;
        let how = format!(
            "{provisioned} of {servers} servers came back, and {duplicate_configures} were configured twice"
        );
        Err(StageError::Ended { how, log: Vec::new() })
    }
}
