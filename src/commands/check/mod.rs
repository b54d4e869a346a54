//! `quartermaster check`: reports all errors in the configuration at once, as text or JSON, and optionally logs in to the broker.

pub(crate) mod copy;
mod examine;
mod render;
mod service;
pub(crate) mod steps;

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use quartermaster_actors::service::OPEN_TO_ALL;
use quartermaster_actors::vault::Security;
use rustix::process::geteuid;
use serde::Serialize;

pub use self::examine::examine;
pub(crate) use self::render::Style;
pub use self::render::render;
use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::config::{FaultKind, Faults, Severity};
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::telemetry::LogTarget;

use self::service::InstalledService;
use crate::account::user_name;
use crate::app::{ConnectError, ConnectReport, connect_check};
use crate::config::{
    Config, ListenAddress, Loaded, PACKAGED_CHORIA_FILE, PACKAGED_FILE, SystemContext, closed_default,
    default_file, initialised_file, load,
};
use crate::machine;
use crate::operate::{FindingKind, FindingLevel};

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "It succeeds if there are no errors; there may be warnings. Run as root, it checks with the rights of the \
user that runs the service."
)]
pub struct CheckArgs {
    /// YAML configuration file [default: that of `init` in this folder, else that of the service]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Choria client configuration file [default: that of the service; with --config the user's or the system's]
    #[arg(long, value_name = "FILE")]
    pub choria_config: Option<PathBuf>,
    /// Also log in to the broker
    #[arg(long)]
    pub connect: bool,
    /// Check with the rights of this user; needs root [default: for root the user of the service, else you]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print the default configuration with comments
    #[arg(long)]
    pub print_default: bool,
}

#[derive(Debug, Serialize)]
struct ConfigReport {
    ok: bool,
    /// The exit code of the command.
    exit: u8,
    /// The user whose permissions applied to the checks.
    user: String,
    #[serde(serialize_with = "list")]
    faults: Faults,
    tested: Vec<String>,
    /// Describes which tests were not run, and how to run them.
    #[serde(skip)]
    untested: &'static str,
    broker: Option<ConnectReport>,
}

fn list<S: serde::Serializer>(faults: &Faults, serializer: S) -> Result<S::Ok, S::Error> {
    faults.list().serialize(serializer)
}

/// Loads both files and checks what they refer to. If there are errors, the configuration may be `None`.
pub(crate) fn load_and_examine(
    yaml: &Path,
    choria: Option<&Path>,
    system: &SystemContext<'_>,
) -> (Option<Config>, Faults) {
    let Loaded { mut config, mut faults } = load(yaml, choria, system);
    if let Some(config) = &mut config {
        let mut schemas = faults.with_kind(FaultKind::Files, |faults| examine(config, system, faults));
        config.excuse_unused(&mut faults);
        faults.sort();
        for (name, provider) in &mut config.providers {
            provider.probed = schemas.remove(name);
        }
    }
    (config, faults)
}

pub fn run(args: &CheckArgs, out: &mut Out) -> Exit {
    if args.print_default {
        out.text(&default_file());
        return Exit::Success;
    }
    let report = match inspect_as_service(args) {
        Ok(report) => report,
        Err(why) => {
            say(&format!("error: {why}\n"));
            return Exit::Failure;
        }
    };
    if args.json {
        out.escaped(&format!("{}\n", serde_json::to_string_pretty(&report).unwrap_or_default()));
    } else {
        let style = Style::of_terminal(std::io::stdout().is_terminal(), machine::system_context().env);
        out.text(&format!("{}{}", render(&report.faults, style), report.summary()));
    }
    exit_for(report.ok)
}

const fn exit_for(ok: bool) -> Exit {
    if ok { Exit::Success } else { Exit::Failure }
}

/// Checks the configuration with the permissions of the user that runs the service.
fn inspect_as_service(args: &CheckArgs) -> Result<ConfigReport, String> {
    let system = machine::system_context();
    // What `init` wrote here is run by this user.
    if args.config.is_none()
        && args.user.is_none()
        && let Some(file) = initialised_file(&system)
        && copy::is_checked_here(&file)
    {
        return Ok(inspect(&CheckArgs { config: Some(file), ..args.clone() }, &system, None));
    }
    let service = match &args.user {
        Some(user) => Some(InstalledService::of_user(user, system.env)),
        None if geteuid().is_root() => InstalledService::installed().transpose(),
        None => None,
    };
    let Some(service) = service.transpose().map_err(|error| error.to_string())? else {
        if args.config.is_none()
            && let Some(why) = closed_default(&system)
        {
            say(&format!("note: {why}\n"));
        }
        return Ok(inspect(args, &system, None));
    };
    let acted = service.account.act(service.capabilities, || {
        let system = SystemContext { env: &service.environment, ..machine::system_context() };
        inspect(args, &system, Some(&service))
    });
    acted.map_err(|error| {
        format!(
            "could not check with the rights of the user `{}`: {error}; run it as root",
            service.account.name
        )
    })
}

fn inspect(args: &CheckArgs, system: &SystemContext<'_>, service: Option<&InstalledService>) -> ConfigReport {
    let of_service = |name: &str, packaged: &str| {
        let set = service.and_then(|service| service.environment.get(name));
        set.map_or_else(|| packaged.into(), PathBuf::from)
    };
    let yaml = args.config.clone().unwrap_or_else(|| of_service("CONFIG", PACKAGED_FILE));
    let choria = args
        .choria_config
        .clone()
        .or_else(|| args.config.is_none().then(|| of_service("CHORIA_CONFIG", PACKAGED_CHORIA_FILE)));
    let (config, mut faults) = load_and_examine(&yaml, choria.as_deref(), system);
    let mut broker = None;
    let mut untested = if args.connect { " Correct the errors to test the login to the broker." } else { "" };
    if let Some(config) = &config {
        examine::protection(config, &mut faults);
        faults.with_kind(FaultKind::Files, |faults| {
            examine::web_listener(config, faults);
            if let Some(service) = service {
                service.examine(config, faults);
            }
            if faults.may_start() {
                steps::examine_helper(config, faults);
            }
        });
        if faults.may_start() {
            if args.connect {
                untested = "";
                broker = faults.with_kind(FaultKind::Broker, |faults| connect(config, faults));
            } else {
                untested = " Add --connect to test the login to the broker.";
            }
        }
        faults.sort();
    }
    let ok = faults.may_start();
    let tested =
        config.filter(|_| ok).map(|config| tested(&config, &faults, broker.as_ref())).unwrap_or_default();
    ConfigReport { ok, exit: exit_for(ok).code(), user: user_name(), faults, tested, untested, broker }
}

/// Tests the login to the broker.
fn connect(config: &Config, faults: &mut Faults) -> Option<ConnectReport> {
    match connect_check(config) {
        Ok((report, findings)) => {
            for (login, finding) in findings {
                let key = if login == "provisioning" { "plugin.choria.middleware_hosts" } else { login };
                let is_unusable =
                    finding.kind == FindingKind::Subscription && finding.level == FindingLevel::Bad;
                let severity = if is_unusable { Severity::Error } else { Severity::Warning };
                faults.about(severity, key, finding.text, &finding.remedy);
            }
            if report.control_open_to_all {
                faults.warning("control.enabled", OPEN_TO_ALL, "");
            }
            Some(report)
        }
        Err(ConnectError { key, what, help }) => {
            faults.error(key, what, &help);
            None
        }
    }
}

impl ConfigReport {
    /// The end of the report: successful tests and the number of problems.
    fn summary(&self) -> String {
        let mut text = String::new();
        for item in &self.tested {
            let _ = writeln!(text, "ok: {item}");
        }
        let count = |number: usize, word: &str| match number {
            1 => format!("1 {word}"),
            _ => format!("{number} {word}s"),
        };
        let found = match (self.faults.errors().count(), self.faults.warnings().count()) {
            (0, 0) => "No problems found".to_owned(),
            (errors, warnings) => format!("{}, {}", count(errors, "error"), count(warnings, "warning")),
        };
        let _ =
            writeln!(text, "{found}. Checked with the rights of the user `{}`.{}", self.user, self.untested);
        text
    }
}

/// One line for each successful test.
fn tested(config: &Config, faults: &Faults, broker: Option<&ConnectReport>) -> Vec<String> {
    let (yaml, choria) = (config.yaml_file.display(), config.choria_file.display());
    let mut list = vec![format!("configuration files {yaml} and {choria}")];
    let helper = &config.helper.program;
    list.extend(config.rules.as_ref().map(|file| format!("rules {}", file.display())));
    match &config.helper_runs.user {
        _ if config.rules.is_some() => {}
        None => list.push(format!("helper {helper}")),
        // With this warning, the helper could not be tested as that user.
        Some(_) if faults.warnings().any(|fault| fault.key.as_deref() == Some("helper_user")) => {}
        Some(user) => list.push(format!("helper {helper}, as the user {user}")),
    }
    if !matches!(config.security, Security::Insecure) {
        list.push("keys, tokens and certificates".to_owned());
    }
    if let Some(fleet) = config.fleet.as_ref().filter(|_| config.staging.enabled) {
        list.push(format!("staging, with confirmation in the collective {}", fleet.collectives.join(", ")));
    }
    list.extend(config.providers.keys().map(|name| format!("provider {name}")));
    if let LogTarget::File(file) = &config.logfile {
        list.push(format!("log file {}", file.display()));
    }
    if let Some(folder) = &config.state_dir {
        list.push(format!("state folder {}", folder.display()));
    }
    if let Some(listen) = &config.listen {
        list.push(match listen {
            ListenAddress::At(address) => format!("web listener {address}"),
            ListenAddress::Everywhere { port } => format!("web listener on port {port}"),
        });
    }
    if let Some(broker) = broker {
        let ConnectReport { broker, name, max_payload, .. } = broker;
        list.push(format!("login to {broker} ({name}), messages up to {max_payload} bytes"));
    }
    list
}
