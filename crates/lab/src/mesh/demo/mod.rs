//! `quartermaster-lab demo-node`: runs a mesh of two machines on this one and shows how they join, a rotated
//! secret and a reverted manual edit. Ten more machines show how a bad secret is stopped.
//!
//! This file starts the programs; `steps.rs` has what is shown. On each machine, the client is the
//! unprivileged part, and the engine writes the files and restarts services.

mod catalog;
mod reports;
mod steps;
mod system;

use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use quartermaster_common::cli::table;
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::accounts::Account;
use rustix::fs::Mode;
use rustix::process::umask;
use serde::Serialize;
use serde_json::json;

use self::catalog::{Catalog, DB, WEB};
use self::reports::ReportLog;
use self::steps::Demo;
use self::system::{LocalSystem, ServiceManager, WebAppUnit};
use super::cli::{MeshCli, ProgressLog};
use crate::mesh::{LocalMesh, Programs};
use quartermaster_emulator::program;
use quartermaster_emulator::stage::{
    ChildProcess, LabError, NatsServerArg, block_on, free_port, until_interrupted, work_dir,
};

/// Per program.
const LOG_LINES_ON_FAILURE: usize = 5;

/// Arguments of `quartermaster-lab demo-node`.
#[derive(Debug, Clone, clap::Args)]
pub struct NodeDemoArgs {
    #[command(flatten)]
    nats_server: NatsServerArg,
    /// Keep keys, state, logs and the machines' files in this directory, which must be empty or not exist
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn demo(args: &NodeDemoArgs) -> Exit {
    block_on(run(args))
}

async fn run(args: &NodeDemoArgs) -> Result<Exit, LabError> {
    let nats = args.nats_server.find().await?;
    let (dir, _temporary) = work_dir(args.keep.as_deref())?;
    // Ports, keys and state of an earlier run would be mistaken for this one's.
    if fs::read_dir(&dir).map_err(LabError::setup("the directory"))?.next().is_some() {
        let source = io::Error::new(io::ErrorKind::DirectoryNotEmpty, "the directory is not empty");
        return Err(LabError::Setup { what: "the directory for --keep", source });
    }
    // The engine doesn't follow symbolic links.
    let dir = fs::canonicalize(dir).map_err(LabError::setup("the directory"))?;
    let mut programs = Programs::default();
    let outcome = until_interrupted(Box::pin(run_mesh(&nats, &dir, &mut programs))).await;
    let log = programs.tails(LOG_LINES_ON_FAILURE);
    programs.stop().await;
    let Some(results) = outcome? else { return Ok(Exit::Failure) };
    let text = if args.json {
        json!({"ok": results.is_good(), "files": results.files, "sights": results.checks}).to_string()
    } else {
        results.tables()
    };
    let _ = writeln!(io::stdout(), "{text}");
    if results.is_good() {
        return Ok(Exit::Success);
    }
    // The programs' own log lines explain failures best.
    for line in log {
        let _ = writeln!(io::stderr(), "{line}");
    }
    Ok(Exit::Failure)
}

async fn run_mesh(nats: &Path, dir: &Path, programs: &mut Programs) -> Result<DemoResults, LabError> {
    let log = ProgressLog::new();
    let system = LocalSystem::detect();
    log.say(&system.describe());
    let mut program = program("quartermaster-mesh").map_err(LabError::Program)?;
    if system.client.is_some() {
        program = share_program(dir, &program).map_err(LabError::setup("a copy of quartermaster-mesh"))?;
    }
    let cli = MeshCli { program: program.clone(), dir: dir.to_owned(), is_quiet: false, log };
    let port = free_port()?;
    cli.output(&["init", "--broker", &format!("127.0.0.1:{port}")]).await?;
    log.say("$ nats-server --config mesh/nats.conf &");
    programs.start_init_broker(nats, dir, "nats.conf", port, &[]).await?;
    for name in ["serve", "vault"] {
        programs.push(cli.start(name, name).await?);
    }
    // A real database would have a program that tells the web app its user and address. The demo does that
    // with the command `bind`, which needs that program's credentials.
    cli.output(&["machine", "add", DB, "--provider", "db"]).await?;
    let mesh = LocalMesh::open(program, dir, port)?;
    let connection = mesh.connect(&Account::Controller).await?;
    let reports = ReportLog::subscribe(&connection, log).await?;

    for machine in [DB, WEB] {
        fs::create_dir(dir.join(machine)).map_err(LabError::setup("a machine's directory"))?;
        let token = zeroize::Zeroizing::new(cli.output(&["invite", machine]).await?);
        cli.run(&["join", "--dir", &format!("{machine}/credentials")], Some(&token)).await?;
        start_machine(programs, &mesh, &system, machine).await?;
        log.say(&format!(
            "machine {machine}: engine and client are running, files are in {}",
            dir.join(machine).join("root").display()
        ));
    }

    // Without systemd, a script that logs each call stands in for the restart of the web app.
    let unit = system.manager.and_then(WebAppUnit::start);
    let on_change = match &unit {
        Some(unit) => json!({"restart": unit.name}),
        None => json!({"command": [dir.join(WEB).join("commands/reload-web")]}),
    };
    let owner = system.client.map(|client| client.name);
    let catalog = Catalog { dir: dir.to_owned(), on_change, owner };
    let mut demo = Demo { cli, catalog, reports, unit, results: DemoResults::default() };
    tokio::select! {
        done = demo.run() => done?,
        error = programs.exited() => return Err(error),
    }
    Ok(demo.results)
}

/// Copies the program into `dir` and lets all users enter it: the clients run as another user, who may have
/// no access to the place where the program was built. Returns the path of the copy.
fn share_program(dir: &Path, program: &Path) -> io::Result<PathBuf> {
    umask(Mode::WGRP | Mode::WOTH);
    fs::set_permissions(dir, Permissions::from_mode(0o711))?;
    let copy = dir.join("quartermaster-mesh");
    fs::copy(program, &copy)?;
    fs::set_permissions(&copy, Permissions::from_mode(0o755))?;
    Ok(copy)
}

async fn start_machine(
    programs: &mut Programs,
    mesh: &LocalMesh,
    system: &LocalSystem,
    machine: &str,
) -> Result<(), LabError> {
    let credentials =
        prepare_machine(mesh, system, machine).map_err(LabError::setup("a machine's directory"))?;
    let own_uid = rustix::process::geteuid().as_raw().to_string();
    let user = system.client.as_ref().map_or(&own_uid, |client| &client.name);
    programs
        .start_engine(
            mesh,
            machine,
            &credentials.with_file_name("engine.creds"),
            user,
            system.manager == Some(ServiceManager::User),
        )
        .await?;
    let mut command = mesh.client(machine, &credentials);
    match &system.client {
        Some(client) => command.uid(client.uid).gid(client.gid),
        None => command.arg("--allow-root"),
    };
    programs.push(ChildProcess::start(&format!("node-{machine}"), command, &mesh.dir, false)?);
    Ok(())
}

/// Creates a machine's directories and gives the client its credentials. Returns their path.
fn prepare_machine(mesh: &LocalMesh, system: &LocalSystem, machine: &str) -> io::Result<PathBuf> {
    let directory = mesh.dir.join(machine);
    for name in ["root", "commands", "client", "credentials"] {
        fs::create_dir_all(directory.join(name))?;
    }
    if machine == WEB {
        let command = directory.join("commands/reload-web");
        fs::write(&command, format!("#!/bin/sh\necho told >> '{}'\n", directory.join("told").display()))?;
        fs::set_permissions(&command, Permissions::from_mode(0o755))?;
    }
    let credentials = directory.join("credentials/provisioner-broker");
    fs::set_permissions(directory.join("client"), Permissions::from_mode(0o700))?;
    if let Some(client) = &system.client {
        for path in [&credentials, &directory.join("client"), &directory.join("credentials")] {
            chown(path, Some(client.uid), Some(client.gid))?;
        }
    }
    Ok(credentials)
}

/// The final state of one file.
#[derive(Debug, Serialize)]
struct DemoFile {
    machine: &'static str,
    module: &'static str,
    /// Relative to the machine's root.
    path: String,
    /// The last action other than "unchanged".
    action: &'static str,
    /// The digest last reported by its client.
    digest: String,
    /// Whether the file on disk has this digest.
    agrees: bool,
}

#[derive(Debug, Serialize)]
struct DemoCheck {
    what: &'static str,
    seen: bool,
    note: String,
}

#[derive(Debug, Default)]
struct DemoResults {
    files: Vec<DemoFile>,
    /// In the order of the steps.
    checks: Vec<DemoCheck>,
    /// Whether all steps were run.
    is_complete: bool,
}

impl DemoResults {
    /// True if everything occurred as expected and all files have their reported digests.
    fn is_good(&self) -> bool {
        self.is_complete
            && self.checks.iter().all(|check| check.seen)
            && !self.files.is_empty()
            && self.files.iter().all(|file| file.agrees)
    }

    fn tables(&self) -> String {
        let mut files = table(&["machine", "module", "file", "action", "digest", "file on disk"]);
        for file in &self.files {
            let agrees = if file.agrees { "matches" } else { "DIFFERS" };
            // The type of the digest and its first 12 digits.
            let end = file.digest.find(':').map_or(usize::MAX, |colon| colon + 13);
            let digest = file.digest.get(..end).unwrap_or(&file.digest);
            files.add_row([file.machine, file.module, &file.path, file.action, digest, agrees]);
        }
        let mut checks = table(&["check", "result", "note"]);
        for check in &self.checks {
            checks.add_row([check.what, if check.seen { "seen" } else { "NOT SEEN" }, &check.note]);
        }
        [files, checks]
            .map(|table| quartermaster_common::cli::fit_to_terminal(table, usize::MAX))
            .join("\n\n")
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn one_missing_result_or_different_file_is_a_failure() {
        let check = |seen| DemoCheck { what: "every module is applied", seen, note: String::new() };
        let results = |is_complete, seen, agrees| {
            let file = DemoFile {
                machine: "web1",
                module: "web",
                path: "etc/a".to_owned(),
                action: "written",
                digest: "sha256:0123456789abcdef".to_owned(),
                agrees,
            };
            DemoResults { files: vec![file], checks: vec![check(true), check(seen)], is_complete }
        };
        let good = results(true, true, true);
        assert!(good.is_good());
        for part in ["web1", "etc/a", "written", "sha256:0123456789ab "] {
            assert!(good.tables().contains(part), "{part} is missing in {}", good.tables());
        }
        assert!(!results(false, true, true).is_good());
        let failed = results(true, false, true);
        assert!(!failed.is_good() && failed.tables().contains("NOT SEEN"));
        let other = results(true, true, false);
        assert!(!other.is_good() && other.tables().contains("DIFFERS"));
    }
}
