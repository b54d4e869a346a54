//! The command `quartermaster-lab bench-mesh`: many machines with one module each.
#![expect(clippy::disallowed_types, reason = "compares the times of files")]

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::cli::{list, table};
use quartermaster_runtime::exit::Exit;
use serde_json::{Value, json};

use crate::mesh::fleet::{APP, EmulatedMachines, FleetMesh, write_app};
use crate::stage::{NatsServerArg, StageError, block_on, until_interrupted, work_dir};

/// Time limit of each step.
const LIMIT: Duration = Duration::from_mins(5);
/// The number of machines for which figures are extrapolated.
const LARGE: f64 = 10_000.0;

/// Arguments of `quartermaster-lab bench-mesh`.
#[derive(Debug, Clone, clap::Args)]
pub struct MeshBenchArgs {
    /// Number of emulated machines; each needs about ten open files
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    machines: u32,
    /// Seconds without changes, to measure idle load
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    idle: u32,
    #[command(flatten)]
    nats_server: NatsServerArg,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// What was measured, the result, and the result without machines if it grows with their number.
type Figure = (String, f64, Option<f64>);

pub(crate) fn bench_mesh(args: &MeshBenchArgs) -> Exit {
    block_on(async {
        let nats = args.nats_server.find().await?;
        let (dir, _temporary) = work_dir(None)?;
        let Some(figures) = until_interrupted(Box::pin(measure(args, &nats, &dir))).await? else {
            return Ok(Exit::Failure);
        };
        let (mut table, mut rows) = (table(&["what", "measured", "computed for 10,000"]), Vec::new());
        for (what, measured, base) in figures {
            let computed = base.map(|base| base + (measured - base) * LARGE / f64::from(args.machines));
            table.add_row([
                what.clone(),
                format!("{measured:.1}"),
                computed.map(|value| format!("{value:.0}")).unwrap_or_default(),
            ]);
            rows.push(json!({"what": what, "measured": measured, "computed": computed}));
        }
        Out::stdout().text(&if args.json { format!("{}\n", Value::from(rows)) } else { list(table) });
        Ok(Exit::Success)
    })
}

async fn until(mesh: &FleetMesh, what: &'static str, is_done: impl Fn() -> bool) -> Result<(), StageError> {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() > LIMIT {
            return Err(StageError::TooLate { what, limit: LIMIT, log: mesh.programs.tails(5) });
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

fn number(count: impl TryInto<u32>) -> f64 {
    count.try_into().map_or(f64::NAN, f64::from)
}

/// Bytes of messages from and to the broker so far, without the protocol's overhead.
async fn traffic(mesh: &FleetMesh) -> f64 {
    let page = mesh.broker_page("/varz").await;
    ["in_bytes", "out_bytes"]
        .iter()
        .map(|name| page.get(name).and_then(Value::as_f64).unwrap_or(f64::NAN))
        .sum()
}

/// Seconds from the start of a command until the last of this many files has the content.
async fn latency(
    mesh: &FleetMesh,
    machines: &EmulatedMachines,
    line: &str,
    content: &str,
    count: usize,
) -> Result<f64, StageError> {
    let began = SystemTime::now();
    mesh.run(line).await?;
    until(mesh, "a change did not arrive", || machines.count(content) == count).await?;
    let last = machines.written_after(began).pop().and_then(|last| last.duration_since(began).ok());
    Ok(last.map_or(f64::NAN, |time| time.as_secs_f64()))
}

async fn measure(args: &MeshBenchArgs, nats: &Path, dir: &Path) -> Result<Vec<Figure>, StageError> {
    let mesh = FleetMesh::start(nats, dir, &[]).await?;
    let (all, names) = (args.machines as usize, format!("web[1-{}]", args.machines));
    write_app(dir, "${config:title} ${secret:password}", json!({"min_healthy_time": "2s"}))
        .map_err(StageError::setup("the module"))?;
    mesh.run(&format!("group add web {names}")).await?;
    mesh.run("vault set own/app/password < good").await?;
    let memory = |name| mesh.programs.usage(name).peak_kib.map_or(f64::NAN, number) / 1024.0;
    let empty = ["broker", "vault", "serve"].map(|name| (name, memory(name)));
    let mut figures = Vec::new();
    let mut add = |what: &str, measured, base| figures.push((what.to_owned(), measured, base));
    let linear = Some(0.0);

    mesh.run("config set @web app title first").await?;
    let began = Instant::now();
    mesh.run(&format!("assign @web {APP}")).await?;
    add("assign to the group, s", began.elapsed().as_secs_f64(), linear);

    let (began, sent) = (Instant::now(), traffic(&mesh).await);
    let machines = mesh.machines(&names).await?;
    until(&mesh, "the machines did not join", || machines.joined() == all).await?;
    add("all have joined, s", began.elapsed().as_secs_f64(), linear);
    until(&mesh, "the machines did not get their files", || machines.count("first good") == all).await?;
    add("all have their file, s", began.elapsed().as_secs_f64(), linear);
    add("traffic until then, MB", (traffic(&mesh).await - sent) / 1e6, linear);

    add(
        "config value to all files, without a rollout, s",
        latency(&mesh, &machines, "config set @web app title second --now", "second good", all).await?,
        linear,
    );
    let mut times = Vec::new();
    for round in 0..9 {
        let line = format!("config set web{} app title {round} --now", round % all + 1);
        times.push(latency(&mesh, &machines, &line, &format!("{round} good"), 1).await?);
    }
    times.sort_by(f64::total_cmp);
    add("config value to one file, median, ms", times.get(4).map_or(f64::NAN, |time| time * 1e3), None);

    let (sent, cpu) = (traffic(&mesh).await, mesh.programs.usage("broker").cpu);
    tokio::time::sleep(Duration::from_secs(args.idle.into())).await;
    add("idle traffic, kB/s", (traffic(&mesh).await - sent) / 1e3 / f64::from(args.idle), linear);
    add(
        "idle broker, % of a core",
        mesh.programs.usage("broker").cpu.saturating_sub(cpu).as_secs_f64() * 100.0 / f64::from(args.idle),
        linear,
    );
    add(
        "consumers",
        mesh.broker_page("/jsz").await.get("consumers").and_then(Value::as_f64).unwrap_or(f64::NAN),
        linear,
    );

    let (began, before) = (SystemTime::now(), machines.files());
    mesh.run("vault set own/app/password < bad").await?;
    until(&mesh, "the bad secret was not rolled out", || !machines.written_after(began).is_empty()).await?;
    until(&mesh, "the bad secret was not rolled back", || machines.files() == before).await?;
    add("bad secret: all are restored, s", began.elapsed().unwrap_or_default().as_secs_f64(), None);
    add("bad secret: machines reached", number(machines.written_after(began).len()), linear);
    for (name, empty) in empty {
        add(&format!("peak memory of {name}, MiB"), memory(name), Some(empty));
    }
    Ok(figures)
}
