//! The command `quartermaster-lab bench-mesh`: many machines with one module each.
#![expect(clippy::disallowed_types, reason = "compares the times of files")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use quartermaster_mesh::wire::join::NamePattern;
use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::mesh::fleet::{APP, EmulatedMachines, FleetMesh, write_app};
use crate::stage::{ChildProcess, NatsServerArg, StageError, block_on, until_interrupted, work_dir};

/// Time limit of each step.
const LIMIT: Duration = Duration::from_mins(15);
/// Number of machines in one process, so that it needs no more than about 10,000 open files.
const PER_PROCESS: usize = 1_000;
/// The file from which those processes read the invitation.
const INVITATION: &str = "invitation";

/// Arguments of `quartermaster-lab bench-mesh`.
#[derive(Debug, Clone, clap::Args)]
pub struct MeshBenchArgs {
    /// Number of emulated machines
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    machines: u32,
    /// Number of brokers; together they need two open files for each machine
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=5))]
    brokers: u8,
    /// Seconds without changes, to measure idle load
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    idle: u32,
    #[command(flatten)]
    nats_server: NatsServerArg,
    /// Keep the mesh and the logs in this folder
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Only run these machines, in the working directory
    #[arg(long, value_name = "NAMES", hide = true)]
    run_machines: Option<NamePattern>,
}

/// What was measured, and the result.
type Figure = (String, f64);

pub(crate) fn bench_mesh(args: &MeshBenchArgs) -> Exit {
    block_on(async {
        if let Some(names) = &args.run_machines {
            let dir = std::env::current_dir().map_err(StageError::setup("the machines"))?;
            let token = std::fs::read_to_string(INVITATION).map_err(StageError::setup("the machines"))?;
            let _machines = EmulatedMachines::start(&dir, &token, &names.names().collect::<Vec<_>>())?;
            return std::future::pending().await;
        }
        let nats = args.nats_server.find().await?;
        let (dir, _temporary) = work_dir(args.keep.as_deref())?;
        let Some(figures) = until_interrupted(Box::pin(measure(args, &nats, &dir))).await? else {
            return Ok(Exit::Failure);
        };
        let (mut table, mut rows) = (table(&["what", "measured"]), Vec::new());
        for (what, measured) in figures {
            table.add_row([what.clone(), format!("{measured:.1}")]);
            rows.push(json!({"what": what, "measured": measured, "computed": null}));
        }
        Out::stdout().text(&if args.json { format!("{}\n", Value::from(rows)) } else { list(table) });
        Ok(Exit::Success)
    })
}

/// Waits five times as long as each look takes, to leave the cores to the mesh.
async fn until(mesh: &FleetMesh, what: &'static str, is_done: impl Fn() -> bool) -> Result<(), StageError> {
    let (began, mut looked) = (Instant::now(), Instant::now());
    while !is_done() {
        if began.elapsed() > LIMIT {
            return Err(StageError::TooLate { what, limit: LIMIT, log: mesh.programs.tails(5) });
        }
        tokio::time::sleep((5 * looked.elapsed()).clamp(Duration::from_millis(200), Duration::from_secs(2)))
            .await;
        looked = Instant::now();
    }
    Ok(())
}

fn number(count: impl TryInto<u32>) -> f64 {
    count.try_into().map_or(f64::NAN, f64::from)
}

/// Bytes of messages from and to the brokers so far, without the protocol's overhead.
async fn traffic(mesh: &FleetMesh) -> f64 {
    mesh.broker_figure("/varz", "in_bytes").await + mesh.broker_figure("/varz", "out_bytes").await
}

/// Starts the machines from `web1`, each process when the earlier ones have their files. Returns when all have joined.
async fn start_machines(mesh: &mut FleetMesh, count: usize) -> Result<EmulatedMachines, StageError> {
    let token = mesh.run(&format!("invite web[1-{count}]")).await?;
    std::fs::write(mesh.dir.join(INVITATION), token).map_err(StageError::setup("the invitation"))?;
    let names: Vec<_> = (1..=count).map(|number| format!("web{number}")).collect();
    for (first, some) in (1_usize..).step_by(PER_PROCESS).zip(names.chunks(PER_PROCESS)) {
        let earlier = EmulatedMachines::elsewhere(
            &mesh.dir,
            names.get((first - 1).saturating_sub(PER_PROCESS)..first - 1).unwrap_or_default(),
        );
        until(mesh, "the machines did not get their files", || {
            earlier.count("first good") == earlier.folders.len()
        })
        .await?;
        let mut command = Command::new(std::env::current_exe().map_err(StageError::setup("the machines"))?);
        command
            .args(["bench-mesh", "--run-machines", &format!("web[{first}-{}]", first + some.len() - 1)])
            .current_dir(&mesh.dir);
        mesh.programs.push(ChildProcess::start("machines", command, &mesh.dir, false)?);
        let machines = EmulatedMachines::elsewhere(&mesh.dir, some);
        until(mesh, "the machines did not join", || machines.joined() == some.len()).await?;
    }
    Ok(EmulatedMachines::elsewhere(&mesh.dir, &names))
}

/// Seconds from the start of a command until the last of these machines has the content.
async fn latency(
    mesh: &FleetMesh,
    machines: &EmulatedMachines,
    line: &str,
    content: &str,
) -> Result<f64, StageError> {
    let began = SystemTime::now();
    mesh.run(line).await?;
    until(mesh, "a change did not arrive", || machines.count(content) == machines.folders.len()).await?;
    let last = machines.written_after(began).pop().and_then(|last| last.duration_since(began).ok());
    Ok(last.map_or(f64::NAN, |time| time.as_secs_f64()))
}

async fn measure(args: &MeshBenchArgs, nats: &Path, dir: &Path) -> Result<Vec<Figure>, StageError> {
    let mut mesh = FleetMesh::with_brokers(args.brokers.into(), nats, dir, &[]).await?;
    let (all, log) = (args.machines as usize, crate::mesh::cli::ProgressLog::new());
    write_app(
        dir,
        "${config:title} ${secret:password}",
        json!({"min_healthy_time": "2s", "offline_timeout": "10s"}),
    )
    .map_err(StageError::setup("the module"))?;
    // The brokers of a cluster first elect a leader.
    let began = Instant::now();
    while mesh.run("status --fail-on services").await.and(mesh.run("vault list --json").await).is_err()
        && began.elapsed() < LIMIT / 15
    {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    mesh.run(&format!("group add web web[1-{all}]")).await?;
    mesh.run("vault set own/app/password < good").await?;
    let mut figures = Vec::new();
    let mut add = |what: &str, measured: f64| {
        log.say(&format!("{what}: {measured:.1}"));
        figures.push((what.to_owned(), measured));
    };

    mesh.run("config set @web app title first").await?;
    let began = Instant::now();
    mesh.run(&format!("assign @web {APP}")).await?;
    add("assign to the group, s", began.elapsed().as_secs_f64());

    let (began, sent) = (Instant::now(), traffic(&mesh).await);
    let machines = start_machines(&mut mesh, all).await?;
    add("all have joined, s", began.elapsed().as_secs_f64());
    until(&mesh, "the machines did not get their files", || machines.count("first good") == all).await?;
    add("all have their file, s", began.elapsed().as_secs_f64());
    add("traffic until then, MB", (traffic(&mesh).await - sent) / 1e6);

    let line = "config set @web app title second --now";
    add(
        "config value to all files, without a rollout, s",
        latency(&mesh, &machines, line, "second good").await?,
    );
    let mut times = Vec::new();
    for round in 0..9 {
        let name = format!("web{}", round % all + 1);
        let line = format!("config set {name} app title {round} --now");
        times.push(
            latency(&mesh, &EmulatedMachines::elsewhere(dir, &[name]), &line, &format!("{round} good"))
                .await?,
        );
    }
    times.sort_by(f64::total_cmp);
    add("config value to one file, median, ms", times.get(4).map_or(f64::NAN, |time| time * 1e3));

    let cpu = || mesh.programs.usages("broker").map(|usage| usage.cpu.as_secs_f64()).sum::<f64>();
    let (sent, used) = (traffic(&mesh).await, cpu());
    tokio::time::sleep(Duration::from_secs(args.idle.into())).await;
    add("idle traffic, kB/s", (traffic(&mesh).await - sent) / 1e3 / f64::from(args.idle));
    add("idle broker, % of a core", (cpu() - used) * 100.0 / f64::from(args.idle));
    add("consumers", mesh.broker_figure("/jsz", "consumers").await);

    let began = Instant::now();
    let status: Value = serde_json::from_str(&mesh.run("status --json").await?).unwrap_or_default();
    add("status, s", began.elapsed().as_secs_f64());
    add(
        "status: machines that are applied",
        status.pointer("/modules/applied").and_then(Value::as_f64).unwrap_or(f64::NAN),
    );

    let (began, before) = (SystemTime::now(), machines.files());
    mesh.run("vault set own/app/password < bad").await?;
    until(&mesh, "the bad secret was not rolled out", || !machines.written_after(began).is_empty()).await?;
    until(&mesh, "the bad secret was not rolled back", || machines.files() == before).await?;
    add("bad secret: all are restored, s", began.elapsed().unwrap_or_default().as_secs_f64());
    add("bad secret: machines reached", number(machines.written_after(began).len()));
    for name in ["broker", "vault", "serve", "machines"] {
        let peaks = mesh.programs.usages(name).map(|usage| usage.peak_kib.map_or(f64::NAN, number) / 1024.0);
        add(&format!("peak memory of {name}, MiB"), peaks.sum());
    }
    Ok(figures)
}
