//! `quartermaster-mesh node …`: runs the client that renders a machine's files, and shows the state of its modules.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_common::cli::LogArgs;
use quartermaster_common::cli::out::Out;
use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use quartermaster_common::suggest::{hint, near};
use quartermaster_common::text::counted;
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::stamp;

use super::site::fail;
use crate::cli::daemon::{
    MetricsServer, print_error, run_until_stopped, start_systemd_reporter, systemd_credential,
};
use crate::client::service;
use crate::client::service::{ModuleStatus, NodeError, NodeMetrics, Running, Settings, Status, ask_status};

/// Default of `--state-dir`.
pub(super) const STATE: &str = "/var/lib/mesh-provisioner-client";
/// Name of the systemd credential with the NATS credentials.
const CREDENTIAL: &str = "provisioner-broker";

#[derive(Debug, Clone, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct NodeArgs {
    #[command(subcommand)]
    pub command: Option<NodeCommand>,
    /// This machine's name
    #[arg(long, value_name = "NAME", required = true)]
    pub node: Option<String>,
    /// Addresses of the NATS brokers
    #[arg(long = "server", value_name = "HOST:PORT,...", required = true)]
    pub servers: Option<String>,
    /// Credentials file of this machine's account, read again for every connection [default:
    /// provisioner-broker of the systemd credentials]
    #[arg(long = "creds", value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Public key of the controller, which signs changes; entries without its signature are rejected. May be
    /// given more than once
    #[arg(long = "pin", value_name = "NKEY")]
    pub pins: Vec<PublicNkey>,
    /// Socket of the engine, the privileged service that writes the files
    #[arg(long, value_name = "PATH", default_value = "/run/nox-mesh-host/fill.sock")]
    pub socket: PathBuf,
    /// Directory for cache, lock and state
    #[arg(long = "state-dir", value_name = "DIR", default_value = STATE)]
    pub state: PathBuf,
    /// Address for Prometheus metrics (path /metrics) [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics: Option<String>,
    /// Allow running as root, for tests
    #[arg(long)]
    pub allow_root: bool,
    /// Run timers this many times faster, for tests
    #[arg(long, value_name = "TIMES", default_value_t = 1, hide = true)]
    pub pace: u32,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum NodeCommand {
    /// Show each module's state, and what it is waiting for
    Status(NodeStatusArgs),
    /// Print this machine's public key, for `vault register`
    Key {
        /// The client's state directory
        #[arg(long = "state-dir", value_name = "DIR", default_value = STATE)]
        state: PathBuf,
    },
    /// Print a file's digest as reports show it; for a file with secrets, the digest depends on this
    /// machine's key
    Digest {
        /// The file
        #[arg(value_name = "PATH")]
        file: PathBuf,
        /// Print the plain digest, which reports use for files without secrets
        #[arg(long)]
        plain: bool,
        /// The client's state directory
        #[arg(long = "state-dir", value_name = "DIR", default_value = STATE)]
        state: PathBuf,
    },
}

pub(crate) fn node(args: &NodeArgs, log: &LogArgs, out: &mut Out) -> Exit {
    match &args.command {
        None => run(args, log),
        Some(NodeCommand::Status(args)) => status(args, out),
        Some(NodeCommand::Key { state }) => print(service::public_key(state).map(|key| key.to_string()), out),
        Some(NodeCommand::Digest { file, plain, state }) => {
            print(service::digest_of(state, file, *plain), out)
        }
    }
}

fn print(found: Result<String, NodeError>, out: &mut Out) -> Exit {
    match found {
        Ok(text) => {
            out.text(&format!("{text}\n"));
            Exit::Success
        }
        Err(error) => print_error(&error),
    }
}

fn run(args: &NodeArgs, log: &LogArgs) -> Exit {
    let (Some(node), Some(servers)) = (args.node.clone(), args.servers.clone()) else { return Exit::Usage };
    let settings = Settings {
        node,
        servers,
        credentials: args
            .credentials
            .clone()
            .or_else(|| systemd_credential(CREDENTIAL))
            .unwrap_or_else(|| CREDENTIAL.into()),
        pins: args.pins.clone(),
        socket: args.socket.clone(),
        state: args.state.clone(),
        allow_root: args.allow_root,
        pace: args.pace,
    };

    let metrics = match NodeMetrics::new() {
        Ok(metrics) => metrics,
        Err(error) => return print_error(&error),
    };
    let bind = |address: &str| MetricsServer::bind(address, |registry| metrics.register(registry));
    let server = match args.metrics.as_deref().map(bind).transpose() {
        Ok(server) => server,
        Err(exit) => return exit,
    };

    // The reporter notifies systemd until it is dropped.
    let mut reporter = None;
    let on_start = |running: Running| {
        let client = running.clone();
        reporter = start_systemd_reporter(running.heartbeat(), move || systemd_status(client.modules()));
        if let Some((server, ())) = server {
            server.serve(move || running.refresh_metrics());
        }
    };

    let host = settings.node.clone();
    let work =
        |stop| service::run(settings, metrics, Arc::new(quartermaster_common::clock::now), on_start, stop);
    let exit_code = |error: &NodeError| if error.is_configuration() { Exit::Config } else { Exit::Failure };
    let exit = run_until_stopped(log, Some(&host), work, exit_code);
    drop(reporter);
    exit
}

fn systemd_status((modules, applied): (i64, i64)) -> String {
    format!("{applied} of {modules} modules applied")
}

/// Maximum length of each printed name or reason, in characters.
const MAX_TEXT: usize = 1_024;

#[derive(Debug, Clone, clap::Args)]
pub struct NodeStatusArgs {
    /// Only this module
    #[arg(value_name = "MODULE")]
    module: Option<String>,
    /// The client's state directory
    #[arg(long = "state-dir", value_name = "DIR", default_value = STATE)]
    state: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Wait until all modules are applied; exit with 1 if one fails or is not applied within this time
    #[arg(long, value_name = "TIME", value_parser = parse_cfg_duration)]
    applied_within: Option<Duration>,
}

/// Poll interval of `--applied-within`.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn status(args: &NodeStatusArgs, out: &mut Out) -> Exit {
    let deadline = args.applied_within.map(|time| Instant::now() + time);
    let reply = loop {
        let reply = ask_status(&args.state);
        let is_over = deadline.is_none_or(|deadline| Instant::now() >= deadline);
        if is_over || reply.as_ref().is_ok_and(|status| is_settled(status, args.module.as_deref())) {
            break reply;
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    let mut status = match reply {
        Ok(status) => status,
        Err(error) => return print_error(&error),
    };

    if let Some(module) = &args.module {
        if !status.modules.contains_key(module) {
            return fail(&unknown_module_message(module, &status));
        }
        status.modules.retain(|name, _| name == module);
    }

    if args.json {
        out.escaped(&format!("{}\n", serde_json::to_string_pretty(&status).unwrap_or_default()));
    } else {
        out.text(&status_text(&status));
    }

    let is_applied = if status.modules.is_empty() {
        // The client may not have received its assignments.
        status.connected && status.refused.is_none()
    } else {
        status.modules.values().all(is_done)
    };
    if deadline.is_some() && !is_applied { Exit::Failure } else { Exit::Success }
}

/// Returns whether `--applied-within` can stop waiting: the selected modules are all done, or one of them
/// failed.
fn is_settled(status: &Status, module: Option<&str>) -> bool {
    let selected = status.modules.iter().filter(|(name, _)| module.is_none_or(|module| *name == module));
    let selected: Vec<&ModuleStatus> = selected.map(|(_, module)| module).collect();

    let is_failed = selected.iter().any(|module| module.state == "failed");
    !selected.is_empty() && (is_failed || selected.iter().all(|module| is_done(module)))
}

/// Returns whether the module's files are applied, or it has no plan and therefore no files.
fn is_done(module: &ModuleStatus) -> bool {
    ["applied", "unplanned"].contains(&module.state.as_str())
}

fn unknown_module_message(module: &str, status: &Status) -> String {
    let meant = hint(near(module, status.modules.keys().map(String::as_str)).map(shown));
    format!("{} has no module `{}`{meant}", shown(&status.node), shown(module))
}

fn status_text(status: &Status) -> String {
    let connection = if status.connected { "connected" } else { "not connected to a broker" };
    let mut lines = vec![format!(
        "{}: {connection}, {}",
        status.node,
        counted(status.modules.len(), "module", "modules")
    )];
    if let Some(refused) = &status.refused {
        lines.push(format!("  broker: {}", shown(refused)));
    }

    for (name, module) in &status.modules {
        lines.push(format!("  {name}: {}", module_line(module)));
        for missing in &module.waiting {
            let waiting = &missing.waiting;
            let kind = shown(&waiting.kind);
            let name = shown(&waiting.name);
            let why = waiting.why.name();
            let since = stamp::text(waiting.since);
            let space = if name.is_empty() { "" } else { " " };
            let looked = suffix("; expected ", missing.looked.as_deref());
            let near = hint(missing.near.as_deref().map(shown));
            lines.push(format!("    waits for {kind}{space}{name}: {why}, since {since}{looked}{near}"));
        }

        if let Some(reason) = &module.reason {
            let retry = suffix("; next attempt at ", module.retry_at.as_deref());
            lines.push(format!("    {}{retry}", shown(reason)));
        }
    }
    lines.join("\n") + "\n"
}

fn module_line(module: &ModuleStatus) -> String {
    let files = if module.files == 0 {
        String::new()
    } else {
        format!(", {}", counted(module.files, "file", "files"))
    };
    let wrote = suffix(", last write ", module.last_write.as_deref());
    let looked = suffix(", last check ", module.last_look.as_deref());
    format!("{}{files}{wrote}{looked}", shown(&module.state))
}

/// The text after a prefix, or nothing without a text.
fn suffix(prefix: &str, text: Option<&str>) -> String {
    text.map_or_else(String::new, |text| format!("{prefix}{}", shown(text)))
}

fn shown(text: &str) -> String {
    escape_bounded(text, MAX_TEXT)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quartermaster_kit::time::WallClock;
    use quartermaster_mesh_proto::report::{MissingReason, MissingValue};

    use super::*;
    use crate::client::service::status::Missing;

    fn module(state: &str) -> ModuleStatus {
        ModuleStatus {
            state: state.to_owned(),
            revision: 1,
            waiting: Vec::new(),
            reason: None,
            retry_at: None,
            files: 0,
            last_write: None,
            last_look: None,
        }
    }

    #[test]
    fn the_status_says_what_is_waited_for_and_what_failed() {
        let since = WallClock::from_seconds(1_795_975_200);
        let missing = |kind: &str, name: &str, why| Missing {
            waiting: MissingValue { kind: kind.to_owned(), name: name.to_owned(), why, since },
            looked: None,
            near: None,
        };
        let config = Missing {
            looked: Some("web1.forge.Title in the bucket mesh-config_resolved".to_owned()),
            near: Some("title".to_owned()),
            ..missing("config", "Title", MissingReason::NoEntry)
        };
        let waiting = vec![
            config,
            missing("secret", "pw", MissingReason::Absent),
            missing("engine", "", MissingReason::NoAnswer),
        ];
        let at = Some("2026-11-29T18:00:00Z".to_owned());
        let modules = [
            (
                "db",
                ModuleStatus { files: 2, last_write: at.clone(), last_look: at.clone(), ..module("applied") },
            ),
            ("forge", ModuleStatus { waiting, ..module("gathering") }),
            ("hub", ModuleStatus { reason: Some("no\nroom".to_owned()), retry_at: at, ..module("failed") }),
        ];
        let modules: BTreeMap<_, _> = modules.map(|(name, module)| (name.to_owned(), module)).into();
        let status = Status {
            node: "web1".to_owned(),
            run: "r".to_owned(),
            connected: false,
            refused: Some("authorization violation".to_owned()),
            modules,
        };
        assert_eq!(
            status_text(&status),
            "web1: not connected to a broker, 3 modules\n\x20 broker: authorization violation\n\x20 db: \
             applied, 2 files, last write 2026-11-29T18:00:00Z, last check 2026-11-29T18:00:00Z\n\x20 \
             forge: gathering\n\x20   waits for config Title: no-entry, since 2026-11-29T18:00:00Z; \
             expected web1.forge.Title in the bucket mesh-config_resolved; did you mean `title`?\n\x20   \
             waits for secret pw: absent, since 2026-11-29T18:00:00Z\n\x20   waits for engine: no-answer, \
             since 2026-11-29T18:00:00Z\n\x20 hub: failed\n\x20   no\\nroom; next attempt at \
             2026-11-29T18:00:00Z\n"
        );
    }

    #[test]
    fn waiting_ends_when_all_is_applied_or_something_failed() {
        let status = |states: &[&str]| {
            let modules = states.iter().zip(["a", "b", "c"]);
            let modules = modules.map(|(state, name)| (name.to_owned(), module(state))).collect();
            Status { node: "web1".to_owned(), run: "r".to_owned(), connected: true, refused: None, modules }
        };
        let check = |states: &[&str], module: Option<&str>, is| {
            assert_eq!(is_settled(&status(states), module), is, "{states:?} {module:?}");
        };
        check(&[], None, false);
        check(&["applied", "applied"], None, true);
        check(&["applied", "gathering"], None, false);
        check(&["gathering", "failed"], None, true);
        check(&["applied", "gathering"], Some("a"), true);
        check(&["applied", "gathering"], Some("b"), false);
        check(&["applied"], Some("x"), false);
        check(&["applied", "unplanned"], None, true);
        assert_eq!(
            unknown_module_message("B", &status(&["applied", "applied"])),
            "web1 has no module `B`; did you mean `b`?"
        );
    }
}
