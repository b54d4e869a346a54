//! `quartermaster-mesh engine`: writes the machine's files. `engine status` shows what it wrote, and
//! `engine overwritten` the manual edits that it has replaced.
//!
//! The engine has the rights to write files, and gets their contents from the machine's client. It reads the plans
//! by itself: from the broker, or from a directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_common::cli::LogArgs;
use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::nkey::PublicNkey;
use serde_json::json;

use super::site::{escaped, fail, print};
use crate::broker::ConnectionSettings;
use crate::cli::daemon::{MetricsServer, print_error, run_until_stopped, start_systemd_reporter};
use crate::engine::database::read_edit;
use crate::engine::service::{
    self, DATABASE_FILE, EngineConfig, EngineError, EngineMetrics, EngineOptions, EngineStatus, PlanSource,
    RunningEngine, STATE,
};

/// Poll interval for the directory of plans.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct EngineArgs {
    #[command(subcommand)]
    pub command: Option<EngineCommand>,
    /// This machine's name
    #[arg(long, value_name = "NAME", required = true)]
    pub node: Option<String>,
    #[command(flatten)]
    pub options: EngineOptions,
    /// Brokers from which to read the declared state
    #[arg(long = "server", value_name = "HOST:PORT,...", required_unless_present = "declarations")]
    pub servers: Option<String>,
    /// Credentials file of this machine's engine, read again for every connection
    #[arg(long = "creds", value_name = "FILE", requires = "servers")]
    pub credentials: Option<PathBuf>,
    /// Public key of the controller, which signs changes; entries without its signature are rejected. May be
    /// given more than once
    #[arg(long = "pin", value_name = "NKEY", requires = "servers")]
    pub pins: Vec<PublicNkey>,
    /// Read the declared state from this directory instead of a broker; it has one `<module>.json` for each
    /// module
    #[arg(long, value_name = "DIR", conflicts_with = "servers")]
    pub declarations: Option<PathBuf>,
    /// Address for Prometheus metrics (path /metrics) [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics: Option<String>,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum EngineCommand {
    /// Show each module's files, and outstanding restarts or reloads
    Status {
        /// The engine's state directory
        #[arg(long = "state-dir", value_name = "DIR", default_value = STATE)]
        state: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the last manual edit of a file that the engine has overwritten or deleted
    Overwritten {
        /// The absolute path of the file
        #[arg(value_name = "PATH")]
        path: String,
        /// The engine's state directory
        #[arg(long = "state-dir", value_name = "DIR", default_value = STATE)]
        state: PathBuf,
    },
}

pub(super) fn engine(args: &EngineArgs, log: &LogArgs, out: &mut Out) -> Exit {
    match &args.command {
        Some(EngineCommand::Status { state, json }) => return status(state, *json, out),
        Some(EngineCommand::Overwritten { path, state }) => return overwritten(state, path, out),
        None => {}
    }

    let Some(node) = args.node.clone() else { return Exit::Usage };
    let source = match (&args.declarations, &args.servers) {
        (Some(directory), _) => PlanSource::Directory { directory: directory.clone(), every: POLL_INTERVAL },
        (None, Some(servers)) => PlanSource::Mirror {
            connection: ConnectionSettings {
                servers: servers.clone(),
                account: Account::Engine { node: node.clone() },
                credentials: args.credentials.clone(),
            },
            pins: args.pins.clone(),
        },
        (None, None) => return Exit::Usage,
    };

    let bind = |address: &str| MetricsServer::bind(address, EngineMetrics::new);
    let (server, metrics) = match args.metrics.as_deref().map(bind).transpose() {
        Ok(bound) => bound.unzip(),
        Err(exit) => return exit,
    };
    let settings = EngineConfig { node, options: args.options.clone(), source, metrics };

    // The reporter notifies systemd until it is dropped.
    let mut reporter = None;
    let on_start = |running: RunningEngine| {
        if let Some(server) = server {
            server.serve(|| {});
        }
        reporter = start_systemd_reporter(running.heartbeat(), move || systemd_status(running.modules()));
    };

    let host = settings.node.clone();
    let exit_code = |error: &EngineError| if error.is_configuration() { Exit::Config } else { Exit::Failure };
    let exit = run_until_stopped(log, Some(&host), |stop| service::run(settings, on_start, stop), exit_code);
    drop(reporter);
    exit
}

fn systemd_status(modules: Option<usize>) -> String {
    match modules {
        Some(modules) => format!("{} declared", counted(modules, "module", "modules")),
        None => "waiting for the declared state".to_owned(),
    }
}

fn overwritten(state: &Path, path: &str, out: &mut Out) -> Exit {
    match read_edit(&state.join(DATABASE_FILE), path, |chunk| out.bytes(&chunk)) {
        Ok(true) => Exit::Success,
        Ok(false) => fail(&format!(
            "no edit of {} is saved in {}: use the path that `quartermaster-mesh engine status` shows",
            escaped(path),
            state.display()
        )),
        Err(source) => print_error(&EngineError::File { path: state.display().to_string(), source }),
    }
}

fn status(state: &Path, json: bool, out: &mut Out) -> Exit {
    let status = match EngineStatus::read(state) {
        Ok(status) => status,
        Err(error) => return print_error(&error),
    };

    print(out, json, &status_json(&status), &status_text(&status));
    Exit::Success
}

/// Contains everything that `status_text` prints.
fn status_json(status: &EngineStatus) -> serde_json::Value {
    let removed: Vec<_> = status
        .removed
        .iter()
        .map(|(path, module, how)| json!({"path": path, "module": module, "how": how}))
        .collect();
    json!({
        "node": status.node, "modules": status.modules, "removed": removed, "unreadable": status.unreadable,
    })
}

fn status_text(status: &EngineStatus) -> String {
    let mut lines = vec![format!("engine of {}", status.node)];
    for (name, module) in &status.modules {
        let declared = match (module.declared, module.readable) {
            (false, _) => "no longer declared",
            (true, false) => "its plan cannot be read",
            (true, true) => "declared",
        };
        let pending = if module.pending == 0 {
            String::new()
        } else {
            format!(", {} to restart or reload", counted(module.pending, "service", "services"))
        };
        lines
            .push(format!("  {name}: {declared}, {}{pending}", counted(module.files.len(), "file", "files")));
        lines.extend(module.files.iter().map(|path| format!("    {path}")));
    }

    for (path, module, how) in &status.removed {
        lines.push(format!("  {how}: {path} ({module})"));
    }
    lines.extend(
        status.unreadable.iter().map(|row| format!("  unreadable row in the engine's database: {row}")),
    );
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::engine::service::ModuleFiles;

    #[test]
    fn status_shows_files_and_pending_actions() {
        let module = ModuleFiles {
            revision: 0,
            declared: true,
            readable: true,
            files: vec!["/etc/forge/app.ini".to_owned()],
            pending: 1,
        };
        let status = EngineStatus {
            node: "web1".to_owned(),
            modules: BTreeMap::from([("forge".to_owned(), module)]),
            removed: vec![("/etc/old".to_owned(), "hub".to_owned(), "removed".to_owned())],
            unreadable: vec!["files /etc/x: unknown variant".to_owned()],
        };
        assert_eq!(
            status_text(&status),
            "engine of web1\n  forge: declared, 1 file, 1 service to restart or reload\n    \
             /etc/forge/app.ini\n  removed: /etc/old (hub)\n  unreadable row in the engine's database: \
             files /etc/x: unknown variant\n"
        );
        let module = json!({"revision": 0, "declared": true, "readable": true, "files": ["/etc/forge/app.ini"], "owed": 1});
        let removed = json!([{"path": "/etc/old", "module": "hub", "how": "removed"}]);
        assert_eq!(
            status_json(&status),
            json!({
                "node": "web1",
                "modules": {"forge": module},
                "removed": removed,
                "unreadable": ["files /etc/x: unknown variant"],
            })
        );
    }
}
