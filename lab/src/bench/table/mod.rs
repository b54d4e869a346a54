//! `quartermaster-lab figures`: the figures of docs/performance.md, in one run.
//!
//! Each row provisions emulated servers. `rows.rs` has their settings, and `columns.rs` what is shown of them.

mod columns;
mod rows;

use std::io::Write as _;
use std::path::PathBuf;

use quartermaster_runtime::exit::Exit;

use self::rows::{FigureRow, FigureTable, Measured};
use super::report::{MachineInfo, Versions};
use super::{BenchPrograms, BenchRun, BenchSetting, Children, RunFigures, words};
use crate::program;
use crate::stage::{NatsServerArg, ProgressView, StageError, block_on, until_interrupted, work_dir};

/// Arguments of `quartermaster-lab figures`.
#[derive(Debug, Clone, clap::Args)]
pub struct FiguresArgs {
    /// Also measure the Choria Provisioner; {config} and {choria_config} are replaced by its files
    #[arg(long, value_name = "CMD")]
    against: Option<String>,
    /// Also measure this older `quartermaster`, in all tables but fleets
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
    /// The smallest fleet. The others have 2, 10 and 50 times as many servers
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=1000))]
    servers: u16,
    /// Number of runs for each row, of which the median is shown
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    runs: u8,
    #[command(flatten)]
    nats_server: NatsServerArg,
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
            self.print_table(*table, args, against).await?;
        }
        Ok(())
    }

    async fn print_table(
        &mut self,
        table: FigureTable,
        args: &FiguresArgs,
        against: Option<&[String]>,
    ) -> Result<(), StageError> {
        let mut rows = Vec::new();
        for FigureRow { program, name, setting } in table.rows(args.servers.into()) {
            let current = self.programs.clone();
            let (title, programs, other) = match (program, args.older.clone(), against) {
                (Measured::Current, ..) => ("Quartermaster", current, None),
                (Measured::Older, Some(provisioner), _) => {
                    ("older build", BenchPrograms { has_init: true, provisioner, ..current }, None)
                }
                (Measured::Choria, _, Some(command)) => ("Choria Provisioner", current, Some(command)),
                _ => continue,
            };
            rows.push((format!("{title}, {name}"), setting, programs, other));
        }

        // In turns, so that a change in the machine's speed affects all rows alike.
        let mut runs = vec![Vec::new(); rows.len()];
        for _ in 0..args.runs {
            for ((_, setting, programs, other), runs) in rows.iter().zip(&mut runs) {
                runs.push(self.measure(programs, setting, *other).await?);
            }
        }

        let heads: Vec<_> = table.columns().iter().map(|column| column.head).collect();
        print(&format!("| | servers | {} |\n|---|---|{}", heads.join(" | "), "---|".repeat(heads.len())));
        for ((title, setting, ..), runs) in rows.iter().zip(&runs) {
            let cells: Vec<_> = table.columns().iter().map(|column| column.cell(runs)).collect();
            print(&format!("| {title} | {} | {} |", setting.servers, cells.join(" | ")));
        }
        Ok(())
    }

    /// One run. It is an error unless every server comes back and, if we measure Quartermaster rather than
    /// the `other` provisioner, is configured only once.
    async fn measure(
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
