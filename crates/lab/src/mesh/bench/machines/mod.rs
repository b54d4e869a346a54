//! The command `quartermaster-lab bench-mesh`: what many machines cost, and how that grows with their number.
//!
//! For each build and number of machines, this starts a new mesh on this host and runs the phases of
//! `phases.rs` in it. A run is listed before it begins, so that its figures so far are printed after an
//! interruption.

mod commands;
mod phases;
mod results;
mod site;

use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::join::NamePattern;

use self::phases::{Measurement, MeshPhase};
use self::results::MeshRun;
use self::site::{INVITATION, SiteSize};
use crate::mesh::fleet::{EmulatedMachines, FleetMesh};
use quartermaster_emulator::program;
use quartermaster_emulator::stage::{LabError, NatsServerArg, block_on, until_interrupted, work_dir};

/// Arguments of `quartermaster-lab bench-mesh`.
#[derive(Debug, Clone, clap::Args)]
pub struct MeshBenchArgs {
    /// Number of emulated machines
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    machines: u32,
    /// Number of modules per machine
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=200))]
    modules: u16,
    /// Number of config values per module
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=200))]
    values: u16,
    /// Number of brokers; together they need two open files for each machine
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=5))]
    brokers: u8,
    /// What to measure, in this order; the machines always join first
    #[arg(long, value_delimiter = ',', default_value = "join,change,one,idle,status,preview,rollback")]
    phases: Vec<MeshPhase>,
    /// Seconds without changes, to measure idle load
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    idle: u32,
    /// Seconds for which the brokers are suspended in the phase `stall`
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    stall: u32,
    /// Also benchmark this smaller number of machines, and show by what factor each result grows
    #[arg(long, value_name = "MACHINES", value_parser = clap::value_parser!(u32).range(1..=20_000))]
    grow_from: Option<u32>,
    /// Also benchmark the quartermaster-mesh and quartermaster-lab binaries in this directory
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Time limit for each run (one build with one number of machines); partial results are still printed
    #[arg(long, value_name = "SECONDS", default_value_t = 3_600)]
    time_limit: u32,
    #[command(flatten)]
    nats_server: NatsServerArg,
    /// Keep the mesh and the logs in this directory
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Only run these machines, in the working directory
    #[arg(long, value_name = "NAMES", hide = true)]
    run_machines: Option<NamePattern>,
}

/// The programs that are measured.
struct MeshBuild {
    name: &'static str,
    mesh: PathBuf,
    /// Runs the machines.
    lab: PathBuf,
}

impl MeshBuild {
    fn current() -> Result<Self, LabError> {
        Ok(Self {
            name: "current",
            mesh: program("quartermaster-mesh").map_err(LabError::Program)?,
            lab: std::env::current_exe().map_err(LabError::Program)?,
        })
    }

    fn baseline(dir: &Path) -> Result<Self, LabError> {
        let find = |name: &str| {
            let path = dir.join(name);
            path.canonicalize().map_err(|source| LabError::Start { name: path.display().to_string(), source })
        };
        Ok(Self { name: "baseline", mesh: find("quartermaster-mesh")?, lab: find("quartermaster-lab")? })
    }
}

pub(crate) fn bench_mesh(args: &MeshBenchArgs) -> Exit {
    block_on(async {
        // A measurement starts this same command for each batch of machines. They join with the secret in the
        // file `INVITATION`, and run until the process is killed.
        if let Some(names) = &args.run_machines {
            let dir = std::env::current_dir().map_err(LabError::setup("the machines"))?;
            let token = std::fs::read_to_string(INVITATION).map_err(LabError::setup("the machines"))?;
            let _machines = EmulatedMachines::start(&dir, &token, &names.names().collect::<Vec<_>>())?;
            return std::future::pending().await;
        }

        let mut runs = Vec::new();
        let ended = until_interrupted(Box::pin(measure_all(args, &mut runs))).await?;
        Out::stdout().text(&if args.json { results::as_json(&runs) } else { results::as_table(&runs) });

        let is_complete = ended.is_some() && runs.iter().all(|run| run.unfinished.is_none());
        Ok(if is_complete { Exit::Success } else { Exit::Failure })
    })
}

async fn measure_all(args: &MeshBenchArgs, runs: &mut Vec<MeshRun>) -> Result<(), LabError> {
    let nats = args.nats_server.find().await?;
    let mut builds = vec![MeshBuild::current()?];
    builds.extend(args.baseline.as_deref().map(MeshBuild::baseline).transpose()?);
    let is_comparison = args.baseline.is_some() || args.grow_from.is_some();

    // Deleting a run's files keeps the disk busy, so all stay until the end.
    let (top, _temporary) = work_dir(args.keep.as_deref())?;
    for build in &builds {
        for machines in args.grow_from.into_iter().chain([args.machines]) {
            let dir =
                if is_comparison { top.join(format!("{}-{machines}", build.name)) } else { top.clone() };
            std::fs::create_dir_all(&dir).map_err(LabError::setup("the directory for a run"))?;

            let mesh =
                FleetMesh::with_brokers(build.mesh.clone(), args.brokers.into(), &nats, &dir, &[]).await?;
            // The run is listed first, so that its figures so far are printed after an interruption.
            runs.push(MeshRun::new(build.name, machines));
            if let Some(run) = runs.last_mut() {
                measure(args, build, mesh, run).await;
            }
        }
    }
    Ok(())
}

async fn measure(args: &MeshBenchArgs, build: &MeshBuild, mesh: FleetMesh, run: &mut MeshRun) {
    let size = SiteSize {
        machines: run.machines as usize,
        modules: args.modules.into(),
        values: args.values.into(),
    };
    let mut measurement = Measurement::new(mesh, size, run);

    let limit = Duration::from_secs(args.time_limit.into());
    let failure = match tokio::time::timeout(limit, measurement.run_phases(args, &build.lab)).await {
        Ok(result) => result.err().map(|error| causes(&error)),
        Err(_) => Some(format!("the time limit of {} s was reached", args.time_limit)),
    };
    measurement.finish(failure).await;
}
