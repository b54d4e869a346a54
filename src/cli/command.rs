//! The commands of `quartermaster` and, under the name `choria-provisioner`, the command line of the Choria Provisioner.

use std::ffi::OsString;
use std::path::Path;

use clap::{Parser, Subcommand, ValueEnum};

use super::out::Out;
use super::program::{self, AnyCommand, CommandLine, LogArgs, Program, log_to_stderr};
use super::run::{self, RunArgs};
use crate::check::CheckArgs;
use crate::exit::Exit;
use crate::helper_test::HelperTestArgs;
use crate::provider::ProviderCommand;
use crate::steps::StepsCommand;
use crate::{check, control, helper_test, machine, provider, steps};

/// When started under this name, the program accepts the command line of the Choria Provisioner.
const CHORIA_NAME: &str = "choria-provisioner";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Provision servers: the fleet provisioner
    Run(RunArgs),
    /// Check the configuration and show all errors
    Check(CheckArgs),
    /// Test the site's helper
    Helper {
        /// What to do with it.
        #[command(subcommand)]
        command: HelperSubcommand,
    },
    /// Control running instances
    #[command(flatten)]
    Control(Box<control::VerbCommand>),
    /// Follow one server, or what instances are doing, until Ctrl-C
    Watch(Box<control::WatchArgs>),
    /// Test, inspect and run providers
    Provider {
        /// What to do with it.
        #[command(subcommand)]
        command: ProviderCommand,
    },
    /// Run the provider steps of a configuration without the fleet
    Steps {
        /// What to do with them.
        #[command(subcommand)]
        command: StepsCommand,
    },
}

#[derive(Debug, Subcommand)]
pub enum HelperSubcommand {
    /// Run the helper once and show what would be sent to the server
    Test(HelperTestArgs),
}

/// The Choria Provisioning Framework: provisions Choria servers as the site's helper decides.
#[derive(Debug, Parser)]
#[command(name = "choria-provisioner", version, disable_help_subcommand = true)]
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
    const ABOUT: &'static str = "Provisions Choria servers as the site's helper decides";
    const NOTES: &'static str = "Exit codes: 0 success, 1 failure, 2 wrong command line, 78 `run` cannot start with this configuration.\n\
Started under the name choria-provisioner, it takes the command line of the Choria Provisioner.";
    const EXAMPLES: &'static str = include_str!("examples.txt");

    fn run(&self, log: &LogArgs) -> Exit {
        let mut out = Out::stdout();
        // `check` prints its results itself.
        if !matches!(self, Self::Run(_) | Self::Check(_)) || (log.debug && matches!(self, Self::Check(_))) {
            log_to_stderr(log);
        }
        match self {
            Self::Run(args) => run::run(args, log),
            Self::Check(args) => check::run(args, &mut out),
            Self::Helper { command: HelperSubcommand::Test(args) } => helper_test::run(args, &mut out),
            Self::Control(command) => control::run(command, &machine::system_context(), &mut out),
            Self::Watch(args) => control::watch(args, &machine::system_context(), &mut out),
            Self::Provider { command } => provider::run(command, &mut out),
            Self::Steps { command } => steps::run(command, &mut out),
        }
    }

    fn parse(arguments: &[OsString]) -> Result<CommandLine<Self>, clap::Error> {
        let name = arguments.first().map(Path::new).and_then(Path::file_name);
        if name.is_none_or(|name| name != CHORIA_NAME) {
            return program::parse(arguments);
        }
        let ChoriaCli { command: ChoriaCommand::Run, run, log } = ChoriaCli::try_parse_from(arguments)?;
        Ok(CommandLine { command: AnyCommand::Own(Self::Run(run)), log })
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
