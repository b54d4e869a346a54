//! `quartermaster provider …`: tests, describes, pins, wraps and replays providers, for their authors and for
//! operators.
//!
//! This file dispatches the subcommands and has what they share. For the protocol, see docs/providers/writing.md.

mod check;
mod confined;
mod replay;
mod schema;
mod serve;

pub(crate) use schema::{SchemaWithWarnings, cached_schema};

use std::error::Error;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use quartermaster_common::child::printable;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::text::causes;
use quartermaster_kit::provider::{Limits, Members, SyntaxError, Value};
use quartermaster_providers::provider::{CallError, Inherit, ProviderEnv, ProviderSettings};
use tokio::task::LocalSet;

#[derive(Debug, Subcommand)]
pub enum ProviderCommand {
    /// Test whether a provider conforms to the protocol
    Check(check::ProviderCheckArgs),
    /// Show a provider's configuration and actions
    Schema(schema::SchemaArgs),
    /// Run a one-process-per-server helper as a provider
    Wrap(serve::WrapArgs),
    /// Run a built-in provider as a separate process
    Builtin(serve::BuiltinArgs),
    /// Act as a provider that replays recorded responses
    Replay(replay::ReplayArgs),
    /// Save provider digests in a lock file, or verify them
    Lock(schema::LockArgs),
    /// Drop privileges, then run another command
    #[command(hide = true)]
    Confined(confined::ConfinedArgs),
}

pub(crate) fn run(command: &ProviderCommand, out: &mut Out) -> Exit {
    let result = match command {
        ProviderCommand::Check(args) => block_on(check::run(args, out)),
        ProviderCommand::Schema(args) => block_on(schema::show(args, out)),
        ProviderCommand::Lock(args) => block_on(schema::lock(args, out)),
        ProviderCommand::Wrap(args) => block_on(serve::wrap(args, out)),
        ProviderCommand::Builtin(args) => block_on(serve::builtin(args, out)),
        ProviderCommand::Replay(args) => replay::replay(args),
        // Without a runtime, because this requires a single thread.
        ProviderCommand::Confined(args) => confined::run(args),
    };

    result.unwrap_or_else(|message| {
        say(&format!("{message}\n"));
        Exit::Failure
    })
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("{what_failed}: {source}")]
    System { what_failed: String, source: Box<dyn Error> },
    #[error("{} cannot be read: {}", program.display(), causes(source.as_ref()))]
    UnreadableProgram { program: PathBuf, source: Box<dyn Error> },
    /// `advice` says how to get access, if that is what is missing.
    #[error("{}", advice.clone().unwrap_or_else(|| format!("{} is not a file", program.display())))]
    NoProgram { program: PathBuf, advice: Option<String> },
    #[error("{}", explained(.0))]
    Call(#[source] Box<CallError>),
    #[error("{}", causes(.0.as_ref()))]
    Serve(#[source] Box<dyn Error>),
    #[error(
        "a provider cannot be run from a terminal: in the provisioner's configuration, set `helper` to this \
         command and add `helper_protocol: provider`"
    )]
    WrapperOnTerminal,
    #[error("{file} contains no recorded calls to this provider")]
    NoCalls { file: String },
}

impl CommandError {
    fn system(what_failed: impl Into<String>, source: impl Into<Box<dyn Error>>) -> Self {
        Self::System { what_failed: what_failed.into(), source: source.into() }
    }
}

type CommandResult = Result<Exit, CommandError>;

fn block_on(command: impl Future<Output = CommandResult>) -> CommandResult {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| CommandError::system("could not start the async runtime", error))?;
    let result = LocalSet::new().block_on(&runtime, command);

    // Don't wait for a thread that reads standard input: nothing can wake it.
    runtime.shutdown_background();
    result
}

/// The environment of a provider started from the command line. Like in a shell, it is our own, but without
/// our credentials.
fn inherited_environment() -> Vec<(OsString, OsString)> {
    ProviderEnv { mode: Inherit::All, ..ProviderEnv::default() }.apply(std::env::vars_os())
}

/// The settings for a provider started from the command line.
fn settings(program: &Path) -> ProviderSettings {
    // The program is never searched in PATH.
    let program = std::path::absolute(program).unwrap_or_else(|_| program.to_owned());
    let name =
        program.file_name().map_or_else(|| "provider".into(), |name| name.to_string_lossy().into_owned());

    let mut settings = ProviderSettings::new(name, program);
    settings.environment = inherited_environment();
    settings
}

/// Why a text is not a JSON object. It quotes no part of the text, which may contain secrets.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAnObject {
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error("found {0}")]
    OtherKind(&'static str),
}

pub(crate) fn json_object(text: &str) -> Result<Members, NotAnObject> {
    match Value::from_json(text, &Limits::PROVIDER)? {
        Value::Object(members) => Ok(members),
        other => Err(NotAnObject::OtherKind(other.kind())),
    }
}

/// Formats an error with its details and the program's last lines on standard error.
pub(crate) fn explained(error: &CallError) -> String {
    let mut text = error.message().to_owned();
    if let Some(detail) = &error.error.detail {
        text = format!("{text}\n  {detail}");
    }
    for line in &error.stderr {
        text = format!("{text}\n  stderr: {line}");
    }

    let lines: Vec<String> = text.lines().map(|line| printable(line.as_bytes())).collect();
    lines.join("\n")
}
