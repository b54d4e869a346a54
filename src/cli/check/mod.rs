//! `quartermaster check`: reports all errors in the configuration at once, as text or JSON.
//!
//! The command loads the configuration, checks the files and executables that it refers to (`examine`, `steps`),
//! and with `--connect` authenticates to the broker and to Vault. Run as root, it first takes on the user and the
//! environment of the installed service (`service`), so that it finds what the service would find.

mod advice;
pub(crate) mod copy;
mod examine;
pub(crate) mod render;
mod rules;
pub(crate) mod service;
pub(crate) mod steps;
mod wrapper;

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use quartermaster_actors::rules::Rules;
use quartermaster_actors::service::OPEN_TO_ALL;
use quartermaster_actors::vault::{Security, VaultSeverity};
use rustix::process::geteuid;
use serde::Serialize;

pub(crate) use self::examine::examine;
pub(crate) use self::examine::examine_credentials;
pub(crate) use self::render::Style;
pub(crate) use self::render::render;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::config::{FaultKind, Faults, Severity};
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::telemetry::LogTarget;
use quartermaster_common::text::{chain, counted};

use self::service::InstalledService;
use crate::api::{HealthProblem, ProblemKind, ProblemLevel};
use crate::config::loading::{Loaded, load};
use crate::config::settings::Config;
use crate::config::{
    ListenAddress, PACKAGED_CHORIA_FILE, PACKAGED_FILE, default_file, initialised_file,
    why_default_is_inaccessible,
};
use crate::daemon::{ConnectError, ConnectReport, connect_check, network_checks, pki_check};
use crate::environment;
use crate::environment::SystemContext;
use crate::unix_account::user_name;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "The exit code is 0 if there are no errors (even with warnings), 1 if there are errors, and 2 for an \
invalid command line. When run as root, the command checks with the permissions of the user that runs the service."
)]
pub struct CheckArgs {
    /// YAML configuration file [default: the file that `init` created in this directory, otherwise the service's]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Choria client configuration file [default: the service's file; with --config, the user's or the
    /// system's]
    #[arg(long, value_name = "FILE")]
    pub choria_config: Option<PathBuf>,
    /// Also connect to the broker, and to Vault if Vault signs the certificates
    #[arg(long)]
    pub connect: bool,
    /// Check with the permissions of this user; needs root [default: the service's user if you are root,
    /// otherwise you]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Check only this rules file, for every row of its inventory; needs no configuration, keys or secrets
    #[arg(long, value_name = "FILE", conflicts_with_all = ["config", "choria_config", "connect", "user", "print_default"])]
    pub rules: Option<PathBuf>,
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
    /// A line for each successful test. Empty if there are errors.
    tested: Vec<String>,
    /// A line for each feature that is off, with what turns it on. Empty if there are errors.
    advice: Vec<String>,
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
) -> (Option<Config>, Option<Rules>, Faults) {
    let Loaded { mut config, mut faults } = load(yaml, choria, system);
    let (rules, rule_faults) = config.as_ref().map_or_default(crate::daemon::settings::rules);
    faults.absorb(rule_faults);

    if let Some(config) = &mut config {
        steps::require_rules_for_row(config, &mut faults);
        steps::require_once_for_renewal(config, &mut faults);
        let mut schemas = faults.with_kind(FaultKind::Files, |faults| examine(config, system, faults));
        // Unless `strict` is set, an error in a setting that isn't used becomes a warning.
        config.downgrade_unused_errors(&mut faults);
        faults.sort();

        // The schema is kept for a warning if the provider's process declares something else later.
        for (name, provider) in &mut config.providers {
            provider.probed = schemas.remove(name);
        }
    }

    (config, rules, faults)
}

pub(crate) fn run(args: &CheckArgs, out: &mut Out) -> Exit {
    if args.print_default {
        out.text(&default_file());
        return Exit::Success;
    }

    if let Some(file) = &args.rules {
        return rules::run(file, args.json, out);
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
        let style = Style::of_terminal(std::io::stdout().is_terminal(), environment::system_context().env);
        out.text(&fold_for_stdout(&format!("{}{}", render(&report.faults, style), report.summary())));
    }
    exit_for(report.ok)
}

const fn exit_for(ok: bool) -> Exit {
    if ok { Exit::Success } else { Exit::Failure }
}

/// Checks the configuration with the permissions of the user that runs the service.
fn inspect_as_service(args: &CheckArgs) -> Result<ConfigReport, String> {
    let system = environment::system_context();

    // The files that `init` wrote into this directory are run by the current user, not by the service.
    if args.config.is_none()
        && args.user.is_none()
        && let Some(file) = initialised_file(&system)
        && copy::announce_and_choose_local(&file)
    {
        return Ok(inspect(&CheckArgs { config: Some(file), ..args.clone() }, &system, None));
    }

    let service = match &args.user {
        Some(user) => InstalledService::of_user(user, system.env).map(Some),
        None if geteuid().is_root() => InstalledService::installed(),
        None => Ok(None),
    };
    let Some(service) = service.map_err(|error| error.to_string())? else {
        if args.config.is_none()
            && let Some(why) = why_default_is_inaccessible(&system)
        {
            say(&format!("note: {why}\n"));
        }
        return Ok(inspect(args, &system, None));
    };

    let report = service.account.run_as(service.capabilities, || {
        let system = SystemContext { env: &service.environment, ..environment::system_context() };
        inspect(args, &system, Some(&service))
    });
    report.map_err(|error| {
        format!(
            "could not check with the permissions of the user `{}`: {error}; run the command as root",
            service.account.name
        )
    })
}

/// Runs all checks with the permissions that the caller has now.
fn inspect(args: &CheckArgs, system: &SystemContext<'_>, service: Option<&InstalledService>) -> ConfigReport {
    let service_file = |variable: &str, packaged: &str| {
        let configured = service.and_then(|service| service.environment.get(variable));
        configured.map_or_else(|| packaged.into(), PathBuf::from)
    };
    let yaml = args.config.clone().unwrap_or_else(|| service_file("CONFIG", PACKAGED_FILE));
    let choria = match &args.choria_config {
        Some(file) => Some(file.clone()),
        None if args.config.is_none() => Some(service_file("CHORIA_CONFIG", PACKAGED_CHORIA_FILE)),
        None => None,
    };
    let (config, rules, mut faults) = load_and_examine(&yaml, choria.as_deref(), system);

    let mut broker = None;
    let mut tested_networks = Vec::new();
    let mut tested_in_vault = Vec::new();
    let mut untested = if args.connect { " Fix the errors to test the broker connection." } else { "" };
    if let Some(config) = &config {
        // The packaged unit gives the service a state directory, which a check by another user doesn't see.
        let is_packaged = service.is_none() && yaml == Path::new(PACKAGED_FILE);
        config.check_storage(config.state_dir.is_some() || is_packaged, &mut faults);
        advice::warn(config, rules.as_ref(), &mut faults);
        faults.with_kind(FaultKind::Files, |faults| examine_startup(config, service, faults));

        if faults.may_start() {
            if args.connect {
                untested = "";
                broker = faults.with_kind(FaultKind::Broker, |faults| test_broker(config, faults));
                tested_networks = faults.with_kind(FaultKind::Broker, |faults| test_networks(config, faults));
                tested_in_vault = faults.with_kind(FaultKind::Broker, |faults| test_vault(config, faults));
            } else if uses_vault(config) {
                untested =
                    " Add --connect to test the broker connection, and the token, role and CA in Vault.";
            } else {
                untested = " Add --connect to test the broker connection.";
            }
        }
        // This comes last, because an instance starts and connects even if the rules fail for some servers.
        if let (Some(file), Some(_)) = (&config.rules, &rules) {
            faults.absorb(rules::row_errors(file));
        }
        faults.sort();
    }

    let ok = faults.may_start();
    let advice = config.as_ref().filter(|_| ok).map_or_default(|config| advice::next_steps(config, &faults));
    let tested = match config {
        Some(config) if ok => {
            [successful_tests(&config, &faults, broker.as_ref()), tested_networks, tested_in_vault].concat()
        }
        _ => Vec::new(),
    };
    ConfigReport {
        ok,
        exit: exit_for(ok).code(),
        user: user_name(),
        faults,
        tested,
        advice,
        untested,
        broker,
    }
}

/// Checks what else a start needs: the listener's port, the service's sandbox and the helper's schema.
fn examine_startup(config: &Config, service: Option<&InstalledService>, faults: &mut Faults) {
    examine::examine_web_listener(config, faults);
    if let Some(service) = service {
        service.examine(config, faults);
    }
    if faults.may_start() {
        steps::examine_helper(config, faults);
    }
}

fn test_broker(config: &Config, faults: &mut Faults) -> Option<ConnectReport> {
    match connect_check(config) {
        Ok((report, problems)) => {
            report_connection_problems(problems, faults);
            for problem in crate::daemon::unsupported_peers(config) {
                faults.error("cluster", problem.text, &problem.fix);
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

/// Tests the connection to each entry of `fleet.networks`. Returns a line for each that has no error.
fn test_networks(config: &Config, faults: &mut Faults) -> Vec<String> {
    let Some(fleet) = config.fleet.as_ref().filter(|fleet| !fleet.networks.is_empty()) else {
        return Vec::new();
    };
    let mut tested = Vec::new();

    for check in network_checks(config) {
        let name = check.name;
        match check.result {
            Ok((report, problems)) => {
                report_connection_problems(problems, faults);
                tested.push(format!("network {name}: connected to {} ({})", report.broker, report.name));
            }
            Err(ConnectError { key, what, help }) => {
                faults.error(key, format!("network `{name}`: {what}"), &help);
            }
        }
    }

    let unmonitored = fleet.declared_networks().filter(|(_, network)| !network.monitored);
    tested.extend(unmonitored.map(|(name, _)| format!("network {name}: not monitored, so not contacted")));
    tested
}

/// Reports what is wrong with connections that are up.
fn report_connection_problems(problems: Vec<(&'static str, HealthProblem)>, faults: &mut Faults) {
    for (connection, problem) in problems {
        // The provisioning connection has no section of its name, because it comes from choria.cfg.
        let key = if connection == "provisioning" { "plugin.choria.middleware_hosts" } else { connection };
        // The broker refuses a subscription that the daemon can't work without.
        let is_unusable = problem.kind == ProblemKind::Subscription && problem.level == ProblemLevel::Bad;
        let severity = if is_unusable { Severity::Error } else { Severity::Warning };
        faults.about(severity, key, problem.text, &problem.fix);
    }
}

fn uses_vault(config: &Config) -> bool {
    config.vault.certificates.as_ref().is_some_and(|certificates| certificates.vault.is_some())
}

/// Tests the token, the role and the CA in Vault. Returns a line for each successful test.
fn test_vault(config: &Config, faults: &mut Faults) -> Vec<String> {
    if !uses_vault(config) {
        return Vec::new();
    }

    let review = match pki_check(config) {
        Ok(review) => review,
        Err(error) => {
            faults.error("certificates.vault", chain(&error), "see docs/certificates.md#vault");
            return Vec::new();
        }
    };

    for fault in review.faults {
        match fault.severity {
            VaultSeverity::Warn => faults.warning(fault.key, fault.message, ""),
            VaultSeverity::Refuse => faults.error(fault.key, fault.message, ""),
        }
    }
    review.tested
}

impl ConfigReport {
    /// The end of the report: successful tests and the number of problems.
    fn summary(&self) -> String {
        let mut text = String::new();
        for item in &self.tested {
            let _ = writeln!(text, "ok: {item}");
        }
        for line in &self.advice {
            let _ = writeln!(text, "note: {line}");
        }

        let found = problem_count(&self.faults);
        let _ = writeln!(
            text,
            "{found}. Checked with the permissions of the user `{}`.{}",
            self.user, self.untested
        );
        text
    }
}

fn problem_count(faults: &Faults) -> String {
    match (faults.errors().count(), faults.warnings().count()) {
        (0, 0) => "No problems found".to_owned(),
        (errors, warnings) => {
            format!("{}, {}", counted(errors, "error", "errors"), counted(warnings, "warning", "warnings"))
        }
    }
}

fn successful_tests(config: &Config, faults: &Faults, broker: Option<&ConnectReport>) -> Vec<String> {
    let yaml = config.yaml_file.display();
    let choria = config.choria_file.display();
    let mut list = vec![format!("configuration files {yaml} and {choria}")];

    let helper = &config.helper.program;
    if let Some(file) = &config.rules {
        list.push(format!("rules {}", file.display()));
    } else if let Some(user) = &config.helper_runs.user {
        // With this warning, the helper could not be tested as that user.
        let is_untested = faults.warnings().any(|fault| fault.key.as_deref() == Some("helper_user"));
        if !is_untested {
            list.push(format!("helper {helper}, as the user {user}"));
        }
    } else {
        list.push(format!("helper {helper}"));
    }

    if !matches!(config.security, Security::Insecure) {
        list.push("keys, tokens and certificates".to_owned());
    }
    if config.canary.enabled
        && let Some(fleet) = &config.fleet
    {
        list.push(format!(
            "canary rollout, confirming servers in the collective {}",
            fleet.collectives.join(", ")
        ));
    }
    list.extend(config.providers.keys().map(|name| format!("provider {name}")));

    if let LogTarget::File(file) = &config.logfile {
        list.push(format!("log file {}", file.display()));
    }
    if let Some(folder) = &config.state_dir {
        list.push(format!("state directory {}", folder.display()));
    }
    if let Some(listen) = &config.listen {
        list.push(match listen {
            ListenAddress::At(address) => format!("web listener {address}"),
            ListenAddress::Everywhere { port } => format!("web listener on port {port}"),
        });
    }
    if let Some(broker) = broker {
        let ConnectReport { broker, name, max_payload, .. } = broker;
        list.push(format!("connection to {broker} ({name}), messages up to {max_payload} bytes"));
    }
    list
}
