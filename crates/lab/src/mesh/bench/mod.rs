//! `quartermaster-lab bench-node`: measures broker, vault, engine and client of one machine with many
//! modules, each in its own process. `bench-mesh` measures many machines.

mod machines;
mod setup;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
pub(crate) use machines::{MeshBenchArgs, bench_mesh};
use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_mesh::client::service::machine_key;
use quartermaster_mesh::client::vault::{VaultClient, VaultReply};
use quartermaster_mesh::operator::set_config;
use quartermaster_mesh_proto::registry::{RegistryEntry, ValueSource};
use quartermaster_mesh_proto::report::{Outcome, Report};
use quartermaster_mesh_proto::value::Json;
use serde_json::json;

use self::setup::{BenchMesh, BenchSize, NODE, module, secret};
use quartermaster_emulator::stage::{
    ChildProcess, LabError, NatsServerArg, block_on, http_get, until_interrupted,
};

/// Arguments of `quartermaster-lab bench-node`.
#[derive(Debug, Clone, clap::Args)]
pub struct NodeBenchArgs {
    /// Number of modules on the machine
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    modules: u32,
    /// Number of files per module
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    files: u32,
    /// Number of config values to change, one after the other
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    changes: u32,
    /// Seconds without changes, to measure idle load
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    idle: u64,
    #[command(flatten)]
    nats_server: NatsServerArg,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn bench(args: &NodeBenchArgs) -> Exit {
    block_on(run(args))
}

async fn run(args: &NodeBenchArgs) -> Result<Exit, LabError> {
    let nats = args.nats_server.find().await?;
    let size = BenchSize { modules: args.modules, files: args.files };
    let measured = until_interrupted(Box::pin(async {
        let mut bench = BenchMesh::start(size, &nats).await?;
        let figures = measure(&bench, args.changes, Duration::from_secs(args.idle)).await;
        bench.programs.stop().await;
        figures
    }));
    let Some(figures) = measured.await? else { return Ok(Exit::Failure) };
    Out::stdout().text(&if args.json { figures.as_json() } else { figures.as_text() });
    Ok(Exit::Success)
}

/// Time limit for applying all modules.
const APPLY_LIMIT: Duration = Duration::from_mins(10);
const CHANGE_LIMIT: Duration = Duration::from_secs(20);
const PAUSE_BEFORE_IDLE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_micros(200);
const VAULT_LOAD_TIME: Duration = Duration::from_secs(5);
/// As many as a client sends.
const CONCURRENT_VAULT_REQUESTS: usize = 16;

async fn measure(bench: &BenchMesh, changes: u32, idle: Duration) -> Result<NodeFigures, LabError> {
    let mut figures =
        NodeFigures { modules: bench.size.modules, files: bench.size.files, ..NodeFigures::default() };
    let began = Instant::now();
    let mut client = bench.start_client()?;
    wait_until_all_applied(bench, &mut client).await?;
    figures.first_start = began.elapsed();
    client.stop(CHANGE_LIMIT).await;

    // The second start finds all files in place.
    let began = Instant::now();
    let mut client = bench.start_client()?;
    wait_until_all_applied(bench, &mut client).await?;
    figures.start = began.elapsed();

    figures.changes = change_all(bench, &client, changes).await?;
    measure_idle(bench, &client, idle, &mut figures).await?;
    figures.vault_replies_per_second = measure_vault_rate(bench).await?;
    client.stop(CHANGE_LIMIT).await;
    Ok(figures)
}

async fn wait_until_all_applied(bench: &BenchMesh, client: &mut ChildProcess) -> Result<(), LabError> {
    let timeout_message = "some modules were not applied";
    let reports = bench.controller.client().subscribe("prov.applied.>").await;
    let mut reports = reports.map_err(|_| client.too_late(timeout_message, APPLY_LIMIT))?;
    let mut applied: BTreeSet<String> = BTreeSet::new();
    let all = usize::try_from(bench.size.modules).unwrap_or(usize::MAX);
    let wait = async {
        while applied.len() < all {
            let Some(message) = reports.next().await else { return };
            if let Ok(report) = Report::read(&message.payload)
                && matches!(report.outcome, Outcome::Applied { .. })
            {
                applied.insert(report.module);
            }
        }
    };
    tokio::select! {
        done = tokio::time::timeout(APPLY_LIMIT, wait) => {
            done.map_err(|_| client.too_late(timeout_message, APPLY_LIMIT))
        }
        error = client.exited() => Err(error),
    }
}

/// Changes config values one after the other, each of another module. Returns the times until their files
/// changed.
async fn change_all(
    bench: &BenchMesh,
    client: &ChildProcess,
    changes: u32,
) -> Result<Vec<Duration>, LabError> {
    let mut times = Vec::new();
    for change in 0..changes {
        // This stride visits every module before it repeats one (unless their number is a multiple of 7,919).
        let number = change.wrapping_mul(7_919) % bench.size.modules;
        let value = format!("change-{change}");
        let path = bench.file(number, 0);
        let began = Instant::now();
        let file_change = tokio::task::spawn_blocking({
            let value = value.clone();
            move || wait_for_value(&path, &value, began)
        });
        set_config(&bench.configurer, NODE, &module(number), "first", &Json::string(&value))
            .await
            .map_err(LabError::mesh)?;
        match file_change.await {
            Ok(Some(time)) => times.push(time),
            _ => return Err(client.too_late("a change was not written to disk", CHANGE_LIMIT)),
        }
    }
    Ok(times)
}

fn wait_for_value(path: &Path, value: &str, began: Instant) -> Option<Duration> {
    let line = format!("value = {value}\n");
    while began.elapsed() < CHANGE_LIMIT {
        if std::fs::read_to_string(path).is_ok_and(|text| text.contains(&line)) {
            return Some(began.elapsed());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    None
}

/// Measures a time without changes, in which every file is still checked once a minute.
async fn measure_idle(
    bench: &BenchMesh,
    client: &ChildProcess,
    idle: Duration,
    figures: &mut NodeFigures,
) -> Result<(), LabError> {
    tokio::time::sleep(PAUSE_BEFORE_IDLE).await;
    let used = || {
        let client = client.usage().unwrap_or_default();
        [client, bench.programs.usage("engine-bench"), bench.programs.usage("broker")]
    };
    let (before, bytes) = (used(), broker_bytes(bench.monitor).await?);
    tokio::time::sleep(idle).await;
    let (after, bytes_after) = (used(), broker_bytes(bench.monitor).await?);
    figures.idle = idle;
    figures.bytes = bytes_after.saturating_sub(bytes);
    for ((name, before), after) in ["client", "engine", "broker"].into_iter().zip(before).zip(after) {
        figures.programs.push(ProgramUsage {
            name,
            cpu: after.cpu.saturating_sub(before.cpu),
            rss_kib: after.rss_kib.unwrap_or_default(),
            peak_kib: after.peak_kib.unwrap_or_default(),
        });
    }
    Ok(())
}

/// Bytes received and sent by the broker so far.
async fn broker_bytes(port: u16) -> Result<u64, LabError> {
    let page = http_get(port, "/varz").await.map_err(LabError::setup("the broker's monitoring page"))?;
    let numbers: serde_json::Value = serde_json::from_str(&page).unwrap_or_default();
    let of = |name: &str| numbers.get(name).and_then(serde_json::Value::as_u64).unwrap_or_default();
    Ok(of("in_bytes") + of("out_bytes"))
}

/// Replies of the vault per second. Each is written to the audit log on disk first.
async fn measure_vault_rate(bench: &BenchMesh) -> Result<f64, LabError> {
    let connection = bench.connect_as_client().await?;
    let client = VaultClient::new(connection, machine_key(&bench.client_state()).map_err(LabError::mesh)?);
    // The registry says where each kind of value comes from. Its default entry tells how to reach the vault.
    let vault = RegistryEntry::defaults(None).into_iter().find_map(|entry| match entry.source {
        ValueSource::Vault(source) => Some(source),
        ValueSource::Bucket(_) | ValueSource::Plan => None,
    });
    let Some(source) = vault else { return Ok(0.0) };
    let (modules, answered) = (bench.size.modules, AtomicU64::new(0));
    let began = Instant::now();
    let ask = |worker: usize| {
        let (client, source, answered) = (&client, &source, &answered);
        async move {
            let mut number = u32::try_from(worker).unwrap_or_default();
            while began.elapsed() < VAULT_LOAD_TIME {
                number = number.wrapping_add(17) % modules;
                let Ok(name) = secret(number).parse() else { return };
                if matches!(
                    client.ask(source, &name, 0, quartermaster_common::clock::now()).await,
                    VaultReply::Value(..)
                ) {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    };
    futures::future::join_all((0..CONCURRENT_VAULT_REQUESTS).map(ask)).await;
    let answered = answered.load(Ordering::Relaxed) as f64;
    Ok(answered / began.elapsed().as_secs_f64())
}

/// Resource usage of a program during the idle time.
#[derive(Debug, Clone)]
struct ProgramUsage {
    name: &'static str,
    cpu: Duration,
    rss_kib: u64,
    peak_kib: u64,
}

/// All results of a measurement.
#[derive(Debug, Clone, Default)]
struct NodeFigures {
    modules: u32,
    files: u32,
    /// From the start of a client without local files until all modules are applied.
    first_start: Duration,
    /// The same for a client whose files already exist.
    start: Duration,
    /// From changing a config value until its file has changed, in the order of the changes.
    changes: Vec<Duration>,
    idle: Duration,
    programs: Vec<ProgramUsage>,
    /// Bytes sent and received by the broker during the idle time.
    bytes: u64,
    vault_replies_per_second: f64,
}

impl NodeFigures {
    /// The given percentile of the change times.
    fn quantile(&self, percent: usize) -> Duration {
        let mut sorted = self.changes.clone();
        sorted.sort_unstable();
        let at = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
        sorted.get(at).copied().unwrap_or_default()
    }

    fn percent(&self, cpu: Duration) -> f64 {
        if self.idle.is_zero() { 0.0 } else { 100.0 * cpu.as_secs_f64() / self.idle.as_secs_f64() }
    }

    fn as_text(&self) -> String {
        let Self { modules, files, changes, .. } = self;
        let (median, p99) = (millis(self.quantile(50)), millis(self.quantile(99)));
        let mut lines = vec![
            format!("{modules} modules with {files} files each"),
            format!("first start until all applied   {:>9.2} s", self.first_start.as_secs_f64()),
            format!("restart until all applied       {:>9.2} s", self.start.as_secs_f64()),
            format!("config change to disk, median   {median:>9.1} ms ({} changes)", changes.len()),
            format!("config change to disk, p99      {p99:>9.1} ms"),
            format!("config change to disk, maximum  {:>9.1} ms", millis(self.quantile(100))),
        ];
        for program in &self.programs {
            lines.push(format!(
                "idle {}: {:>23.2} % of a core, {} MiB (peak {} MiB)",
                program.name,
                self.percent(program.cpu),
                program.rss_kib.div_ceil(1024),
                program.peak_kib.div_ceil(1024)
            ));
        }
        lines.push(format!(
            "idle broker traffic             {:>9} bytes in {} s",
            self.bytes,
            self.idle.as_secs()
        ));
        lines.push(format!(
            "vault                           {:>9.0} replies per second",
            self.vault_replies_per_second
        ));
        lines.join("\n") + "\n"
    }

    fn as_json(&self) -> String {
        let usage = |program: &ProgramUsage| {
            let usage = json!({
                "cpu_percent": self.percent(program.cpu),
                "rss_kib": program.rss_kib,
                "peak_kib": program.peak_kib,
            });
            (program.name.to_owned(), usage)
        };
        let programs: serde_json::Map<String, serde_json::Value> = self.programs.iter().map(usage).collect();
        let value = json!({
            "modules": self.modules,
            "files": self.files,
            "first_start_seconds": self.first_start.as_secs_f64(),
            "start_seconds": self.start.as_secs_f64(),
            "changes": self.changes.len(),
            "change_ms": self.changes.iter().copied().map(millis).collect::<Vec<f64>>(),
            "change_median_ms": millis(self.quantile(50)),
            "change_p99_ms": millis(self.quantile(99)),
            "change_max_ms": millis(self.quantile(100)),
            "idle_seconds": self.idle.as_secs(),
            "idle": programs,
            "idle_bus_bytes": self.bytes,
            "vault_answers_per_second": self.vault_replies_per_second,
        });
        format!("{}\n", serde_json::to_string_pretty(&value).unwrap_or_default())
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1_000.0
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn quantiles_are_times_that_were_measured() {
        let changes = (1..=200).rev().map(Duration::from_millis).collect();
        let figures = NodeFigures { changes, idle: Duration::from_mins(1), ..NodeFigures::default() };
        assert_eq!(figures.quantile(50), Duration::from_millis(100));
        assert_eq!(figures.quantile(99), Duration::from_millis(198));
        assert_eq!(figures.quantile(100), Duration::from_millis(200));
        assert!((figures.percent(Duration::from_millis(600)) - 1.0).abs() < 1e-9);
        assert_eq!(NodeFigures::default().quantile(99), Duration::ZERO);
        assert!(figures.as_text().contains("198.0 ms"));
        assert!(figures.as_json().contains("\"change_p99_ms\": 198.0"));
    }
}
