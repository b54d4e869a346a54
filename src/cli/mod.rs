//! The command line of `quartermaster`. `main` parses it with these definitions, which dispatch to the daemon in
//! `daemon`, to `site`, or to the command's directory here. The daemon imports none of the commands.
//!
//! Invoked under the name `choria-provisioner`, the binary accepts the command line of Choria Provisioner instead,
//! so that it is a drop-in replacement.

#[cfg(test)]
mod tests;

mod backup;
pub(crate) mod check;
pub(crate) mod control;
mod helper;
mod interrupt;
mod moved;
mod provider;
mod steps;

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::{Parser, Subcommand, ValueEnum};
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::{AnyCommand, CommandLine, LogArgs, Program, log_to_stderr, parse};
use quartermaster_common::config::Faults;
use quartermaster_common::exit::Exit;
use quartermaster_common::telemetry;
use quartermaster_common::telemetry::{LogConfig, LogLevel};
use quartermaster_common::text::causes;

use self::backup::BackupArgs;
use self::check::{CheckArgs, Style, load_and_examine, render};
use self::helper::HelperTestArgs;
use self::provider::ProviderCommand;
use self::steps::StepsCommand;
use crate::config::{PROVISIONER_YAML, initialised_file};
use crate::daemon::RunOptions;
use crate::site::init::InitArgs;
use crate::site::{self, init, rotate};
use crate::{daemon, environment};

/// When started under this name, the program accepts the command line of the Choria Provisioner.
const CHORIA_NAME: &str = "choria-provisioner";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a deployment: keys, credentials and configuration
    Init(Box<InitArgs>),
    /// Change a deployment's brokers, instances, admins and readers
    Site(Box<site::SiteArgs>),
    /// Rotate the signing key, the CA or the provisioning token
    Rotate(Box<rotate::RotateArgs>),
    /// Run the provisioner
    Run(RunArgs),
    /// Check the configuration and show all errors
    Check(CheckArgs),
    /// Back up the state of this machine's instance
    Backup(BackupArgs),
    /// Test your rules or helper
    Helper {
        /// What to do with it.
        #[command(subcommand)]
        command: HelperSubcommand,
    },
    /// Control running instances
    #[command(flatten)]
    Control(Box<control::OperationCommand>),
    /// Show `status`, or one server, and refresh until Ctrl-C
    Watch(Box<control::WatchArgs>),
    /// Test, inspect and run providers
    Provider {
        /// What to do with it.
        #[command(subcommand)]
        command: ProviderCommand,
    },
    /// Run provider steps locally, without provisioning a server
    Steps {
        /// What to do with them.
        #[command(subcommand)]
        command: StepsCommand,
    },
    /// The commands of HCL scenarios, which are refused
    #[command(flatten)]
    Removed(steps::removed::RemovedCommand),
}

#[derive(Debug, Subcommand)]
pub enum HelperSubcommand {
    /// Run the rules or helper once and show what would be sent
    Test(HelperTestArgs),
}

/// The Choria Provisioning Framework: provisions Choria servers with the configuration that your helper returns.
#[derive(Debug, Parser)]
#[command(name = "choria-provisioner", version, disable_help_subcommand = true)]
#[command(mut_arg("config", |arg| arg.required(true).help("YAML configuration file")))]
struct ChoriaCli {
    /// Runs the provisioner
    #[arg(value_enum, default_value = "run", hide_default_value = true, value_name = "COMMAND")]
    command: ChoriaCommand,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    log: LogArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ChoriaCommand {
    Run,
}

impl Program for Command {
    const NAME: &'static str = "quartermaster";
    const ABOUT: &'static str = "Enrolls servers into a Choria network and renews their credentials";
    const NOTES: &'static str = "Exit codes: 0 success, 1 failure, 2 usage error, 78 invalid configuration for \
        `run`.\n\
When invoked as choria-provisioner, this binary accepts the command line of Choria Provisioner.";
    const EXAMPLES: &'static str = include_str!("examples.txt");

    fn run(&self, log: &LogArgs) -> Exit {
        let mut out = Out::stdout();

        // `run` sets up its log from the configuration, and `check` prints its results itself.
        let logs_to_stderr = match self {
            Self::Run(_) => false,
            Self::Check(_) => log.debug,
            _ => true,
        };
        if logs_to_stderr {
            log_to_stderr(log);
        }

        match self {
            Self::Init(args) => init::run(args, &mut out),
            Self::Rotate(args) => rotate::run(args, &mut out),
            Self::Site(args) => site::run(args, control::describe_invitations, &mut out),
            Self::Run(args) => run_provisioner(args, log),
            Self::Check(args) => check::run(args, &mut out),
            Self::Backup(args) => backup::run(args, &mut out),
            Self::Helper { command: HelperSubcommand::Test(args) } => helper::run(args, &mut out),
            Self::Control(command) => control::run(command, &environment::system_context(), &mut out),
            Self::Watch(args) => control::watch(args, &environment::system_context(), &mut out),
            Self::Provider { command } => provider::run(command, &mut out),
            Self::Steps { command } => steps::run(command, &mut out),
            Self::Removed(command) => command.refuse(),
        }
    }

    fn parse(arguments: &[OsString]) -> Result<CommandLine<Self>, clap::Error> {
        let name = arguments.first().map(Path::new).and_then(Path::file_name);
        if name.is_none_or(|name| name != CHORIA_NAME) {
            return parse(arguments).map_err(|error| moved::refusal(arguments).unwrap_or(error));
        }

        let ChoriaCli { command: ChoriaCommand::Run, run, log } = ChoriaCli::try_parse_from(arguments)?;
        Ok(CommandLine { command: AnyCommand::Own(Self::Run(run)), log })
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct RunArgs {
    /// YAML configuration file [default: the one that `init` created in the current directory]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Choria client configuration file [default: the user's or the system's]
    #[arg(long, value_name = "FILE")]
    pub choria_config: Option<PathBuf>,
    /// Write the process ID to this file at startup, and remove the file on exit
    #[arg(long, value_name = "FILE")]
    pub pid: Option<PathBuf>,
    /// Write all messages between this instance and its providers to this file, with secrets masked
    #[arg(long, value_name = "FILE")]
    pub trace_wire: Option<PathBuf>,
}

/// `quartermaster run`: checks the configuration, sets up the log, and runs the daemon until it stops.
fn run_provisioner(args: &RunArgs, log: &LogArgs) -> Exit {
    let system = environment::system_context();
    let Some(file) = args.config.clone().or_else(|| initialised_file(&system)) else {
        say(&format!(
            "error: no configuration file was specified, and the current directory has no {PROVISIONER_YAML} \
             that is owned by you: use --config <FILE>, or run `quartermaster init --broker HOST --names \
             PATTERN` first\n"
        ));
        return Exit::Usage;
    };
    // The user didn't choose this file, and `init` may have generated it for another directory.
    if args.config.is_none() {
        check::copy::note_if_generated_elsewhere(&file);
    }

    let (config, rules, mut faults) = load_and_examine(&file, args.choria_config.as_deref(), &system);
    if let Some(config) = &config {
        config.check_storage(config.state_dir.is_some(), &mut faults);
    }
    let config = match config {
        Some(config) if faults.may_start() => config,
        _ => {
            let style = Style::of_terminal(std::io::stderr().is_terminal(), system.env);
            say(&format!("{}not started, because the configuration has errors\n", render(&faults, style)));
            return Exit::Config;
        }
    };

    let level = if log.debug { LogLevel::Debug } else { config.loglevel };
    let settings = LogConfig { target: config.logfile.clone(), level };
    let telemetry = match telemetry::init(&settings, log.log_format, None) {
        Ok(telemetry) => telemetry,
        Err(error) => {
            say(&format!("error: {}\n", causes(&error)));
            return Exit::Config;
        }
    };
    telemetry.reopen_on_hangup();
    log_warnings(&faults);

    let options = RunOptions {
        pid_file: args.pid.clone(),
        trace_wire: args.trace_wire.clone(),
        ..RunOptions::default()
    };
    let exit = daemon::run(&config, &options, rules);
    telemetry.close();
    exit
}

fn log_warnings(faults: &Faults) {
    for fault in faults.warnings() {
        let file = fault.file.as_ref().map_or_default(|file| file.to_string_lossy().into_owned());
        let line = fault.place.map_or(0, |place| place.line);
        let key = fault.key.as_deref().unwrap_or_default();
        let help = fault.help.as_deref().unwrap_or_default();
        tracing::warn!(component = "config", file, line, key, help, "Configuration: {key}: {}", fault.what);
    }
}
