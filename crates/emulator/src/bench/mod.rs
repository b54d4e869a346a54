//! `quartermaster-lab bench`: runs a broker, a fleet of emulated servers and the provisioner as processes on this
//! machine, measures them, and can compare the results with another provisioner. The demo runs on the same code.

mod admission;
mod chart;
mod cluster;
mod commands;
mod deliveries;
mod diff;
mod figures;
mod files;
mod helpers;
mod initialised;
mod measure;
mod networks;
mod probe;
mod progress;
mod renewal;
mod report;
mod restart;
mod rules;
mod soak;
pub mod table;

pub(crate) use figures::RunFigures;
pub(crate) use files::set_key;
pub(crate) use measure::{BenchPrograms, BenchRun, Children};

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use quartermaster_common::shell::split;
use quartermaster_kit::time::whole_ms;
use serde::{Serialize, Serializer};

use self::report::{BenchReport, MachineInfo, StagingRuns, Versions};
use crate::program;
use crate::stage::{LabError, NatsServerArg, ProgressView, block_on, until_interrupted, work_dir};

/// Arguments of `quartermaster-lab bench`.
#[derive(Debug, Clone, clap::Args)]
pub struct BenchArgs {
    #[command(flatten)]
    setting: BenchSetting,
    /// Number of runs, each with newly started processes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Modes to compare: with a canary rollout (on), without (off), or with a canary rollout and the fleet
    /// connection (fleet). The first mode is reported in full [default: on,off,fleet; with --sweep or --broker: on]
    #[arg(long, value_name = "MODE,...", value_delimiter = ',', conflicts_with = "soak")]
    staging: Vec<CanaryMode>,
    /// Also benchmark the provisioner that this command starts, alternating with Quartermaster; {config} and
    /// {choria_config} are replaced with the paths of its configuration files
    #[arg(long, value_name = "CMD")]
    against: Option<String>,
    /// Measure fleets of these sizes instead of --servers, and draw a chart of CPU, memory and response times
    #[arg(long, value_name = "N,N,...", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    sweep: Vec<u32>,
    /// With --sweep: file for the chart
    #[arg(long, value_name = "FILE", default_value = "quartermaster-bench.svg", requires = "sweep")]
    svg: PathBuf,
    /// Run a soak test: provision waves of --servers for this long, and check whether the provisioner's memory
    /// grows. For example, use 10m with --servers 4000
    #[arg(long, value_name = "TIME", value_parser = parse_cfg_duration, conflicts_with_all = ["sweep", "against", "lone", "announce"])]
    soak: Option<Duration>,
    #[command(flatten)]
    nats_server: NatsServerArg,
    /// Start this broker instead of nats-server, for example `choria broker run --config {choria_broker_config}`;
    /// {broker_config} is replaced with the path of the nats-server configuration
    #[arg(long, value_name = "CMD")]
    broker: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Keep the keys, configuration and logs of every run in this directory
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Act as the long-running helper of the test network in DIR
    #[arg(long, value_name = "DIR", hide = true)]
    provide_as: Option<PathBuf>,
    /// The argument for --provide-as: `schema`, or none
    #[arg(last = true, hide = true, requires = "provide_as")]
    rest: Vec<String>,
    /// Act as the helper of the x509 network, which signs a CSR with the CA in DIR
    #[arg(long, value_name = "DIR", hide = true, exclusive = true)]
    sign_as: Option<PathBuf>,
}

/// Runs the measurement and prints the result.
pub fn run(args: &BenchArgs) -> Exit {
    // The provisioner of a run starts this same command as its helper.
    if let Some(dir) = &args.sign_as {
        return helpers::answer(dir);
    }
    if let Some(dir) = &args.provide_as {
        return helpers::serve(dir, &args.rest);
    }
    match check_options(args) {
        Ok([against, broker]) => block_on(bench(args, against, broker)),
        Err(why) => {
            let _ = writeln!(std::io::stderr(), "error: {why}");
            Exit::Usage
        }
    }
}

/// Refuses options that don't go together, and returns the words of `--against` and `--broker`.
fn check_options(args: &BenchArgs) -> Result<[Option<Vec<String>>; 2], String> {
    if ["provider", "rules"].contains(&args.setting.helper.as_str()) && !args.setting.helper_delay.is_zero() {
        return Err("--helper-delay cannot be used with the long-running helper, or with rules".to_owned());
    }
    let BenchSetting { network, helper, instances, brokers, helper_delay, .. } = &args.setting;
    match network.as_str() {
        "init"
            if !["rules", "exec", "python", "preload"].contains(&helper.as_str())
                || (helper != "exec" && !helper_delay.is_zero())
                || args.broker.is_some() =>
        {
            return Err(
                "--network init needs --helper rules, exec, python or preload, allows --helper-delay only with \
                 exec, and cannot be used with --broker"
                    .to_owned(),
            );
        }
        "issuer" | "x509" if *instances > 1 => {
            return Err("--instances needs --network plain or init".to_owned());
        }
        "plain" | "issuer" | "x509" if *brokers > 1 => {
            return Err("--brokers needs --network init".to_owned());
        }
        kind if args.setting.diff && (kind != "init" || helper != "rules") => {
            return Err("--diff needs --network init and --helper rules".to_owned());
        }
        kind if args.setting.renew && (kind != "init" || args.staging != [CanaryMode::Fleet]) => {
            return Err("--renew needs --network init and --staging fleet".to_owned());
        }
        kind if (args.setting.restart || args.setting.two_networks)
            && (kind != "init" || helper != "rules" || args.staging != [CanaryMode::Fleet]) =>
        {
            return Err(
                "--restart and --two-networks need --network init, --helper rules and --staging fleet"
                    .to_owned(),
            );
        }
        _ => {}
    }
    let against = split_command("--against", args.against.as_deref(), &["{config}", "{choria_config}"])?;
    Ok([against, split_command("--broker", args.broker.as_deref(), &[])?])
}

/// Splits a command line like a shell, without running one. It must contain the given placeholders.
fn split_command(
    option: &str,
    text: Option<&str>,
    placeholders: &[&str],
) -> Result<Option<Vec<String>>, String> {
    let Some(text) = text else { return Ok(None) };
    let mut words = split(text).map_err(|error| format!("{option}: {error}"))?;
    let Some(program) = words.first_mut().filter(|program| !program.is_empty()) else {
        return Err(format!("{option}: the command is empty"));
    };
    // The program is started in another directory.
    *program = absolute_program(program);
    match placeholders.iter().find(|needed| !words.iter().any(|word| word.contains(**needed))) {
        Some(missing) => Err(format!("{option}: {missing} is missing")),
        None => Ok(Some(words)),
    }
}

async fn bench(
    args: &BenchArgs,
    against: Option<Vec<String>>,
    broker: Option<Vec<String>>,
) -> Result<Exit, LabError> {
    let nats_server = match &broker {
        Some(_) => PathBuf::new(),
        None => args.nats_server.find().await?,
    };
    let provisioner = program("quartermaster").map_err(LabError::Program)?;
    let lab = program("quartermaster-lab").map_err(LabError::Program)?;
    let programs = BenchPrograms { has_init: false, provisioner, lab, nats_server, broker };
    let mut bench = BenchRunner { args, programs, against, children: Children::default() };
    let outcome = until_interrupted(Box::pin(bench.run_measurement())).await;
    bench.children.stop().await;
    let Some((text, good)) = outcome? else { return Ok(Exit::Failure) };
    let _ = writeln!(std::io::stdout(), "{text}");
    Ok(if good { Exit::Success } else { Exit::Failure })
}

struct BenchRunner<'a> {
    args: &'a BenchArgs,
    programs: BenchPrograms,
    against: Option<Vec<String>>,
    children: Children,
}

impl BenchRunner<'_> {
    /// Runs the requested measurement. Returns the text to print and whether all runs succeeded.
    async fn run_measurement(&mut self) -> Result<(String, bool), LabError> {
        let args = self.args;
        let as_json = |value: serde_json::Result<String>| value.unwrap_or_default();
        if let Some(length) = args.soak {
            let soak = self.soak(length).await?;
            let text = if args.json { as_json(serde_json::to_string(&soak)) } else { soak.text() };
            return Ok((text, soak.is_good()));
        }
        if args.sweep.is_empty() {
            let report = self.report(args.setting.servers).await?;
            let text = if args.json { as_json(serde_json::to_string(&report)) } else { report.text() };
            return Ok((text, report.is_complete()));
        }
        let mut sizes: Vec<usize> =
            args.sweep.iter().filter_map(|size| usize::try_from(*size).ok()).collect();
        sizes.sort_unstable();
        sizes.dedup();
        let mut reports = Vec::new();
        for servers in sizes {
            reports.push(self.report(servers).await?);
        }
        std::fs::write(&args.svg, chart::svg(&chart::panels(&reports)))
            .map_err(LabError::setup("the chart"))?;
        let text = if args.json {
            as_json(serde_json::to_string(&serde_json::json!({ "sweep": reports })))
        } else {
            let tables: Vec<String> = reports.iter().map(BenchReport::text).collect();
            format!("{}\n\npicture: {}", tables.join("\n\n"), args.svg.display())
        };
        Ok((text, reports.iter().all(BenchReport::is_complete)))
    }

    fn setting(&self, servers: usize, staging: CanaryMode) -> BenchSetting {
        let setting = self.args.setting.clone();
        // With discovery, the warm-up servers would be found together with the measured ones. With the fleet
        // connection, they would be the few servers that the canary rollout tries first, and exit before they are
        // pinged. `--proven` provisions other servers first anyway.
        let warm_up = if setting.measures_discovery() || setting.proven || staging == CanaryMode::Fleet {
            0
        } else {
            setting.warm_up.min(servers)
        };
        BenchSetting { servers, warm_up, staging, helper: absolute_program(&setting.helper), ..setting }
    }

    async fn soak(&mut self, length: Duration) -> Result<self::soak::Soak, LabError> {
        let setting = BenchSetting { warm_up: 0, ..self.setting(self.args.setting.servers, CanaryMode::On) };
        let (machine, versions) = (MachineInfo::detect(), Versions::of(&self.programs, None));
        let (dir, _temporary) = work_dir(self.args.keep.as_deref())?;
        let mut view = ProgressView::new(length.as_secs());
        view.say(&format!(
            "soak test: provisioning waves of {} servers for {} s",
            setting.servers,
            length.as_secs()
        ));
        let mut run = BenchRun {
            programs: &self.programs,
            setting: &setting,
            other_provisioner: None,
            dir: &dir,
            view: &mut view,
        };
        let soak = run.soak(length, machine, versions, &mut self.children).await;
        view.clear();
        self.children.stop().await;
        soak
    }

    async fn report(&mut self, servers: usize) -> Result<BenchReport, LabError> {
        let args = self.args;
        let (first, further_modes): (_, &[_]) = match args.staging.split_first() {
            Some((first, further_modes)) => (*first, further_modes),
            None if args.sweep.is_empty() && args.broker.is_none() => {
                (CanaryMode::On, &[CanaryMode::Off, CanaryMode::Fleet])
            }
            None => (CanaryMode::On, &[]),
        };
        let (setting, machine) = (self.setting(servers, first), MachineInfo::detect());
        let against = self.against.clone();

        // The runs alternate, so that a change in the machine's speed affects all of them alike.
        let (mut quartermaster_runs, mut other_provisioner_runs) = (Vec::new(), Vec::new());
        let mut staging: Vec<_> =
            further_modes.iter().map(|&mode| StagingRuns { mode, runs: Vec::new() }).collect();
        for number in 1..=args.runs {
            quartermaster_runs.push(self.run(&setting, None, number).await?);
            if against.is_some() {
                other_provisioner_runs.push(self.run(&setting, against.as_deref(), number).await?);
            }
            for StagingRuns { mode, runs } in &mut staging {
                let setting = self.setting(servers, *mode);
                runs.push(self.run(&setting, None, number).await?);
            }
        }

        let versions = Versions::of(&self.programs, self.args.against.clone());
        Ok(BenchReport::new(machine, versions, setting, quartermaster_runs, staging, other_provisioner_runs))
    }

    /// One run of one provisioner, which starts and stops its own processes.
    async fn run(
        &mut self,
        setting: &BenchSetting,
        other_provisioner: Option<&[String]>,
        number: u32,
    ) -> Result<RunFigures, LabError> {
        let (name, title) = if other_provisioner.is_none() {
            let mode = setting.staging;
            (format!("ours-{mode:?}").to_lowercase(), format!("quartermaster {}", mode.label()))
        } else {
            ("theirs".to_owned(), "other provisioner".to_owned())
        };
        let (servers, runs) = (setting.servers, self.args.runs);
        let keep = self.args.keep.as_ref().map(|keep| keep.join(format!("{name}-{servers}-{number}")));
        let (dir, _temporary) = work_dir(keep.as_deref())?;
        let mut view = ProgressView::new(servers as u64);
        view.say(&format!("{title}, run {number} of {runs}: {servers} servers"));
        let mut run =
            BenchRun { programs: &self.programs, setting, other_provisioner, dir: &dir, view: &mut view };
        let setup = run.set_up_network(&mut self.children).await?;
        let figures = run.measure(&setup, &mut self.children).await;
        view.clear();
        self.children.stop().await;
        self.children = Children::default();
        figures
    }
}

// No doc comment: clap would use it as the description of the command.
#[derive(Debug, Clone, Default, PartialEq, clap::Args, Serialize)]
pub(crate) struct BenchSetting {
    /// How many servers to provision
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub(crate) servers: usize,
    /// Number of broker connections that the servers share; set it to --servers to give each its own
    #[arg(long, value_name = "C", default_value_t = 1)]
    pub(crate) connections: usize,
    /// Number of Quartermaster instances that share the work; the provisioner of --against always has one
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9), conflicts_with_all = ["soak", "broker"])]
    pub(crate) instances: u8,
    /// With --network init: number of brokers, which form a cluster
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=5), conflicts_with = "broker")]
    pub(crate) brokers: u8,
    /// Before measuring, provision enough servers for the canary rollout to reach the highest limit that the
    /// run can use
    #[arg(long, conflicts_with_all = ["announce", "soak"])]
    pub(crate) proven: bool,
    /// With --network init --helper rules: afterwards change the rules, and time `quartermaster diff`
    #[arg(long, conflicts_with = "soak")]
    pub(crate) diff: bool,
    /// With --network init --staging fleet: afterwards renew one server and then all, and measure that too
    #[arg(long, conflicts_with_all = ["soak", "proven", "diff", "lone", "fault"])]
    pub(crate) renew: bool,
    /// With --network init --helper rules --staging fleet: afterwards restart the instance, and measure it until
    /// it has scanned the fleet and checked every server with its stored facts
    #[arg(long, conflicts_with_all = ["soak", "diff", "fault", "instances"])]
    pub(crate) restart: bool,
    /// With --network init --helper rules --staging fleet: send half of the servers to a second broker network
    #[arg(long, conflicts_with_all = ["soak", "brokers"])]
    pub(crate) two_networks: bool,
    /// With `renew`: turns `renewal.ask_servers` off.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) skips_authorization_checks: bool,
    /// Sends no `status` requests. Every instance answers them, so they would count as the cost of a cluster.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) skips_status: bool,
    /// Afterwards times the commands and pages of operators.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) times_commands: bool,
    /// Number of provisioner workers
    #[arg(long, value_name = "W", default_value_t = 4)]
    pub(crate) workers: usize,
    /// What produces the configuration: a shell script that runs for each server (exec), a long-running helper
    /// (provider), rules, or your own helper. With rules, the provisioner of --against uses the example x509.py or
    /// issuer.rb
    #[arg(long, value_name = "exec|provider|rules|PATH", default_value = "exec")]
    pub(crate) helper: String,
    /// Delay to add to each helper run
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    #[serde(rename = "helper_delay_ms", serialize_with = "as_millis")]
    pub(crate) helper_delay: Duration,
    /// The kind of network; init has the settings that `quartermaster init` writes, and takes the helpers
    /// rules, exec, python, and preload (the same Python helper, kept loaded)
    #[arg(long, value_name = "KIND", default_value = "plain", value_parser = ["plain", "issuer", "x509", "init"])]
    pub(crate) network: String,
    /// Give each server only two facts, instead of 9 kB of Facter-like facts
    #[arg(long)]
    pub(crate) few_facts: bool,
    /// How servers are found: by their startup events (events), or by a discovery after the provisioner's
    /// start (discovery)
    #[arg(long, value_name = "HOW", default_value = "events", value_parser = ["events", "discovery"])]
    pub(crate) announce: String,
    /// Delay before each reply of a server
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    #[serde(rename = "reply_delay_ms", serialize_with = "as_millis")]
    pub(crate) reply_delay: Duration,
    /// How long a server takes to restart, instead of Choria's 2 s
    #[arg(long, value_name = "TIME", value_parser = parse_cfg_duration)]
    #[serde(rename = "restart_delay_ms", serialize_with = "as_millis")]
    pub(crate) restart_delay: Option<Duration>,
    /// Period over which the servers announce themselves
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    #[serde(rename = "ramp_ms", serialize_with = "as_millis")]
    pub(crate) ramp: Duration,
    /// Faults to inject into the servers; see `quartermaster-lab emulate --help`
    #[arg(long, value_name = "FAULTS")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) fault: Vec<String>,
    /// Number of servers to provision before the measurement; not used with --announce discovery
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub(crate) warm_up: usize,
    /// Save the provisioner's state on disk (`state_dir`)
    #[arg(long = "on-disk")]
    pub(crate) state: bool,
    /// Enable admission: each server presents an invitation (join token), and has its host key attestation
    /// ready this long after generating its key
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "0s", value_parser = parse_cfg_duration, conflicts_with_all = ["announce", "soak"])]
    #[serde(rename = "evidence_ms", serialize_with = "as_millis", skip_serializing_if = "Option::is_none")]
    pub(crate) admission: Option<Duration>,
    /// Add one server after all others and measure how long it waits
    #[arg(long)]
    pub(crate) lone: bool,
    /// One of the modes of `--staging`.
    #[arg(skip)]
    pub(crate) staging: CanaryMode,
    /// Abort a run after this long
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_cfg_duration)]
    #[serde(skip)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CanaryMode {
    #[default]
    On,
    Off,
    Fleet,
}

impl CanaryMode {
    const fn label(self) -> &'static str {
        match self {
            Self::On => "with canary rollout",
            Self::Off => "without canary rollout",
            Self::Fleet => "with canary rollout and fleet connection",
        }
    }
}

/// For durations and optional ones.
fn as_millis<T: Copy + Into<Option<Duration>>, S: Serializer>(
    time: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let time: Option<Duration> = (*time).into();
    time.map(whole_ms).serialize(serializer)
}

impl BenchSetting {
    /// In servers per minute; `None` without a delay.
    fn max_rate_with_helper_delay(&self) -> Option<f64> {
        let workers = self.workers as f64 * f64::from(self.instances);
        (!self.helper_delay.is_zero()).then(|| workers * 60.0 / self.helper_delay.as_secs_f64())
    }

    fn measures_discovery(&self) -> bool {
        self.announce == "discovery"
    }
}

/// Makes a relative path absolute. A plain name stays, because it is looked up in the PATH.
fn absolute_program(program: &str) -> String {
    let absolute = std::path::absolute(program).ok().filter(|_| program.contains('/'));
    absolute.as_deref().map_or(program, |path: &Path| path.to_str().unwrap_or(program)).to_owned()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_command_that_cannot_know_its_configuration_is_refused() {
        let against = |text| split_command("--against", Some(text), &["{config}", "{choria_config}"]);
        assert_eq!(against("p --a {config} {choria_config}").unwrap().unwrap().len(), 4);
        for (text, expected) in [
            ("peer --choria-config {choria_config}", "--against: {config} is missing"),
            ("peer --config {config}", "--against: {choria_config} is missing"),
            ("  ", "--against: the command is empty"),
        ] {
            assert_eq!(against(text), Err(expected.to_owned()), "{text}");
        }
        assert!(against("peer 'x").is_err());
    }
}
