//! One run: starts all processes, warms them up, provisions the fleet and computes the figures.
//!
//! The figures leave out the warm-up: its response times are dropped, and its messages and usage are
//! subtracted. In a run that measures discovery, the servers start before the provisioner, so that it misses
//! their startup events. Such a run has no warm-up, and is timed from the first request.
//!
//! Options that only Quartermaster has are skipped when another provisioner is measured.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_kit::time::whole_ms;
use tokio::process::Command;
use tokio::time::Instant;

use super::deliveries::{Delivered, count_deliveries};
use super::figures::{Consumption, RunFigures};
use super::files::{command_with_values, set_key, write_script};
use super::probe::{Probe, latency, step_latencies};
use super::progress::{FleetOutput, logged_progress, why_never_in_service};
use super::{BenchSetting, CanaryMode};
use crate::emulate::{NetworkFiles, PrepareSettings, PreparedNetworks, ProgressLine, prepare};
use crate::stage::{
    ChildProcess, LabError, ProgressView, ProvisioningProgress, Samples, Usage, free_port, start_broker,
};

/// The provisioner finishes its current work before it stops.
pub(super) const STOP_GRACE: Duration = Duration::from_secs(15);
const WARM_UP_TIMEOUT: Duration = Duration::from_mins(2);
/// How often the provisioner is sampled.
const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// How long the provisioner may take to notice that the last servers have restarted.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Added to the helper's own delay.
pub(super) const HELPER_MARGIN: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub(crate) struct BenchPrograms {
    /// The provisioner is a build of Quartermaster, and runs `init` itself.
    pub(crate) has_init: bool,
    pub(crate) provisioner: PathBuf,
    /// `quartermaster-lab`.
    pub(crate) lab: PathBuf,
    pub(crate) nats_server: PathBuf,
    /// Replaces nats-server: a command with the placeholders `{choria_broker_config}` and `{broker_config}`.
    pub(crate) broker: Option<Vec<String>>,
}

/// The processes of a run. They are stopped in the reverse order of their start.
#[derive(Default)]
pub(crate) struct Children {
    pub(super) broker: Option<ChildProcess>,
    pub(crate) provisioner: Option<ChildProcess>,
    /// The other instances of a cluster.
    pub(super) peers: Vec<ChildProcess>,
    pub(super) fleet: Option<ChildProcess>,
    /// With `--lone`: one server that starts after all others, to measure how long it waits.
    late_server: Option<ChildProcess>,
    /// The servers that were provisioned first: as a warm-up, or to raise the canary limit.
    pub(super) warm_up_fleet: Option<ChildProcess>,
    /// The other brokers of a cluster.
    pub(super) brokers: Vec<ChildProcess>,
    broker_monitor_ports: Vec<u16>,
}

impl Children {
    pub(crate) async fn stop(&mut self) {
        let fleets = [&mut self.late_server, &mut self.fleet, &mut self.warm_up_fleet].into_iter().flatten();
        let others = [&mut self.provisioner, &mut self.broker].into_iter().flatten();
        for running in fleets.chain(&mut self.peers).chain(others).chain(&mut self.brokers) {
            running.stop(STOP_GRACE).await;
        }
        self.broker_monitor_ports.clear();
    }

    /// Makes a nats-server show its counters, on the address on which it listens.
    pub(super) fn enable_monitoring(&mut self, broker: &mut Command) -> Result<(), LabError> {
        let port = free_port()?;
        broker.args(["--http_port", &port.to_string()]);
        self.broker_monitor_ports.push(port);
        Ok(())
    }

    /// Fails, with the end of the provisioner's log, if a fleet will never be in service.
    fn check_progress(&self, fleet: &ProgressLine, failures: u64) -> Result<(), LabError> {
        let Some(how) = why_never_in_service(fleet, failures) else { return Ok(()) };
        let log = self.provisioner.as_ref().map(|provisioner| provisioner.tail(5));
        Err(LabError::Ended { how, log: log.unwrap_or_default() })
    }

    /// The CPU time of all instances and their helpers so far.
    pub(super) fn cpu_time(&self) -> Duration {
        let instances = self.usage().instances;
        instances.cpu + instances.children_cpu
    }

    fn usage(&self) -> RunUsage {
        let mut all = usage(self.provisioner.as_ref());
        for peer in self.peers.iter().filter_map(ChildProcess::usage) {
            (all.cpu, all.children_cpu) = (all.cpu + peer.cpu, all.children_cpu + peer.children_cpu);
            all.peak_kib = all.peak_kib.zip(peer.peak_kib).map(|(all, peer)| all + peer);
        }

        // A helper that keeps running is not among the children that have ended.
        let instances = self.provisioner.iter().chain(&self.peers);
        all.children_cpu += instances.map(ChildProcess::running_children_cpu).sum::<Duration>();
        RunUsage { instances: all, broker: usage(self.broker.as_ref()) }
    }
}

#[derive(Default)]
struct RunUsage {
    instances: Usage,
    broker: Usage,
}

/// The network of a run and its ports.
pub(crate) struct BenchNetwork {
    pub(crate) network: NetworkFiles,
    pub(crate) metrics_port: u16,
    pub(crate) port: u16,
}

pub(crate) struct BenchRun<'a> {
    pub(crate) programs: &'a BenchPrograms,
    pub(crate) setting: &'a BenchSetting,
    /// Another provisioner to measure: a command with the placeholders `{config}` and `{choria_config}`.
    pub(crate) other_provisioner: Option<&'a [String]>,
    /// The directory of this run.
    pub(crate) dir: &'a Path,
    pub(crate) view: &'a mut ProgressView,
}

impl BenchRun<'_> {
    /// Runs the measurement. The started processes are in `children` and keep running.
    pub(crate) async fn measure(
        &mut self,
        setup: &BenchNetwork,
        children: &mut Children,
    ) -> Result<RunFigures, LabError> {
        let network = &setup.network;
        if self.setting.measures_discovery() {
            // The servers start first, so the provisioner misses their startup events and has to search.
            let mut fleet = self.start_fleet(network, children)?;
            while !fleet.all_started() {
                read_progress(&mut fleet, children).await?;
            }
            let probe = self.start_provisioner(setup, children).await?;
            self.follow_fleet(fleet, probe, RunUsage::default(), Some(Delivered::default()), setup, children)
                .await
        } else {
            let mut probe = self.start_provisioner(setup, children).await?;
            self.invite(network).await?;
            self.warm_up(network, &mut probe, children).await?;
            self.raise_canary_limit(network, &mut probe, children).await?;
            probe.sample().await;
            // The provisioner counts a server a moment after the fleet does.
            let end = Instant::now() + CONFIRM_TIMEOUT;
            while to_count(probe.latest().sum(PROVISIONED)) < self.setting.warm_up as u64
                && Instant::now() < end
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
                probe.sample().await;
            }
            // The figures leave out the warm-up: its response times are dropped, and the messages and the
            // usage so far are subtracted later.
            probe.clear_response_times();
            let delivered = count_deliveries(&children.broker_monitor_ports).await;
            let before = children.usage();
            let fleet = self.start_fleet(network, children)?;
            self.follow_fleet(fleet, probe, before, delivered, setup, children).await
        }
    }

    pub(crate) async fn set_up_network(&self, children: &mut Children) -> Result<BenchNetwork, LabError> {
        if self.setting.network == "init" {
            let setup = self.set_up_with_init(children).await?;
            self.configure_admission(&setup.network)?;
            self.configure_renewal(&setup.network)?;
            self.make_rules_read_facts(&setup.network)?;
            self.add_second_network(&setup.network, children).await?;
            self.adapt_init_config(&setup)?;
            self.open_pages(&setup)?;
            return Ok(setup);
        }
        let (port, metrics_port) = (free_port()?, free_port()?);
        let settings = PrepareSettings {
            broker: format!("127.0.0.1:{port}"),
            workers: Some(self.setting.workers),
            monitor_port: Some(metrics_port),
            ..PrepareSettings::default()
        };
        let prepared = prepare(self.dir, &settings)?;
        let network = match self.setting.network.as_str() {
            "issuer" => prepared.issuer.clone(),
            "x509" => prepared.x509.clone(),
            _ => prepared.plain.clone(),
        };
        self.configure_admission(&network)?;
        self.configure(&network)?;
        children.broker = Some(self.start_broker(&prepared, port, children).await?);
        Ok(BenchNetwork { network, metrics_port, port })
    }

    /// Writes the helper and state settings of this measurement.
    fn configure(&self, network: &NetworkFiles) -> Result<(), LabError> {
        let setting = self.setting;
        // `exec` is a process for each server, and `provider` one that keeps running. `static.sh` prints a
        // fixed reply, which won't do with x509, where each server needs its own certificate.
        let mut helper = match setting.helper.as_str() {
            // Other provisioners only support a process per server.
            "rules" if self.other_provisioner.is_none() => PathBuf::new(),
            "rules" => super::rules::example_helper(network, &setting.network)?,
            "provider" if self.other_provisioner.is_none() => {
                set_key(&network.config, "helper_protocol", &"provider".into())?;
                let provider = network.dir.join("provider.sh");
                let lab = self.programs.lab.display();
                let call = format!("exec '{lab}' bench --provide-as '{}' -- \"$@\"", network.dir.display());
                write_script(&provider, &call)?;
                provider
            }
            "exec" | "provider" if setting.network != "x509" => network.dir.join("static.sh"),
            "exec" | "provider" | "sample" => network.helper.clone(),
            program => PathBuf::from(program),
        };
        if !setting.helper_delay.is_zero() {
            let slow = self.dir.join("slow.sh");
            let seconds = setting.helper_delay.as_secs_f64();
            write_script(&slow, &format!("sleep {seconds}\nexec '{}'", helper.display()))?;
            helper = slow;
            if self.other_provisioner.is_none() {
                let limit = format!("{}s", (setting.helper_delay + HELPER_MARGIN).as_secs());
                set_key(&network.config, "helper_timeout", &limit.into())?;
            }
        }
        set_key(&network.config, "helper", &helper.to_string_lossy().into())?;
        if setting.helper == "rules" && self.other_provisioner.is_none() {
            super::rules::use_rules(network, &setting.network)?;
        }
        if setting.state && self.other_provisioner.is_none() {
            set_key(&network.config, "state_dir", &self.dir.join("state").to_string_lossy().into())?;
        }
        if self.instances() > 1 {
            set_key(&network.config, "cluster", &serde_json::json!({"mode": "shared"}))?;
        }
        match setting.staging {
            CanaryMode::Off if self.other_provisioner.is_none() => {
                set_key(&network.config, "staging", &serde_json::json!({"enabled": false}))
            }
            // This adds the fleet connection, with which the provisioner pings running servers.
            CanaryMode::Fleet if self.other_provisioner.is_none() => {
                std::fs::read_to_string(network.dir.join("fleet.yaml"))
                    .and_then(|fleet_section| {
                        std::fs::write(
                            &network.config,
                            std::fs::read_to_string(&network.config)? + &fleet_section,
                        )
                    })
                    .map_err(LabError::setup("the configuration"))
            }
            _ => Ok(()),
        }
    }

    async fn start_broker(
        &self,
        prepared: &PreparedNetworks,
        port: u16,
        children: &mut Children,
    ) -> Result<ChildProcess, LabError> {
        let mut command = if let Some(words) = &self.programs.broker {
            let nats_config = prepared.broker_config.to_string_lossy();
            let choria = prepared.choria_broker_config.to_string_lossy();
            command_with_values(
                words,
                &[("{broker_config}", &nats_config), ("{choria_broker_config}", &choria)],
            )
        } else {
            let mut command = Command::new(&self.programs.nats_server);
            command.arg("--config").arg(&prepared.broker_config);
            children.enable_monitoring(&mut command)?;
            if self.instances() > 1 {
                command.args(["--jetstream", "--store_dir", "jetstream"]);
            }
            command
        };
        command.current_dir(self.dir);
        start_broker(command, self.dir, port).await
    }

    pub(super) async fn start_provisioner(
        &self,
        setup: &BenchNetwork,
        children: &mut Children,
    ) -> Result<Probe, LabError> {
        let BenchNetwork { network, metrics_port, port } = setup;
        let command = if let Some(words) = self.other_provisioner {
            let (config, choria) =
                (network.config.to_string_lossy(), network.choria_config.to_string_lossy());
            let mut command =
                command_with_values(words, &[("{config}", &config), ("{choria_config}", &choria)]);
            // The Choria framework doesn't start without `USER`.
            if std::env::var_os("USER").is_none() {
                command.env("USER", "quartermaster");
            }
            command
        } else {
            self.quartermaster_command(&network.config, &network.choria_config)
        };
        let provisioner = children.provisioner.insert(self.start("provisioner", command, false)?);
        Samples::wait(provisioner, *metrics_port).await?;
        let peers = self.start_peers(setup, children).await?;
        // The probe also times `status` requests, which only Quartermaster answers. It has no credentials, which
        // other brokers require. The requests would make a first provisioning look more costly than a renewal.
        let skips_status = self.renews() || self.setting.skips_status;
        let has_control = self.other_provisioner.is_none() && self.programs.broker.is_none() && !skips_status;
        Ok(Probe::new(*metrics_port, peers, has_control.then(|| format!("nats://127.0.0.1:{port}"))).await)
    }

    pub(super) fn start(
        &self,
        name: &str,
        mut command: Command,
        piped: bool,
    ) -> Result<ChildProcess, LabError> {
        command.current_dir(self.dir);
        ChildProcess::start(name, command, self.dir, piped)
    }

    pub(super) fn fleet_command(&self, network: &NetworkFiles, servers: usize, format: &str) -> Command {
        let mut command = Command::new(&self.programs.lab);
        command.arg("emulate").arg("--json").args(["--interval", "250ms"]).arg("--network").arg(&network.dir);
        command.args(["--servers", &servers.to_string(), "--identity-format", format]);
        if !self.setting.few_facts {
            command.args(["--fault", "facter=all"]);
        }
        if self.has_two_networks() {
            command.args(["--fault", "dials_brokers=all"]);
        }
        self.add_attestation_options(&mut command);
        command
    }

    /// Provisions a few servers first, so that the measurement contains no one-time costs.
    async fn warm_up(
        &self,
        network: &NetworkFiles,
        probe: &mut Probe,
        children: &mut Children,
    ) -> Result<(), LabError> {
        let servers = self.setting.warm_up;
        if servers == 0 {
            return Ok(());
        }

        let mut command = self.fleet_command(network, servers, "warm{}.example.net");
        command.args(["--until-done", "--restart-delay", "100ms"]);
        children.warm_up_fleet = Some(self.start("warm-up", command, false)?);

        let is_done = |line: &ProgressLine, _: &Probe| line.totals.provisioned == servers as u64;
        wait_for_warm_up_fleet("the warm-up servers were not provisioned", probe, children, is_done).await
    }

    fn start_fleet(&self, network: &NetworkFiles, children: &mut Children) -> Result<FleetOutput, LabError> {
        let setting = self.setting;
        let mut command = self.fleet_command(network, setting.servers, "node{}.example.net");
        let millis = |time: Duration| format!("{}ms", whole_ms(time));
        command.args(["--connections", &setting.connections.to_string()]);
        command.args(["--reply-delay", &millis(setting.reply_delay), "--ramp", &millis(setting.ramp)]);
        if setting.connections > 1 {
            // TLS handshakes only load the broker and the fleet, so they are completed before the measurement
            // starts.
            command.arg("--together");
        }
        if let Some(delay) = setting.restart_delay {
            command.args(["--restart-delay", &millis(delay)]);
        }
        for fault in &setting.fault {
            command.args(["--fault", fault]);
        }
        let fleet = children.fleet.insert(self.start("fleet", command, true)?);
        FleetOutput::of(fleet)
            .ok_or_else(|| LabError::Ended { how: "the emulator has no stdout".to_owned(), log: Vec::new() })
    }

    /// The disk space of the first instance's state, if it has any.
    fn journal_mib(&self, network: &NetworkFiles) -> Option<f64> {
        let folders = [network.config.with_file_name("state"), self.dir.join("state")];
        let files = folders.iter().find_map(|folder| std::fs::read_dir(folder).ok())?;
        let blocks: u64 = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks())).sum();
        Some((blocks * 512) as f64 / f64::from(1 << 20))
    }

    /// Follows the fleet until all servers are back or the time limit is reached, and computes the figures.
    async fn follow_fleet(
        &mut self,
        mut fleet: FleetOutput,
        mut probe: Probe,
        usage_before: RunUsage,
        delivered_before: Option<Delivered>,
        setup: &BenchNetwork,
        children: &mut Children,
    ) -> Result<RunFigures, LabError> {
        let network = &setup.network;
        let baseline = probe.latest().clone();
        let increase = |probe: &Probe, name: &str| to_count(probe.latest().sum(name) - baseline.sum(name));
        let servers = self.setting.servers as u64;
        let end = Instant::now() + self.setting.timeout;
        let mut ticks = tokio::time::interval(SAMPLE_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut late_server, mut all_serving_at): (Option<FleetOutput>, Option<Instant>) = (None, None);
        let mut most_waiting = 0;
        loop {
            tokio::select! {
                error = wait_for_exit(children.provisioner.as_mut()) => return Err(error),
                has_line = fleet.next() => {
                    if !has_line {
                        return Err(wait_for_exit(children.fleet.as_mut()).await);
                    }
                    let stats = &fleet.latest.totals;
                    self.view.show(ProvisioningProgress {
                        provisioned: stats.provisioned,
                        waiting: stats.provisioning + stats.down,
                        restarting: stats.restarting,
                        failures: increase(&probe, FAILURES),
                        helper_runs: increase(&probe, HELPER_RUNS),
                    });
                    if self.setting.lone && late_server.is_none() && fleet.all_started() {
                        let command = self.fleet_command(network, 1, "lone{}.example.net");
                        late_server = FleetOutput::of(children.late_server.insert(self.start("lone", command, true)?));
                    }
                    if stats.provisioned == servers {
                        all_serving_at.get_or_insert_with(Instant::now);
                    } else if self.setting.fault.is_empty() {
                        children.check_progress(&fleet.latest, increase(&probe, FAILURES))?;
                    } else if stats.provisioned + stats.stopped + stats.vanished == servers {
                        break;
                    }
                }
                () = read_optional_progress(late_server.as_mut()) => {}
                _ = ticks.tick() => {
                    probe.sample().await;
                    most_waiting = most_waiting.max(to_count(probe.latest().sum("choria_provisioner_work_queue_entries")));
                    let is_late_server_done = late_server.as_ref().is_none_or(|late_server| late_server.latest.totals.provisioned == 1);
                    let confirmed = increase(&probe, CONFIRMED) >= servers
                        && increase(&probe, PROVISIONED) >= servers + u64::from(late_server.is_some());
                    if is_late_server_done && all_serving_at.is_some_and(|since| confirmed || since.elapsed() >= CONFIRM_TIMEOUT) {
                        break;
                    }
                }
                () = tokio::time::sleep_until(end) => break,
            }
        }
        self.view.clear();
        let (RunUsage { instances, broker }, fleet_usage) =
            (children.usage(), usage(children.fleet.as_ref()));
        // Servers that started before the provisioner are timed from the first request, not from their start.
        let elapsed = if self.setting.measures_discovery() {
            fleet.latest.times.first_request_to_configured_ms
        } else {
            fleet.latest.times.start_to_configured_ms
        };
        let elapsed_s = seconds(elapsed.unwrap_or(0));
        let configured = fleet.latest.totals.configures.min(servers) as f64;
        let delivered = count_deliveries(&children.broker_monitor_ports).await.zip(delivered_before);
        let per_server = |now: u64, before: u64| now.saturating_sub(before) as f64 / servers as f64;
        let figures = RunFigures {
            servers,
            provisioned: fleet.latest.totals.provisioned,
            duplicate_configures: fleet.latest.totals.repeated_configures,
            failures: increase(&probe, FAILURES),
            confirmed: increase(&probe, CONFIRMED),
            helper_runs: increase(&probe, HELPER_RUNS),
            median_attempt_ms: fleet.latest.times.median_attempt_ms,
            elapsed_s,
            serving_s: seconds(fleet.latest.times.start_to_serving_ms.unwrap_or(0)),
            per_minute: if elapsed_s > 0.0 { configured * 60.0 / elapsed_s } else { 0.0 },
            provisioner: Consumption::between(usage_before.instances, instances),
            busiest_thread: children.provisioner.as_ref().and_then(ChildProcess::busiest_thread_percent),
            helpers_cpu_s: instances
                .children_cpu
                .saturating_sub(usage_before.instances.children_cpu)
                .as_secs_f64(),
            journal_mib: self.journal_mib(network),
            broker: Consumption::between(usage_before.broker, broker),
            fleet: Consumption::between(Usage::default(), fleet_usage),
            deliveries_per_server: delivered.map(|(now, before)| per_server(now.messages, before.messages)),
            delivered_kb_per_server: delivered.map(|(now, before)| per_server(now.bytes, before.bytes) / 1e3),
            steps: step_latencies(&baseline, probe.latest()),
            helper_wait: latency(&baseline, probe.latest(), "quartermaster_helper_wait_seconds"),
            queue_wait: latency(&baseline, probe.latest(), "quartermaster_queue_wait_seconds"),
            most_waiting,
            metrics_answer: probe.metrics_answer(),
            control_answer: probe.control_answer(),
            diff_s: self.time_diff(network).await?,
            lone_s: late_server.and_then(|late| late.latest.times.start_to_configured_ms).map(seconds),
            commands: None,
            renewal: None,
            restart: None,
        };

        self.measure_afterwards(figures, setup, fleet, children).await
    }

    /// Adds the figures of what the setting asks for once all servers are in service.
    async fn measure_afterwards(
        &mut self,
        figures: RunFigures,
        setup: &BenchNetwork,
        mut fleet: FleetOutput,
        children: &mut Children,
    ) -> Result<RunFigures, LabError> {
        let commands = self.time_commands(setup, &mut fleet).await?;
        let renewal = self.measure_renewal(&setup.network, &mut fleet, children).await?;
        let restart = self.measure_restart(&setup.network, &mut fleet, children).await?;
        let duplicate_configures = fleet.latest.totals.repeated_configures;
        Ok(RunFigures { duplicate_configures, commands, renewal, restart, ..figures })
    }
}

const FAILURES: &str = "choria_provisioner_provision_errors";
const HELPER_RUNS: &str = "choria_provisioner_helper_time_count";
const PROVISIONED: &str = "choria_provisioner_provisioned";
pub(super) const CONFIRMED: &str = "quartermaster_hosts_confirmed_total";

/// `what` is the error if the servers are late.
pub(super) async fn wait_for_warm_up_fleet(
    what: &'static str,
    probe: &mut Probe,
    children: &Children,
    is_done: impl Fn(&ProgressLine, &Probe) -> bool,
) -> Result<(), LabError> {
    let Some(fleet) = &children.warm_up_fleet else { return Ok(()) };
    let deadline = Instant::now() + WARM_UP_TIMEOUT;

    while Instant::now() < deadline {
        probe.sample().await;
        let line = logged_progress(fleet);
        if is_done(&line, probe) {
            return Ok(());
        }

        children.check_progress(&line, to_count(probe.latest().sum(FAILURES)))?;
        tokio::time::sleep(SAMPLE_EVERY / 5).await;
    }
    Err(fleet.too_late(what, WARM_UP_TIMEOUT))
}

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

fn usage(running: Option<&ChildProcess>) -> Usage {
    running.and_then(ChildProcess::usage).unwrap_or_default()
}

async fn wait_for_exit(running: Option<&mut ChildProcess>) -> LabError {
    match running {
        Some(running) => running.exited().await,
        None => std::future::pending().await,
    }
}

async fn read_progress(fleet: &mut FleetOutput, children: &mut Children) -> Result<(), LabError> {
    if fleet.next().await { Ok(()) } else { Err(wait_for_exit(children.fleet.as_mut()).await) }
}

/// Reads the next line of an optional fleet. Never returns if there is none or it has ended.
async fn read_optional_progress(fleet: Option<&mut FleetOutput>) {
    let has_line = match fleet {
        Some(fleet) => fleet.next().await,
        None => false,
    };
    if !has_line {
        std::future::pending::<()>().await;
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a counter, whole and not negative"
)]
fn to_count(value: f64) -> u64 {
    value.max(0.0) as u64
}
