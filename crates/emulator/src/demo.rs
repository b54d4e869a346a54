//! `quartermaster-lab demo`: starts a broker, the provisioner and a fleet of emulated servers, and shows how
//! they are provisioned. It is one run of `bench`, explained as it goes.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use serde_json::json;

use crate::bench::{BenchPrograms, BenchRun, BenchSetting, Children, RunFigures, set_key};
use crate::program;
use crate::stage::{LabError, NatsServerArg, ProgressView, block_on, until_interrupted, work_dir};
use crate::terminal::wait_for_key;

const MAX_ERRORS_SHOWN: usize = 5;
const NEXT_STEP: &str = "To provision real servers, follow docs/tutorial.md. It starts with:\n  \
    quartermaster init --broker choria.example.net --names '*.example.net'";

/// Arguments of `quartermaster-lab demo`.
#[derive(Debug, Clone, clap::Args)]
pub struct DemoArgs {
    /// How many servers to provision
    #[arg(long, value_name = "N", default_value_t = 200)]
    servers: usize,
    /// Number of provisioner workers [default: one for each CPU]
    #[arg(long, value_name = "N")]
    workers: Option<usize>,
    /// Number of broker connections that the servers share
    #[arg(long, value_name = "C", default_value_t = 1)]
    connections: usize,
    /// Use a test network of this kind and a sample helper, instead of `quartermaster init` and rules
    #[arg(long, value_name = "KIND", value_parser = ["plain", "issuer"])]
    network: Option<String>,
    /// Use this helper; the test network is `plain` unless you set --network
    #[arg(long, value_name = "COMMAND")]
    helper: Option<String>,
    /// Faults to inject into the servers; see `quartermaster-lab emulate --help`
    #[arg(long, value_name = "FAULTS")]
    fault: Vec<String>,
    /// How long a server takes to restart, instead of Choria's 2 s
    #[arg(long, value_name = "TIME", value_parser = parse_cfg_duration)]
    restart_delay: Option<Duration>,
    /// Give up after this long
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_cfg_duration)]
    timeout: Duration,
    #[command(flatten)]
    nats_server: NatsServerArg,
    /// Run this executable instead of the provisioner, with the same arguments
    #[arg(long, value_name = "FILE", hide = true)]
    provisioner: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Keep the keys, configuration and logs in this directory
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

pub fn run(args: &DemoArgs) -> Exit {
    block_on(demo(args))
}

async fn demo(args: &DemoArgs) -> Result<Exit, LabError> {
    let provisioner = args.provisioner.clone().map_or_else(|| program("quartermaster"), Ok);
    let programs = BenchPrograms {
        has_init: false,
        provisioner: provisioner.map_err(LabError::Program)?,
        lab: program("quartermaster-lab").map_err(LabError::Program)?,
        nats_server: args.nats_server.find().await?,
        broker: None,
    };
    let (dir, _temporary) = work_dir(args.keep.as_deref())?;
    let setting = BenchSetting {
        servers: args.servers,
        workers: args.workers.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)),
        connections: args.connections,
        instances: 1,
        network: args.network.clone().unwrap_or_else(|| "plain".to_owned()),
        helper: args.helper.clone().unwrap_or_else(|| "sample".to_owned()),
        fault: args.fault.clone(),
        restart_delay: args.restart_delay,
        timeout: args.timeout,
        ..BenchSetting::default()
    };
    let mut children = Children::default();
    let mut view = ProgressView::new(args.servers as u64);
    let mut run = BenchRun {
        programs: &programs,
        setting: &setting,
        other_provisioner: None,
        dir: &dir,
        view: &mut view,
    };
    let outcome = until_interrupted(Box::pin(async {
        // By default the files come from `quartermaster init`, whose rules produce the configuration.
        // `set_up_network` writes a test network instead, with a helper.
        let uses_rules = args.network.is_none() && args.helper.is_none();
        let setup = if uses_rules {
            run.set_up_with_init(&mut children).await?
        } else {
            run.set_up_network(&mut children).await?
        };
        allow_anonymous_reading(&setup.network.config, setup.metrics_port)?;
        let page = format!("http://127.0.0.1:{}/", setup.metrics_port);
        let configuration_source =
            if uses_rules { "configured by rules".to_owned() } else { format!("helper {}", setting.helper) };
        run.view.say(&format!("broker       {} on 127.0.0.1:{}", programs.nats_server.display(), setup.port));
        run.view.say(&format!("provisioner  {}, web UI at {page}", setup.network.config.display()));
        run.view.say(&format!("fleet        {} servers, {configuration_source}", args.servers));
        let figures = run.measure(&setup, &mut children).await?;
        run.view.clear();
        let _ =
            writeln!(std::io::stdout(), "{}", if args.json { as_json(&figures) } else { as_text(&figures) });
        if !args.json && figures.is_complete() {
            let _ = writeln!(
                std::io::stdout(),
                "
{NEXT_STEP}"
            );
            wait_for_key(&format!("The web UI stays available at {page} until you press a key.")).await;
        }
        Ok(figures)
    }))
    .await;
    view.clear();
    children.stop().await;
    let Some(figures) = outcome? else { return Ok(Exit::Failure) };
    if figures.is_complete() {
        return Ok(Exit::Success);
    }
    let _ = writeln!(std::io::stderr(), "not all servers were provisioned within {:?}", args.timeout);
    // The provisioner's own log lines explain the failures best.
    let log = children.provisioner.as_ref().map_or_default(|provisioner| provisioner.tail(1000));
    for line in log.iter().rev().filter(|line| line.contains("Could not provision")).take(MAX_ERRORS_SHOWN) {
        let _ = writeln!(std::io::stderr(), "{line}");
    }
    Ok(Exit::Failure)
}

fn as_json(figures: &RunFigures) -> String {
    let summary = json!({
        "servers": figures.servers,
        "provisioned": figures.provisioned,
        "failed": figures.servers.saturating_sub(figures.provisioned),
        "confirmed": figures.confirmed,
        "configured_twice": figures.duplicate_configures,
        "failures": figures.failures,
        "helper_runs": figures.helper_runs,
        "seconds": figures.elapsed_s,
        "per_minute": figures.per_minute.round(),
        "median_cycle_ms": figures.median_attempt_ms,
        "cpu_seconds": figures.provisioner.cpu_s,
        "peak_memory_mib": figures.provisioner.peak_rss_mib.ceil(),
    });
    summary.to_string()
}

fn as_text(figures: &RunFigures) -> String {
    let median = figures.median_attempt_ms.map_or_else(|| "unknown".to_owned(), |ms| format!("{ms} ms"));
    let rows = [
        ("provisioned", format!("{} of {}", figures.provisioned, figures.servers)),
        ("failed", figures.servers.saturating_sub(figures.provisioned).to_string()),
        ("confirmed", figures.confirmed.to_string()),
        ("configured twice", figures.duplicate_configures.to_string()),
        ("failed attempts", figures.failures.to_string()),
        ("helper runs", figures.helper_runs.to_string()),
        ("time", format!("{:.1} s", figures.elapsed_s)),
        ("servers per minute", format!("{:.0}", figures.per_minute)),
        ("median time per attempt", median),
        ("provisioner's CPU time", format!("{:.1} s", figures.provisioner.cpu_s)),
        ("provisioner's peak memory", format!("{:.0} MiB", figures.provisioner.peak_rss_mib.ceil())),
    ];
    rows.map(|(name, value)| format!("{name:<30}{value:>12}")).join("\n")
}

/// Lets users of this machine open the web UI without a token. It shows only emulated servers.
fn allow_anonymous_reading(config: &Path, port: u16) -> Result<(), LabError> {
    let admin_token = Some(config.with_file_name("admin.token")).filter(|file| file.exists());
    set_key(config, "web", &json!({"anonymous_read": true, "admin_token_file": admin_token}))?;
    set_key(config, "listen", &json!(format!("127.0.0.1:{port}")))
}
