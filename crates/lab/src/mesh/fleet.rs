//! A mesh with many machines on this one. Broker, service and vault are processes. The machines run the real client
//! and engine, each with its own keys, connections and directory, on a few threads of this process.
//!
//! A machine's directory says whether it has joined, so one that is started again uses its credentials and doesn't
//! join a second time.
#![expect(clippy::disallowed_types, reason = "compares the times of files")]

use std::fs::{self, Permissions};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_common::text::causes;
use quartermaster_mesh::join::{JoinSettings, join};
use quartermaster_mesh::machine::run_machine;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use super::Programs;
use super::cli::MeshCli;
use quartermaster_emulator::program;
pub(crate) use quartermaster_emulator::stage::LabError;
use quartermaster_emulator::stage::free_port;

/// Number of threads for the machines.
const THREADS: usize = 4;
/// Number of machines that join at the same moment on each thread.
const CONCURRENT_JOINS: usize = 8;
/// The file of the module `app`, in the directory of a machine.
const APP_FILE: &str = "root/etc/app.conf";

/// Writes the module `app` with one file into `dir/app`. Its check fails if the file contains `bad`.
/// `rollout` says how a change is spread over the machines; a failed check rolls it back.
pub fn write_app(dir: &Path, template: &str, mut rollout: Value) -> io::Result<()> {
    if let Some(policy) = rollout.as_object_mut() {
        policy.insert("check".to_owned(), json!(["app-healthy"]));
    }
    let file = json!({"path": "/etc/app.conf", "template": "app.conf", "owner-at-runtime": "owned"});
    let module = json!({"files": [file], "secrets": [{"name": "password"}], "rollout": rollout});
    fs::create_dir_all(dir.join("app/templates"))?;
    fs::write(dir.join("app/templates/app.conf"), template)?;
    fs::write(dir.join("app/module.json"), module.to_string())
}

/// The arguments of `assign` for that module, after the target.
pub const APP: &str = "app --module app/module.json --templates app/templates";

/// Running machines. They are switched off on drop.
pub struct EmulatedMachines {
    pub directories: Vec<PathBuf>,
    stop: watch::Sender<()>,
    threads: Vec<JoinHandle<()>>,
}

impl EmulatedMachines {
    /// Starts machines in `dir/NAME`. Those that are new join with the invitation.
    pub fn start(dir: &Path, token: &str, names: &[String]) -> Result<Self, LabError> {
        let settings = JoinSettings::from_invitation(token).map_err(LabError::mesh)?;
        Self::spawn(dir, &settings, names).map_err(LabError::setup("the machines"))
    }

    fn spawn(dir: &Path, settings: &JoinSettings, names: &[String]) -> io::Result<Self> {
        // Each machine has about ten open files.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
        // All machines link to one script, which finds a machine's file by the path under which it is called.
        let check = dir.join("app-healthy");
        if !check.exists() {
            fs::write(&check, format!("#!/bin/sh\n! grep -q bad \"${{0%/*}}/../{APP_FILE}\"\n"))?;
            fs::set_permissions(&check, Permissions::from_mode(0o755))?;
        }
        let mut machines = Self::in_other_processes(dir, names);
        for directory in machines.directories.iter().filter(|directory| !directory.join("commands").exists())
        {
            fs::create_dir_all(directory.join("commands"))?;
            symlink(&check, directory.join("commands/app-healthy"))?;
        }

        for names in names.chunks(names.len().div_ceil(THREADS).max(1)) {
            let all: Vec<_> =
                names.iter().map(|node| JoinSettings { node: node.clone(), ..settings.clone() }).collect();
            let runtime =
                tokio::runtime::Builder::new_current_thread().max_blocking_threads(8).enable_all().build()?;
            let (dir, stop) = (dir.to_owned(), machines.stop.subscribe());
            let run = move || tokio::task::LocalSet::new().block_on(&runtime, run_machines(&dir, &all, stop));
            machines.threads.push(std::thread::Builder::new().name("machines".to_owned()).spawn(run)?);
        }
        Ok(machines)
    }

    pub(crate) fn in_other_processes(dir: &Path, names: &[String]) -> Self {
        Self {
            directories: names.iter().map(|name| dir.join(name)).collect(),
            stop: watch::Sender::new(()),
            threads: Vec::new(),
        }
    }

    /// Number of machines that have joined.
    pub fn joined(&self) -> usize {
        self.directories.iter().filter(|directory| has_joined(directory)).count()
    }

    /// The file of `app` on each machine; empty if there is none.
    pub fn files(&self) -> Vec<String> {
        self.directories
            .iter()
            .map(|directory| fs::read_to_string(directory.join(APP_FILE)).unwrap_or_default())
            .collect()
    }

    /// Number of machines whose file has this content.
    pub fn count(&self, content: &str) -> usize {
        self.files().iter().filter(|file| *file == content).count()
    }

    /// The sorted times of the files that were written after `since`.
    pub fn written_after(&self, since: SystemTime) -> Vec<SystemTime> {
        let times =
            self.directories.iter().flat_map(|directory| fs::metadata(directory.join(APP_FILE))?.modified());
        let mut times: Vec<_> = times.filter(|time| *time > since).collect();
        times.sort_unstable();
        times
    }
}

/// Joining writes this file, the client's credentials for the broker.
fn has_joined(directory: &Path) -> bool {
    directory.join("provisioner-broker").exists()
}

async fn run_machines(dir: &Path, all: &[JoinSettings], mut stop: watch::Receiver<()>) {
    let joins = Semaphore::new(CONCURRENT_JOINS);
    let run = async |settings: &JoinSettings| {
        let directory = dir.join(&settings.node);
        if !has_joined(&directory) {
            let _permit = joins.acquire().await;
            join(settings, &directory, Duration::from_mins(5)).await?;
        }
        Box::pin(run_machine(settings, &directory)).await
    };
    let mut running: FuturesUnordered<_> = all.iter().map(run).collect();
    tokio::select! {
        _ = stop.changed() => {}
        Some(Err(error)) = running.next() => tracing::error!(error = causes(&*error), "an emulated machine failed"),
    }
}

impl Drop for EmulatedMachines {
    fn drop(&mut self) {
        self.stop.send_replace(());
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// A mesh with its own broker. The site directory is `dir/mesh`. All programs are killed on drop.
pub struct FleetMesh {
    pub dir: PathBuf,
    pub(super) programs: Programs,
    /// The port of each broker, and that of its monitoring page.
    brokers: Vec<(u16, u16)>,
    nats: PathBuf,
    cli: MeshCli,
}

impl FleetMesh {
    /// Runs `init` with these additional arguments, and starts `broker`, `serve` and `vault`.
    pub async fn start(nats: &Path, dir: &Path, init: &[&str]) -> Result<Self, LabError> {
        let program = program("quartermaster-mesh").map_err(LabError::Program)?;
        Self::with_brokers(program, 1, nats, dir, init).await
    }

    pub(crate) async fn with_brokers(
        program: PathBuf,
        count: usize,
        nats: &Path,
        dir: &Path,
        init: &[&str],
    ) -> Result<Self, LabError> {
        let cli = MeshCli::quiet(program, dir);
        let mut brokers = Vec::new();
        while brokers.len() < count {
            // The brokers of a cluster also use their ports plus 2,000.
            let (port, monitor) = (free_port()?, free_port()?);
            let is_free = |route: u16| TcpListener::bind(("127.0.0.1", route)).is_ok();
            brokers.extend(
                (count == 1 || port.checked_add(2_000).is_some_and(is_free)).then_some((port, monitor)),
            );
        }
        let addresses: Vec<_> = brokers.iter().map(|(port, _)| format!("127.0.0.1:{port}")).collect();
        cli.output(&[&["init", "--broker", &addresses.join(",")], init].concat()).await?;
        let mut mesh =
            Self { dir: dir.to_owned(), programs: Programs::default(), brokers, nats: nats.to_owned(), cli };
        for name in ["broker", "serve", "vault"] {
            mesh.restart(name, name).await?;
        }
        Ok(mesh)
    }

    /// Runs a command of `quartermaster-mesh` and returns its output. Words are separated by spaces; text
    /// after ` < ` is its input.
    pub async fn run(&self, line: &str) -> Result<String, LabError> {
        self.cli.run_line(line).await
    }

    /// Kills the program with this name if it runs, and starts the `broker`, or a command of
    /// `quartermaster-mesh`.
    pub async fn restart(&mut self, name: &str, line: &str) -> Result<(), LabError> {
        self.kill(name).await;
        if line == "broker" {
            for (number, (port, monitor)) in (1..).zip(&self.brokers) {
                let file = if self.brokers.len() == 1 {
                    "nats.conf".to_owned()
                } else {
                    format!("nats-{number}.conf")
                };
                self.programs
                    .start_init_broker(
                        &self.nats,
                        &self.dir,
                        &file,
                        *port,
                        &["--http_port", &monitor.to_string()],
                    )
                    .await?;
            }
            return Ok(());
        }
        self.programs.push(self.cli.start(name, line).await?);
        Ok(())
    }

    pub async fn kill(&mut self, name: &str) {
        self.programs.kill(name).await;
    }

    /// Invites and starts machines, such as `web[01-20]`.
    pub async fn machines(&self, names: &str) -> Result<EmulatedMachines, LabError> {
        self.cli.machines(names).await
    }

    /// The sum of a number on the brokers' monitoring pages, such as `/varz`; not a number if one lacks it.
    pub(crate) async fn broker_figure(&self, path: &str, name: &str) -> f64 {
        let pages = self.broker_pages(path).await;
        pages.iter().map(|page| page.get(name).and_then(Value::as_f64).unwrap_or(f64::NAN)).sum()
    }

    /// A monitoring page of each broker; `null` if it isn't available.
    pub(crate) async fn broker_pages(&self, path: &str) -> Vec<Value> {
        let mut pages = Vec::new();
        for (_, monitor) in &self.brokers {
            let text = quartermaster_emulator::stage::http_get(*monitor, path).await.unwrap_or_default();
            pages.push(serde_json::from_str(&text).unwrap_or_default());
        }
        pages
    }

    /// A monitoring page of the first broker; `null` if it isn't available.
    pub async fn broker_page(&self, path: &str) -> Value {
        let monitor = self.brokers.first().map_or(0, |(_, monitor)| *monitor);
        serde_json::from_str(
            &quartermaster_emulator::stage::http_get(monitor, path).await.unwrap_or_default(),
        )
        .unwrap_or_default()
    }
}

impl Drop for FleetMesh {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.programs.tails(15).join("\n"));
        }
    }
}
