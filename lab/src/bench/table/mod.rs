//! `quartermaster-lab figures`: the figures of docs/performance.md, in one run.
//!
//! Each row provisions emulated servers, by default with the configuration of `quartermaster init`. With it,
//! the provisioner starts with a few servers at a time, and speeds up as its login `fleet` sees them running
//! (*staging*). A `proven` run provisions other servers first, so that it measures full speed.

mod builds;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_runtime::exit::Exit;

use super::figures::Spread;
use super::report::{MachineInfo, Versions};
use super::{BenchPrograms, BenchRun, BenchSetting, Children, RunFigures, StagingMode, words};
use crate::program;
use crate::stage::{NatsServerArg, ProgressView, StageError, block_on, until_interrupted, work_dir};

/// What decides a server's configuration, the built-in rules or a program. Each pair is the value for
/// `BenchSetting::helper` and the name in the table.
const HELPERS: [(&str, &str); 3] =
    [("rules", "rules"), ("python", "Python helper"), ("exec", "shell helper")];

/// Arguments of `quartermaster-lab figures`.
#[derive(Debug, Clone, clap::Args)]
pub struct FiguresArgs {
    /// Also measure the Choria Provisioner; {config} and {choria_config} are replaced by its files
    #[arg(long, value_name = "CMD")]
    against: Option<String>,
    /// Also measure this older `quartermaster`, in the tables certificates, instances and memory
    #[arg(long, value_name = "PROGRAM", value_parser = existing_program)]
    older: Option<PathBuf>,
    /// The tables to measure
    #[arg(
        long,
        value_name = "TABLE,...",
        value_delimiter = ',',
        default_value = "init,fleets,certificates,instances,memory"
    )]
    tables: Vec<FigureTable>,
    /// The smallest fleet. The others have 10 and 50 times as many servers
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    servers: u16,
    /// Number of runs for the rows that are compared with each other
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    runs: u8,
    #[command(flatten)]
    nats_server: NatsServerArg,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum FigureTable {
    Init,
    Fleets,
    Certificates,
    Instances,
    Memory,
}

impl FiguresArgs {
    /// The smallest fleet with the settings of `init`.
    fn setting(&self, helper: &str) -> BenchSetting {
        BenchSetting {
            servers: self.servers.into(),
            connections: 1,
            instances: 1,
            brokers: 1,
            workers: 4,
            helper: helper.to_owned(),
            network: "init".to_owned(),
            staging: StagingMode::Fleet,
            timeout: Duration::from_mins(10),
            ..BenchSetting::default()
        }
    }
}

/// The absolute path, because the program is started in another directory.
fn existing_program(path: &str) -> Result<PathBuf, String> {
    let program = std::path::absolute(path).ok().filter(|program| program.is_file());
    program.ok_or_else(|| "it is not a file; give the path of the program `quartermaster`".to_owned())
}

/// Measures, and prints Markdown.
pub fn run(args: &FiguresArgs) -> Exit {
    match words("--against", args.against.as_deref(), &["{config}", "{choria_config}"]) {
        Ok(against) => block_on(async {
            let [provisioner, lab] =
                ["quartermaster", "quartermaster-lab"].map(|name| program(name).map_err(StageError::Program));
            let programs = BenchPrograms {
                has_init: false,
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
        let versions = Versions::of(&self.programs, None);
        print(&format!("{}\n{}, {}", MachineInfo::here().line(), versions.quartermaster, versions.broker));

        for table in &args.tables {
            print("");
            match table {
                FigureTable::Init => self.print_init(args, against).await?,
                FigureTable::Fleets => self.print_fleets(args).await?,
                FigureTable::Certificates => self.print_certificates(args, against).await?,
                FigureTable::Instances => self.print_instances(args).await?,
                FigureTable::Memory => self.print_memory(args).await?,
            }
        }
        Ok(())
    }

    async fn print_init(&mut self, args: &FiguresArgs, against: Option<&[String]>) -> Result<(), StageError> {
        let servers = args.servers;
        print(&format!(
            "| {servers} servers | seconds until all serve | servers a minute | processor time | peak memory |\n|---|---|---|---|---|"
        ));
        // The time until all serve includes the slow start. The other columns are from the run at full speed.
        let row = |name: &str, first: &RunFigures, rate: &RunFigures| {
            let (cpu, memory) = (rate.provisioner.cpu_s + rate.helpers_cpu_s, rate.provisioner.peak_rss_mib);
            print(&format!(
                "| {name} | {:.1} | {:.0} | {cpu:.1} s | {memory:.0} MiB |",
                first.serving_s, rate.per_minute
            ));
        };
        for (helper, name) in HELPERS {
            let (first, proven) = (
                self.measure(&args.setting(helper), None).await?,
                self.measure(&BenchSetting { proven: true, ..args.setting(helper) }, None).await?,
            );
            row(&format!("Quartermaster, {name}"), &first, &proven);
        }
        // The Choria Provisioner has neither rules nor staging, so one run for each helper is enough.
        for (helper, name) in HELPERS.into_iter().skip(1).filter(|_| against.is_some()) {
            let only = self.measure(&args.setting(helper), against).await?;
            row(&format!("Choria Provisioner, {name}"), &only, &only);
        }
        Ok(())
    }

    async fn print_fleets(&mut self, args: &FiguresArgs) -> Result<(), StageError> {
        let servers = usize::from(args.servers);
        let many = BenchSetting { servers: 10 * servers, proven: true, ..args.setting("rules") };
        // Each row has its name, its number of runs and its setting.
        let rows = [
            ("as `init` writes", args.runs, many.clone()),
            (
                "without staging and `fleet`",
                args.runs,
                BenchSetting { staging: StagingMode::Off, ..many.clone() },
            ),
            // The provisioner also checks each machine's host key, which the machines prove without delay.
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
            "| servers | settings | runs | servers a minute | processor time for one | peak memory |\n|---|---|---|---|---|---|",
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

    async fn measure(
        &mut self,
        setting: &BenchSetting,
        other: Option<&[String]>,
    ) -> Result<RunFigures, StageError> {
        self.measure_with(&self.programs.clone(), setting, other).await
    }

    /// One run. It is an error unless every server comes back and, if we measure Quartermaster rather than
    /// the `other` provisioner, is configured only once.
    async fn measure_with(
        &mut self,
        programs: &BenchPrograms,
        setting: &BenchSetting,
        other: Option<&[String]>,
    ) -> Result<RunFigures, StageError> {
        let ((dir, _temporary), mut view) = (work_dir(None)?, ProgressView::new(setting.servers as u64));
        let mut run = BenchRun { programs, setting, other, dir: &dir, view: &mut view };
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
