//! `quartermaster-lab figures`: the figures of docs/performance.md, in one run.
//!
//! Each row provisions emulated servers. `rows.rs` has their settings, and `columns.rs` what is shown of them.
//! A table whose rows are compared is followed by one with their ratios.

mod columns;
mod rows;

use std::io::Write as _;
use std::path::PathBuf;

use quartermaster_common::exit::Exit;

use self::columns::FigureColumn;
use self::rows::{FigureRow, FigureTable, MeasuredProgram};
use super::figures::Spread;
use super::report::{MachineInfo, Versions};
use super::{BenchPrograms, BenchRun, BenchSetting, Children, RunFigures, split_command};
use crate::program;
use crate::stage::{LabError, NatsServerArg, ProgressView, block_on, until_interrupted, work_dir};

/// Arguments of `quartermaster-lab figures`.
#[derive(Debug, Clone, clap::Args)]
pub struct FiguresArgs {
    /// Also benchmark Choria Provisioner with this command; {config} and {choria_config} are replaced with the
    /// paths of its configuration files
    #[arg(long, value_name = "CMD")]
    against: Option<String>,
    /// Also benchmark this older `quartermaster` binary, in the tables init, certificates, instances, memory and
    /// commands
    #[arg(long, value_name = "PROGRAM", value_parser = existing_program)]
    older: Option<PathBuf>,
    /// The tables to measure
    #[arg(
        long,
        value_name = "TABLE,...",
        value_delimiter = ',',
        default_value = "init,fleets,certificates,instances,memory,renewal,slow-helper,commands"
    )]
    tables: Vec<FigureTable>,
    /// Number of servers in the smallest fleet. The other fleets have 2, 3, 10, 20 and 50 times as many servers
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
    program.ok_or_else(|| "not a file: give the path of a `quartermaster` binary".to_owned())
}

/// Measures, and prints Markdown.
pub fn run(args: &FiguresArgs) -> Exit {
    match split_command("--against", args.against.as_deref(), &["{config}", "{choria_config}"]) {
        Ok(against) => block_on(async {
            let [provisioner, lab] =
                ["quartermaster", "quartermaster-lab"].map(|name| program(name).map_err(LabError::Program));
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

/// A row with what it has measured, one run for each round.
struct MeasuredRow<'a> {
    row: FigureRow,
    programs: BenchPrograms,
    other_provisioner: Option<&'a [String]>,
    runs: Vec<RunFigures>,
}

/// `first` is the text of the first two headings.
fn print_headings(first: &str, columns: &[FigureColumn]) {
    let heads: Vec<_> = columns.iter().map(|column| column.head).collect();
    print(&format!("| {first} | {} |\n|---|---|{}", heads.join(" | "), "---|".repeat(heads.len())));
}

fn print_medians(rows: &[MeasuredRow<'_>], columns: &[FigureColumn]) {
    print_headings("| servers", columns);
    for MeasuredRow { row, runs, .. } in rows {
        let cells: Vec<_> = columns.iter().map(|column| column.cell(runs)).collect();
        print(&format!("| {} | {} | {} |", row.title(), row.setting.servers, cells.join(" | ")));
    }
}

/// Prints nothing unless a row and its base were both measured.
fn print_ratios(rows: &[MeasuredRow<'_>], columns: &[FigureColumn]) {
    let base_of =
        |row: &FigureRow| rows.iter().find(|base| row.base == Some((base.row.program, base.row.name)));
    let pairs: Vec<_> =
        rows.iter().filter_map(|measured| Some((measured, base_of(&measured.row)?))).collect();
    if pairs.is_empty() {
        return;
    }

    print("");
    print_headings("median ratio (range) | divided by", columns);
    for (measured, base) in pairs {
        let cells: Vec<_> = columns.iter().map(|column| column.ratio(&measured.runs, &base.runs)).collect();
        print(&format!("| {} | {} | {} |", measured.row.title(), base.row.title(), cells.join(" | ")));
    }
}

/// Prints a column for each row, if the table has timed commands.
fn print_commands(rows: &[MeasuredRow<'_>]) {
    let Some(timed) = rows.iter().find_map(|row| row.runs.first()?.commands.as_ref()) else { return };
    let heads: Vec<_> = rows
        .iter()
        .map(|MeasuredRow { row, .. }| format!("{}, {} servers", row.title(), row.setting.servers))
        .collect();
    print(&format!("\n| seconds | {} |\n|---|{}", heads.join(" | "), "---|".repeat(heads.len())));

    for (index, (what, _)) in timed.iter().enumerate() {
        let cell = |row: &MeasuredRow<'_>| {
            let seconds: Option<Vec<_>> =
                row.runs.iter().map(|run| run.commands.as_ref()?.get(index)?.1).collect();
            seconds
                .map_or_else(|| "failed".to_owned(), |seconds| format!("{:.2}", Spread::of(seconds).median))
        };
        print(&format!("| `{what}` | {} |", rows.iter().map(cell).collect::<Vec<_>>().join(" | ")));
    }
}

struct Tables {
    programs: BenchPrograms,
    children: Children,
}

impl Tables {
    async fn print(&mut self, args: &FiguresArgs, against: Option<&[String]>) -> Result<(), LabError> {
        let versions = Versions::of(&self.programs, None);
        print(&format!("{}\n{}, {}", MachineInfo::detect().line(), versions.quartermaster, versions.broker));

        for table in &args.tables {
            print("");
            self.print_table(*table, args, against).await?;
            if matches!(table, FigureTable::Commands) {
                self.print_mesh_commands(args.servers).await?;
            }
        }
        Ok(())
    }

    /// Measures a mesh of 600 machines for each 1,000 servers, and one that is a tenth as large.
    async fn print_mesh_commands(&self, servers: u16) -> Result<(), LabError> {
        let small = (u32::from(servers) * 6).div_ceil(100);
        let mut command = tokio::process::Command::new(&self.programs.lab);
        command.args(["bench-mesh", "--phases", "commands", "--modules", "5", "--values", "5"]);
        command.args(["--grow-from", &small.to_string(), "--machines", &(10 * small).to_string()]);
        command.arg("--nats-server").arg(&self.programs.nats_server);

        print("");
        let status = command.status().await;
        let status = status.map_err(|source| LabError::Start { name: "bench-mesh".to_owned(), source })?;
        let failed = || LabError::Ended { how: format!("bench-mesh ended with {status}"), log: Vec::new() };
        status.success().then_some(()).ok_or_else(failed)
    }

    async fn print_table(
        &mut self,
        table: FigureTable,
        args: &FiguresArgs,
        against: Option<&[String]>,
    ) -> Result<(), LabError> {
        let mut rows = Vec::new();
        for row in table.rows(args.servers.into()) {
            let current = self.programs.clone();
            let (programs, other_provisioner) = match (row.program, args.older.clone(), against) {
                (MeasuredProgram::Current, ..) => (current, None),
                (MeasuredProgram::Older, Some(provisioner), _) => {
                    (BenchPrograms { has_init: true, provisioner, ..current }, None)
                }
                (MeasuredProgram::Choria, _, Some(command)) => (current, Some(command)),
                _ => continue,
            };
            rows.push(MeasuredRow { row, programs, other_provisioner, runs: Vec::new() });
        }

        // The rows alternate, so that a change in the machine's speed affects all rows alike.
        for _ in 0..args.runs {
            for MeasuredRow { row, programs, other_provisioner, runs } in &mut rows {
                runs.push(self.measure(programs, &row.setting, *other_provisioner).await?);
            }
        }

        print_medians(&rows, table.columns());
        print_ratios(&rows, table.columns());
        print_commands(&rows);
        Ok(())
    }

    /// One run. It is an error unless every server comes back and, if we measure Quartermaster rather than
    /// another provisioner, is configured only once.
    async fn measure(
        &mut self,
        programs: &BenchPrograms,
        setting: &BenchSetting,
        other_provisioner: Option<&[String]>,
    ) -> Result<RunFigures, LabError> {
        let ((dir, _temporary), mut view) = (work_dir(None)?, ProgressView::new(setting.servers as u64));
        let mut run = BenchRun { programs, setting, other_provisioner, dir: &dir, view: &mut view };
        let setup = run.set_up_network(&mut self.children).await?;
        let figures = run.measure(&setup, &mut self.children).await;
        self.children.stop().await;
        self.children = Children::default();
        let figures = figures?;
        if figures.is_complete() && (figures.duplicate_configures == 0 || other_provisioner.is_some()) {
            return Ok(figures);
        }
        let RunFigures { provisioned, servers, duplicate_configures, .. } = figures;
        let how = format!(
            "{provisioned} of {servers} servers came into service, and {duplicate_configures} were configured twice"
        );
        Err(LabError::Ended { how, log: Vec::new() })
    }
}
