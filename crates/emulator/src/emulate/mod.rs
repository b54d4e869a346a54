//! `quartermaster-lab emulate`: a fleet of emulated Choria servers that wait for a provisioner to configure
//! them, for demos, load and fault tests.
//!
//! `server.rs` is one server as a pure state machine, `fleet.rs` runs many of them over real connections,
//! `fault.rs` and `reply.rs` define their faults, and `prepare.rs` writes the files of a test network.

mod agents;
mod attestation;
mod connection;
mod facter;
mod fault;
mod fleet;
mod group;
mod life;
mod network;
mod prepare;
mod record;
#[cfg(test)]
mod recorded_tests;
mod reply;
pub(crate) mod server;
#[cfg(test)]
mod tests;

pub use self::server::{EmulatedServer, ServerAction};
pub use fault::{FAULTS, FaultPlan, FaultPlanError};
pub(crate) use fleet::FleetError;
pub use fleet::{EmulatorSettings, Fleet, ServerReport};
pub use network::Network;
pub(crate) use network::{Certified, NetworkError, sign_request};
pub use prepare::{NetworkFiles, PrepareSettings, prepare};
pub(crate) use prepare::{PrepareError, PreparedNetworks};
pub(crate) use record::FleetTimes;
pub use record::{EmulatedHistory, FleetStats, ReceivedReprovision, ServerPhase};
pub use reply::Malformation;

use std::fmt::Write as _;
use std::io;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::attestation::INVITATION_FACT;
use serde::{Deserialize, Serialize};

use self::connection::restart_without_roots;
use crate::terminal::{interrupted, report_error};

const DEFAULT_TIMEOUT: Duration = Duration::from_hours(24 * 366);

/// Arguments of `quartermaster-lab emulate`.
#[derive(Debug, Clone, clap::Args)]
pub struct EmulateArgs {
    /// Create keys, tokens, a helper and configuration files for three test networks in DIR, and exit
    #[arg(long, value_name = "DIR", conflicts_with_all = ["network", "jwt"])]
    pub prepare: Option<PathBuf>,
    /// The network to join: DIR/plain, DIR/issuer or DIR/x509, as created by --prepare; or the site directory
    /// that `quartermaster init` created
    #[arg(long, value_name = "DIR", required_unless_present_any = ["prepare", "jwt"], conflicts_with = "jwt")]
    pub network: Option<PathBuf>,
    /// Join an existing network with this provisioning.jwt
    #[arg(long, value_name = "FILE")]
    pub jwt: Option<PathBuf>,
    /// Broker URLs [default: those in provisioning.jwt]
    #[arg(long = "server", value_name = "URL,...", value_delimiter = ',')]
    pub broker: Vec<String>,
    /// Number of servers
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub servers: usize,
    /// Number of broker connections that the servers share; set it to --servers to give each its own
    #[arg(long, value_name = "C", default_value_t = 1)]
    pub connections: usize,
    /// Use version 1 or 2 of the Choria protocol, regardless of provisioning.jwt
    #[arg(long, value_name = "1|2", value_parser = clap::value_parser!(u8).range(1..=2))]
    pub generation: Option<u8>,
    /// Connect without TLS
    #[arg(long)]
    pub no_tls: bool,
    /// Names of the servers: {} is the number, {:05} the number with five digits
    #[arg(long, value_name = "FORMAT", default_value = "node{}.example.net")]
    pub identity_format: String,
    /// File with the servers' facts, as one JSON object
    #[arg(long, value_name = "FILE")]
    pub facts: Option<PathBuf>,
    /// Enable host key attestation, which is ready this long after a server generates a new key; the host keys
    /// are derived from --seed
    #[arg(long = "evidence", value_name = "TIME", num_args = 0..=1, default_missing_value = "0s", value_parser = parse_cfg_duration)]
    pub attestation: Option<Duration>,
    /// File with the invitation (join token) from `quartermaster invite`, which all servers present
    #[arg(long, value_name = "FILE")]
    pub invitation: Option<PathBuf>,
    /// The Choria version that the servers report
    #[arg(long, value_name = "VERSION", default_value = "0.29.4")]
    pub server_version: String,
    /// Let the servers accept upgrade requests
    #[arg(long)]
    pub upgradable: bool,
    /// Faults to inject: `KIND[:ARGUMENT][/ACTION]=WHO`, where WHO is a fraction of the servers, `all`, an
    /// @identity, or several identities joined with +
    #[arg(long, value_name = "FAULTS", value_parser = FaultPlan::parse)]
    pub fault: Vec<FaultPlan>,
    /// Delay before each reply
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    pub reply_delay: Duration,
    /// Delay of restarts and shutdowns instead of Choria's 2 s or more
    #[arg(long, value_name = "TIME", value_parser = parse_cfg_duration)]
    pub restart_delay: Option<Duration>,
    /// Duration of a provisioning lock instead of Choria's 2 minutes
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_cfg_duration)]
    pub lock_time: Duration,
    /// Period over which the servers are started
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    pub ramp: Duration,
    /// Start servers only after all connections are established
    #[arg(long)]
    pub together: bool,
    /// Seed for keys, delays and faults, to repeat a run
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub seed: u64,
    /// At the end, write a JSON report about every server to this file
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Interval for printing the counters
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_cfg_duration)]
    pub interval: Duration,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
    /// Exit when every server is provisioned, has shut down or has disappeared
    #[arg(long)]
    pub until_done: bool,
    /// Exit after this long
    #[arg(long, value_name = "TIME", value_parser = parse_cfg_duration)]
    pub timeout: Option<Duration>,
    /// With --prepare: the provisioning token
    #[arg(long, value_name = "TEXT", default_value = "s3cret")]
    pub token: String,
}

/// Runs the fleet until it is told to stop. Logging must already be set up, on standard error.
pub fn run(args: &EmulateArgs) -> Exit {
    let outcome = match &args.prepare {
        Some(dir) => write_files(args, dir),
        None => emulate(args),
    };
    outcome.unwrap_or_else(|error| {
        let exit = report_error(&error);
        // Other errors of the fleet come from its options.
        let from_options =
            matches!(&error, EmulateError::Fleet(error) if !matches!(error, FleetError::Connection(_)));
        if from_options { Exit::Usage } else { exit }
    })
}

#[derive(Debug, thiserror::Error)]
enum EmulateError {
    #[error("could not prepare the network")]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Fleet(#[from] FleetError),
    #[error("could not read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is not the output of `quartermaster invite`", .0.display())]
    Invitation(PathBuf),
    #[error("could not start the emulated servers")]
    Start(#[source] io::Error),
    #[error("could not write the report")]
    Report(#[source] io::Error),
}

fn write_files(args: &EmulateArgs, dir: &Path) -> Result<Exit, EmulateError> {
    let mut settings = PrepareSettings {
        token: args.token.clone(),
        upgradable: args.upgradable,
        ..PrepareSettings::default()
    };
    if let Some(broker) = args.broker.first() {
        broker.split_once("://").map_or(broker.as_str(), |(_, rest)| rest).clone_into(&mut settings.broker);
    }
    let prepared = prepare(dir, &settings)?;
    let mut text = if args.json {
        serde_json::to_string(&prepared).unwrap_or_default()
    } else {
        format!("broker       nats-server -c {}", prepared.broker_config.display())
    };
    for (name, files) in [("plain", &prepared.plain), ("issuer", &prepared.issuer), ("x509", &prepared.x509)]
    {
        if !args.json {
            let [config, choria, dir] =
                [&files.config, &files.choria_config, &files.dir].map(|file| file.display());
            let _ = write!(
                text,
                "\n{name:<12} quartermaster run --config {config} --choria-config {choria}\n\
                 {:<12} quartermaster-lab emulate --network {dir}",
                ""
            );
        }
    }
    // A closed stdout must not turn a success into a panic.
    let _ = writeln!(io::stdout(), "{text}");
    Ok(Exit::Success)
}

fn read(path: &Path) -> Result<String, EmulateError> {
    std::fs::read_to_string(path).map_err(|source| EmulateError::Read { path: path.to_owned(), source })
}

fn settings(args: &EmulateArgs) -> Result<EmulatorSettings, EmulateError> {
    let mut network = match (&args.network, &args.jwt) {
        (Some(dir), _) => Network::load(dir)?,
        // clap requires one of them.
        (None, file) => Network::from_jwt(&read(file.as_deref().unwrap_or(Path::new("provisioning.jwt")))?)?,
    };
    if args.generation.is_some() || args.upgradable {
        let generation = args.generation.map(|it| if it == 2 { Generation::V2 } else { Generation::V1 });
        network = network.with(generation, args.upgradable);
    }
    // Scripts rely on these servers accepting requests from any caller.
    network.applies_policies = false;

    let mut brokers = args.broker.clone();
    if brokers.is_empty() {
        brokers = network.brokers();
    }
    let mut settings = EmulatorSettings {
        brokers,
        tls: !args.no_tls,
        connections: args.connections,
        identity_format: args.identity_format.clone(),
        version: args.server_version.clone(),
        faults: args.fault.iter().cloned().fold(FaultPlan::default(), FaultPlan::and),
        reply_delay: args.reply_delay,
        restart_delay: args.restart_delay,
        lock_time: args.lock_time,
        ramp: args.ramp,
        together: args.together,
        seed: args.seed,
        attestation: args.attestation,
        ..EmulatorSettings::new(network, "", args.servers)
    };
    if let Some(file) = &args.facts {
        settings.facts = read(file)?;
    }
    if let Some(file) = &args.invitation {
        let facts: serde_json::Value = serde_json::from_str(&read(file)?).unwrap_or_default();
        let secret = facts.get(INVITATION_FACT).and_then(serde_json::Value::as_str);
        settings.invitation = Some(secret.ok_or_else(|| EmulateError::Invitation(file.clone()))?.to_owned());
    }
    Ok(settings)
}

fn emulate(args: &EmulateArgs) -> Result<Exit, EmulateError> {
    let settings = settings(args)?;
    // The NATS client would load the system's root certificates for each connection, which is slow. So the
    // program replaces itself with a copy that sees none.
    if settings.tls
        && settings.connections > 1
        && let Err(error) = restart_without_roots()
    {
        tracing::debug!(%error, "the system's certificates will be read for every connection");
    }
    // The servers share a few RSA keys, which are made now so that the first requests don't stall.
    let filled = settings.keys.fill(&settings.network, settings.servers);
    filled.map_err(|error| EmulateError::Start(std::io::Error::other(error)))?;

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.map_err(EmulateError::Start)?.block_on(async {
        let mut fleet = Fleet::start(settings).await?;
        let exit = watch(args, &mut fleet).await?;
        print_counters(args, &fleet);
        if let Some(file) = &args.report {
            fleet.write_report(file).map_err(EmulateError::Report)?;
        }
        fleet.stop().await;
        Ok(exit)
    })
}

/// Shows the counters until a signal arrives, the timeout expires or all work is done.
async fn watch(args: &EmulateArgs, fleet: &mut Fleet) -> Result<Exit, EmulateError> {
    let mut stopped = pin!(interrupted().map_err(EmulateError::Start)?);
    let mut ticks = tokio::time::interval(args.interval.max(Duration::from_millis(50)));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let end = tokio::time::Instant::now() + args.timeout.unwrap_or(DEFAULT_TIMEOUT);
    loop {
        tokio::select! {
            () = &mut stopped => return Ok(Exit::Success),
            error = fleet.failed() => return Err(error.into()),
            () = tokio::time::sleep_until(end) => {
                return Ok(if args.until_done { Exit::Failure } else { Exit::Success });
            }
            _ = ticks.tick() => {
                if !print_counters(args, fleet) {
                    // Standard output is closed.
                    return Ok(Exit::Success);
                }
            }
        }
        let stats = fleet.stats();
        if args.until_done && stats.provisioned + stats.stopped + stats.vanished == stats.servers {
            return Ok(if stats.provisioned == stats.servers { Exit::Success } else { Exit::Failure });
        }
    }
}

/// A line of `--json`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ProgressLine {
    pub(crate) totals: FleetStats,
    #[serde(flatten)]
    pub(crate) times: FleetTimes,
    /// Why a server could not start with its configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) defect: Option<String>,
}

/// Prints the counters. Returns false if standard output is closed.
///
/// A server is `down` before its start, and `off` during a power cut.
fn print_counters(args: &EmulateArgs, fleet: &Fleet) -> bool {
    let stats = fleet.stats();
    let line = if args.json {
        let defect = if stats.vanished > 0 { fleet.first_defect() } else { None };
        serde_json::to_string(&ProgressLine { totals: stats, times: fleet.times(), defect })
            .unwrap_or_default()
    } else {
        // Scripts read the counters from this line, so its labels stay.
        format!(
            "{} of {} provisioned, {} waiting, {} restarting, {} stopped, {} gone, {} off; {} configures \
             ({} repeated), {} replies lost, {} relapses, {} complaints",
            stats.provisioned,
            stats.servers,
            stats.provisioning + stats.down,
            stats.restarting,
            stats.stopped,
            stats.vanished,
            stats.off,
            stats.configures,
            stats.repeated_configures,
            stats.lost_replies,
            stats.relapses,
            stats.complaints,
        )
    };
    let mut out = io::stdout();
    writeln!(out, "{line}").and_then(|()| out.flush()).is_ok()
}
