//! The phases of `bench-mesh`, and the CPU time that each program uses in them.
//!
//! All machines are in the group `@web`. The file of the module `app` has the value `title` and a password. A
//! change with `--now` skips the rollout.
#![expect(clippy::disallowed_types, reason = "compares the times of files")]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::Signal;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::sleep;

use super::MeshBenchArgs;
use super::commands::time_commands;
use super::results::{MeshRun, cell};
use super::site::{ExpectedFile, INVITATION, SiteSize};
use crate::mesh::cli::ProgressLog;
use crate::mesh::fleet::{EmulatedMachines, FleetMesh};
use quartermaster_emulator::stage::{ChildProcess, LabError, Usage};

/// A process should need no more than about 10,000 open files.
const MACHINES_PER_PROCESS: usize = 1_000;
/// Number of modules, of all its machines together, that one process starts with.
const MODULES_PER_PROCESS: usize = 4_000;
const PROGRAMS: [&str; 4] = ["broker", "vault", "serve", "machines"];
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The machines have finished their work when they have stored nothing in the broker for this long.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// After a write, `serve` reads the entries of the module again to compare them with the state. It may
/// defer that for a minute, and for a millisecond more for each entry. These times have a margin.
const COMPARED_WITHIN: Duration = Duration::from_secs(70);
const COMPARED_WITHIN_PER_ENTRY: Duration = Duration::from_millis(2);
/// `status` is repeated, because the kernel counts CPU time in steps of 10 ms.
const STATUS_RUNS: u32 = 3;
/// A broker's page about its streams, and two counters of each stream on it.
const STREAMS_PAGE: &str = "/jsz?accounts=true&streams=true";
const LAST_SEQUENCE: &str = "/state/last_seq";
const CONSUMERS: &str = "/state/consumer_count";
/// A broker's page about the connections that were closed last, and the names of an operator's connections.
const CLOSED_CONNECTIONS_PAGE: &str = "/connz?state=closed&sort=stop&limit=100";
const COMMAND_CONNECTIONS: [&str; 2] = ["quartermaster mesh-service", "quartermaster mesh-state"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum MeshPhase {
    /// All machines join and get their files
    Join,
    /// A value changes for all machines
    Change,
    /// A value changes for one machine
    One,
    /// Nothing changes, after the mesh has settled for more than a minute
    Idle,
    /// An operator runs `status`
    Status,
    /// An operator runs each command that only reads
    Commands,
    /// An operator compares a change of every file with all machines, with `diff --live`
    Preview,
    /// A bad secret is rolled out and then rolled back
    Rollback,
    /// The brokers are suspended, and all machines must recover by themselves
    Stall,
}

/// Seconds of CPU time by program.
type CpuTimes = Vec<(&'static str, f64)>;

pub(super) struct Measurement<'a> {
    mesh: FleetMesh,
    size: SiteSize,
    names: Vec<String>,
    run: &'a mut MeshRun,
    log: ProgressLog,
    /// The phase whose CPU time is being counted, and the times at its start.
    current_phase: Option<(&'static str, CpuTimes)>,
    /// A change for the group doesn't reach these machines.
    machines_with_own_title: Vec<String>,
    changes: u32,
}

impl<'a> Measurement<'a> {
    pub(super) fn new(mesh: FleetMesh, size: SiteSize, run: &'a mut MeshRun) -> Self {
        let names = (1..=size.machines).map(|number| format!("web{number}")).collect();
        let log = ProgressLog::new();
        log.say(&format!("{} machines", run.title()));
        Self {
            mesh,
            size,
            names,
            run,
            log,
            current_phase: None,
            machines_with_own_title: Vec::new(),
            changes: 0,
        }
    }

    pub(crate) async fn run_phases(&mut self, args: &MeshBenchArgs, lab: &Path) -> Result<(), LabError> {
        self.declare().await?;
        self.join(lab).await?;

        for phase in &args.phases {
            match phase {
                MeshPhase::Join => {}
                MeshPhase::Change => self.change_all().await?,
                MeshPhase::One => self.change_one().await?,
                MeshPhase::Idle => self.idle(args.idle).await,
                MeshPhase::Status => self.status().await?,
                MeshPhase::Commands => {
                    for (line, seconds) in time_commands(&self.mesh).await? {
                        self.add_figure(&format!("`{line}`, s"), seconds);
                    }
                }
                MeshPhase::Preview => self.preview().await?,
                MeshPhase::Rollback => self.roll_back().await?,
                MeshPhase::Stall => self.stall(args.stall).await?,
            }
        }
        Ok(())
    }

    /// Adds the last figures and stops all programs. Those of an unfinished phase get other names, so that
    /// they are not compared with complete ones.
    pub(super) async fn finish(mut self, failure: Option<String>) {
        let prefix = if failure.is_some() { "unfinished " } else { "" };
        if let Some(why) = &failure {
            self.log.say(why);
            self.add_figure(
                "unfinished: machines that have joined",
                self.machines(&self.names).joined() as f64,
            );
            self.stop_counting(prefix, 1);
        }

        for name in PROGRAMS {
            let kib: u64 = self.mesh.programs.usages(name).filter_map(|usage| usage.peak_kib).sum();
            self.add_figure(&format!("{prefix}peak memory of {name}, MiB"), kib as f64 / 1024.0);
        }
        self.run.unfinished = failure;

        for name in PROGRAMS.into_iter().rev() {
            self.mesh.kill(name).await;
        }
    }

    /// Writes the modules and their values, and assigns them to the group before any machine has joined.
    async fn declare(&mut self) -> Result<(), LabError> {
        self.size.write(&self.mesh.dir.join("declared"), "").map_err(LabError::setup("the modules"))?;

        // The brokers of a cluster first elect a leader.
        let began = Instant::now();
        for line in ["status --fail-on services", "vault list --json"] {
            while self.mesh.run(line).await.is_err() && began.elapsed() < Duration::from_mins(1) {
                sleep(2 * POLL_INTERVAL).await;
            }
        }
        self.mesh.run("vault set own/app/password < good").await?;

        let began = self.start_counting("assign");
        self.mesh.run("apply declared --now").await?;
        self.add_figure("assign to the group, s", began.elapsed().as_secs_f64());
        self.wait_until_quiet().await;
        self.stop_counting("", 1);
        Ok(())
    }

    /// Starts the machines in waves of one process. A wave starts when the earlier machines have their files.
    async fn join(&mut self, lab: &Path) -> Result<(), LabError> {
        let token = self.mesh.run(&format!("invite web[1-{}]", self.size.machines)).await?;
        std::fs::write(self.mesh.dir.join(INVITATION), token).map_err(LabError::setup("the invitation"))?;
        let sent = self.traffic().await;
        let began = self.start_counting("join");

        let wave = MACHINES_PER_PROCESS.min(MODULES_PER_PROCESS / self.size.modules);
        let mut joined = Duration::ZERO;
        for (first, wave_names) in (1_usize..).step_by(wave).zip(self.names.chunks(wave)) {
            let pattern = format!("web[{first}-{}]", first + wave_names.len() - 1);
            let mut command = Command::new(lab);
            command.args(["bench-mesh", "--run-machines", &pattern]).current_dir(&self.mesh.dir);
            self.mesh.programs.push(ChildProcess::start("machines", command, &self.mesh.dir, false)?);

            let machines = self.machines(wave_names);
            poll_until(|| machines.joined() == wave_names.len()).await;
            joined = began.elapsed();
            wait_for_files(
                machines.directories.iter().flat_map(|directory| self.size.initial_files(directory)),
            )
            .await;
        }
        self.add_figure("all have joined, s", joined.as_secs_f64());
        self.add_figure("all have their file, s", began.elapsed().as_secs_f64());
        let sent = self.traffic().await - sent;
        self.add_figure("traffic until then, MB", sent / 1e6);

        self.wait_until_quiet().await;
        self.stop_counting("", 1);
        // These are JetStream consumers.
        let consumers = self.mesh.broker_figure("/jsz", "consumers").await;
        self.add_figure("consumers", consumers);
        Ok(())
    }

    async fn change_all(&mut self) -> Result<(), LabError> {
        self.start_counting("change");
        let seconds = self.change_group().await?;
        self.add_figure("config value to all files, without a rollout, s", seconds);

        self.wait_until_quiet().await;
        self.stop_counting("", 1);
        Ok(())
    }

    /// Takes the medians of nine changes, each for a single machine.
    async fn change_one(&mut self) -> Result<(), LabError> {
        self.machines_with_own_title = self.names.iter().cycle().take(9).cloned().collect();
        let mut times = Vec::new();
        let mut messages = Vec::new();
        for name in self.machines_with_own_title.clone() {
            let before = self.messages_of_ended_commands().await;
            times.push(self.change(&name, std::slice::from_ref(&name)).await?);
            self.wait_until_quiet().await;

            let mut closed = self.messages_of_ended_commands().await;
            closed.retain(|connection, _| !before.contains_key(connection));
            messages.push(closed.into_values().sum());
        }

        self.add_figure("config value to one file, median, ms", median(times) * 1e3);
        self.add_figure("config value to one file, messages of the command", median(messages));
        Ok(())
    }

    async fn idle(&mut self, seconds: u32) {
        let sent = self.traffic().await;
        self.wait_for_comparisons().await;
        let sent = self.traffic().await - sent;
        self.add_figure("traffic until the mesh has settled, MB", sent / 1e6);

        let sent = self.traffic().await;
        let before = self.cpu_times();
        sleep(Duration::from_secs(seconds.into())).await;

        let sent = self.traffic().await - sent;
        self.add_figure("idle traffic, kB/s", sent / 1e3 / f64::from(seconds));
        for (name, used) in self.cpu_used_since(&before).into_iter().take(PROGRAMS.len()) {
            self.add_figure(&format!("idle {name}, % of a core"), used * 100.0 / f64::from(seconds));
        }
    }

    async fn status(&mut self) -> Result<(), LabError> {
        let began = self.start_counting("status");
        let mut fewest = usize::MAX;
        for _ in 0..STATUS_RUNS {
            fewest = fewest.min(self.applied_machines().await?);
        }

        self.add_figure("status, s", (began.elapsed() / STATUS_RUNS).as_secs_f64());
        self.add_figure("status: machines that are applied", fewest as f64);
        self.stop_counting("", STATUS_RUNS);
        Ok(())
    }

    /// The directory has new templates, so that each machine gets archives and every file differs.
    async fn preview(&mut self) -> Result<(), LabError> {
        let directory = self.mesh.dir.join("proposed");
        self.size.write(&directory, "# proposed\n").map_err(LabError::setup("the modules"))?;

        let began = self.start_counting("preview");
        let output = self.mesh.run("diff proposed --live --no-prune --json").await?;
        self.add_figure("live preview, s", began.elapsed().as_secs_f64());

        let output: Value = serde_json::from_str(&output).unwrap_or_default();
        let changes = output.pointer("/live/files").and_then(Value::as_array).into_iter().flatten();
        let files: usize = changes.filter_map(|change| Some(change.get("machines")?.as_array()?.len())).sum();
        self.add_figure("live preview: files that differ", files as f64);
        self.stop_counting("", 1);
        Ok(())
    }

    /// The health check of `app` fails if its file contains `bad`, so the rollout restores the old one.
    async fn roll_back(&mut self) -> Result<(), LabError> {
        let machines = self.machines(&self.names);
        let before = machines.files();
        let began = SystemTime::now();

        self.mesh.run("vault set own/app/password < bad").await?;
        poll_until(|| !machines.written_after(began).is_empty()).await;
        poll_until(|| machines.files() == before).await;

        self.add_figure("bad secret: all are restored, s", began.elapsed().unwrap_or_default().as_secs_f64());
        self.add_figure("bad secret: machines reached", machines.written_after(began).len() as f64);
        Ok(())
    }

    /// `status` only reads, so it doesn't help the machines. The change shows that they follow their values
    /// again.
    async fn stall(&mut self, seconds: u32) -> Result<(), LabError> {
        self.start_counting("stall");
        self.mesh.programs.signal("broker", Signal::STOP);
        sleep(Duration::from_secs(seconds.into())).await;
        self.mesh.programs.signal("broker", Signal::CONT);

        let began = Instant::now();
        while !self.applied_machines().await.is_ok_and(|applied| applied == self.size.machines) {
            sleep(Duration::from_secs(3)).await;
        }
        self.add_figure("stall: all are applied again, s", began.elapsed().as_secs_f64());

        self.change_group().await?;
        self.add_figure("stall: all have a later change, s", began.elapsed().as_secs_f64());
        self.wait_until_quiet().await;
        self.stop_counting("", 1);
        Ok(())
    }

    async fn change_group(&mut self) -> Result<f64, LabError> {
        let reached: Vec<_> =
            self.names.iter().filter(|name| !self.machines_with_own_title.contains(name)).cloned().collect();
        self.change("@web", &reached).await
    }

    /// Returns the seconds from the start of the command until the last of these machines has the new value.
    async fn change(&mut self, target: &str, names: &[String]) -> Result<f64, LabError> {
        self.changes += 1;
        let title = format!("change{}", self.changes);
        let machines = self.machines(names);

        let began = SystemTime::now();
        self.mesh.run(&format!("config set {target} app title {title} --now")).await?;
        wait_for_files(machines.directories.iter().map(|directory| self.size.app_file(directory, &title)))
            .await;

        let last = machines.written_after(began).pop().and_then(|last| last.duration_since(began).ok());
        Ok(last.map_or(f64::NAN, |time| time.as_secs_f64()))
    }

    async fn applied_machines(&self) -> Result<usize, LabError> {
        let status: Value = serde_json::from_str(&self.mesh.run("status --json").await?).unwrap_or_default();
        let modules = status.pointer("/modules/applied").and_then(Value::as_u64).unwrap_or_default();
        Ok(usize::try_from(modules).unwrap_or_default() / self.size.modules)
    }

    /// Waits for what follows the files, such as the machines' reports, so that it counts for the right
    /// phase.
    async fn wait_until_quiet(&self) {
        let mut last = None;
        loop {
            let stored = bucket_sum(&self.mesh.broker_page(STREAMS_PAGE).await, LAST_SEQUENCE);
            if last.replace(stored) == Some(stored) {
                return;
            }
            sleep(QUIET_TIME).await;
        }
    }

    /// Waits until the buckets have been neither written nor read for longer than `serve` defers a
    /// comparison. Each of its reads has a consumer of its own.
    async fn wait_for_comparisons(&self) {
        let entries = u32::try_from(self.size.machines * self.size.values).unwrap_or(u32::MAX);
        let needed = COMPARED_WITHIN + COMPARED_WITHIN_PER_ENTRY * entries;
        self.log.say(&format!("waiting until the mesh's buckets have been idle for {} s", needed.as_secs()));

        let mut last = None;
        let mut quiet_since = Instant::now();
        while quiet_since.elapsed() < needed {
            let page = self.mesh.broker_page(STREAMS_PAGE).await;
            let counters = [LAST_SEQUENCE, CONSUMERS].map(|counter| bucket_sum(&page, counter));
            let has_changed = last.replace(counters) != Some(counters);
            if has_changed || page.is_null() {
                quiet_since = Instant::now();
            }
            sleep(QUIET_TIME).await;
        }
    }

    fn machines(&self, names: &[String]) -> EmulatedMachines {
        EmulatedMachines::in_other_processes(&self.mesh.dir, names)
    }

    /// Bytes of messages from and to the brokers so far, without the protocol's overhead.
    async fn traffic(&self) -> f64 {
        self.mesh.broker_figure("/varz", "in_bytes").await
            + self.mesh.broker_figure("/varz", "out_bytes").await
    }

    /// The messages from and to each connection of the commands that have ended, by broker and ID. Unlike the
    /// brokers' totals, they don't include the periodic status polls of `serve`, which stays connected.
    async fn messages_of_ended_commands(&self) -> BTreeMap<(usize, Option<u64>), f64> {
        let mut messages = BTreeMap::new();
        for (broker, page) in self.mesh.broker_pages(CLOSED_CONNECTIONS_PAGE).await.iter().enumerate() {
            for connection in page.get("connections").and_then(Value::as_array).into_iter().flatten() {
                let name = connection.get("name").and_then(Value::as_str).unwrap_or_default();
                if COMMAND_CONNECTIONS.contains(&name) {
                    let counters =
                        ["in_msgs", "out_msgs"].iter().filter_map(|name| connection.get(name)?.as_f64());
                    messages.insert((broker, connection.get("cid").and_then(Value::as_u64)), counters.sum());
                }
            }
        }
        messages
    }

    fn cpu_times(&self) -> CpuTimes {
        let of =
            |name: &str| self.mesh.programs.usages(name).map(|usage| usage.cpu.as_secs_f64()).sum::<f64>();
        let mut times = PROGRAMS.map(|name| (name, of(name))).to_vec();

        // The operator's commands are the only children that end during a phase.
        let commands = Usage::of(std::process::id()).unwrap_or_default().children_cpu;
        times.push(("commands", commands.as_secs_f64()));
        times.push(("all", times.iter().map(|(_, seconds)| seconds).sum()));
        times
    }

    fn cpu_used_since(&self, before: &[(&str, f64)]) -> CpuTimes {
        let pairs = self.cpu_times().into_iter().zip(before);
        pairs.map(|((name, now), (_, earlier))| (name, now - earlier)).collect()
    }

    fn start_counting(&mut self, phase: &'static str) -> Instant {
        self.current_phase = Some((phase, self.cpu_times()));
        Instant::now()
    }

    /// Adds the CPU times of the phase, divided by `repeats`.
    fn stop_counting(&mut self, prefix: &str, repeats: u32) {
        let Some((phase, before)) = self.current_phase.take() else { return };
        for (name, used) in self.cpu_used_since(&before) {
            self.add_figure(
                &format!("{prefix}{phase}: processor time of {name}, s"),
                used / f64::from(repeats),
            );
        }
    }

    fn add_figure(&mut self, what: &str, measured: f64) {
        self.log.say(&format!("{what}: {}", cell(Some(measured))));
        self.run.figures.push((what.to_owned(), measured));
    }
}

/// The sum of a counter for the buckets with messages from and for machines, from a broker's page [`STREAMS_PAGE`].
fn bucket_sum(page: &Value, counter: &str) -> u64 {
    let accounts = page.get("account_details").and_then(Value::as_array).into_iter().flatten();
    let streams = accounts.filter_map(|account| account.get("stream_detail")?.as_array()).flatten();
    let is_for_machines = |stream: &&Value| {
        let name = stream.get("name").and_then(Value::as_str).unwrap_or_default();
        name.starts_with("KV_mesh-provisioner_") || name.starts_with("KV_mesh-config_")
    };
    streams.filter(is_for_machines).filter_map(|stream| stream.pointer(counter)?.as_u64()).sum()
}

pub(super) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Waits five times as long as each check takes, to leave the cores to the mesh.
async fn poll_until(is_done: impl Fn() -> bool) {
    let mut check_started = Instant::now();
    while !is_done() {
        sleep((5 * check_started.elapsed()).clamp(POLL_INTERVAL, Duration::from_secs(2))).await;
        check_started = Instant::now();
    }
}

async fn wait_for_files(files: impl Iterator<Item = ExpectedFile>) {
    for (path, content) in files {
        poll_until(|| std::fs::read_to_string(&path).is_ok_and(|found| found == content)).await;
    }
}
