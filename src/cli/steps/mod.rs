//! `quartermaster steps`: runs the provider steps of a configuration without a broker
//! (docs/providers/index.md).
//!
//! There is one function for each of `plan`, `apply` and `undo`. They check the steps like
//! `quartermaster check` and run them like the daemon. `session.rs` starts the providers, `output.rs` shows
//! what happens, and `record.rs` is the file that `undo.rs` needs.

mod key;
mod migrate;
mod output;
mod record;
pub(super) mod removed;
mod sample;
mod session;
mod undo;

#[cfg(test)]
mod tests;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use quartermaster_actors::host::SiteSteps;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::config::Faults;
use quartermaster_common::exit::Exit;
use quartermaster_common::signals::Signals;
use quartermaster_common::text::causes;
use quartermaster_kit::provider::{
    DiagnosticSeverity, Execute, Extension, Members, Path as ValuePath, ValidationError,
};
use quartermaster_providers::provider::{ProviderCall, ProviderReply, ProviderRequest};
use quartermaster_providers::steps::{Ledger, LedgerRecord, StepSpec, StepsOutcome};
use tokio_util::sync::CancellationToken;

use self::output::{RunOutput, to_json, to_text};
use self::record::{RecordError, RunHeader, RunRecord, RunSecrets};
use self::sample::{refuse_unknown_values, sample};
use self::session::{RunProviders, Schemas, StepsSession};
use self::undo::undo;
use crate::cli::check::steps::{PlannedStep, PlannedSteps, plan, report_step_errors};
use crate::cli::check::{Style, render};
use crate::cli::provider::explained;
use crate::config::loading::load_steps;
use crate::config::settings::Config;
use crate::daemon::steps::site;
use crate::daemon::trace::{TraceError, TraceFile};
use crate::environment::system_context;

#[derive(Debug, Subcommand)]
pub enum StepsCommand {
    /// Show what the steps would do, without executing anything
    Plan(PlanArgs),
    /// Execute the steps, and write a run record for undo
    Apply(ApplyArgs),
    /// Undo the steps in a run record
    Undo(UndoArgs),
}

/// The steps and the values that they refer to.
#[derive(Debug, Clone, clap::Args)]
pub struct InputArgs {
    /// YAML file with `providers` and `steps`: a provisioner configuration, or a file with only these two keys
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Use a real server: the running provisioner supplies its facts, and the rules supply its inventory row and
    /// configuration
    #[arg(long, value_name = "NAME", conflicts_with = "server")]
    pub identity: Option<String>,
    /// The choria.cfg for connecting to the running provisioner, unless the YAML file specifies one
    #[arg(long, value_name = "FILE", requires = "identity")]
    pub choria_config: Option<PathBuf>,
    /// JSON file with a sample server, in the format of a helper's input; steps refer to it as `server`
    #[arg(long, value_name = "FILE")]
    pub server: Option<PathBuf>,
    /// JSON file with the helper's response for this server; steps refer to it as `helper`
    #[arg(long, value_name = "FILE")]
    pub helper: Option<PathBuf>,
}

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "Runs each provider with the argument `schema`; nothing is configured or executed.")]
pub struct PlanArgs {
    #[command(flatten)]
    pub input: InputArgs,
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "If a step fails, or after SIGINT or SIGTERM, the completed steps are undone, as they \
    are during provisioning. A second signal stops the undo; `quartermaster steps undo RECORD` continues it."
)]
pub struct ApplyArgs {
    #[command(flatten)]
    pub input: InputArgs,
    /// Do not undo completed steps if a later step fails or the run is interrupted
    #[arg(long)]
    pub keep: bool,
    /// Directory for the run record, which `undo` needs
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub record_dir: PathBuf,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Each undone step is recorded immediately, so running `undo` again continues with the \
        remaining steps. Exits with status 0 if nothing is left to undo."
)]
pub struct UndoArgs {
    /// The run record that `apply` wrote
    #[arg(value_name = "RECORD")]
    pub record: PathBuf,
    /// The file that defines the providers, if it has moved since the run
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Confirm that you have checked every step and undo action with an unknown outcome. These steps are then
    /// treated as not done, and these undo actions are repeated
    #[arg(long)]
    pub decided: bool,
    /// Continue even if the schema of a provider has changed
    #[arg(long)]
    pub accept_changes: bool,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub struct OutputArgs {
    /// Print each event as one line of JSON, with secrets masked
    #[arg(long)]
    pub json: bool,
    /// Write all messages to and from providers to this file, with secrets masked
    #[arg(long, value_name = "FILE")]
    pub trace_wire: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StepsError {
    #[error("cannot read {}", .0.display())]
    Read(PathBuf, #[source] std::io::Error),
    #[error("{} must contain a JSON object: {why}", file.display())]
    Json { file: PathBuf, why: crate::cli::provider::NotAnObject },
    #[error("cannot listen for signals")]
    Signals(#[from] std::io::Error),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Trace(#[from] TraceError),
    #[error(transparent)]
    Steps(#[from] quartermaster_providers::steps::StepError),
    #[error("{0}")]
    Input(String),
    /// The errors in the file were printed.
    #[error("the steps cannot run until the reported errors are fixed")]
    Faults,
    #[error("{0}")]
    Usage(String),
}

pub(crate) fn run(command: &StepsCommand, out: &mut Out) -> Exit {
    let ended = match command {
        StepsCommand::Plan(args) => show_plan(args, out),
        StepsCommand::Apply(args) => sample(&args.input)
            .and_then(|(sample, secrets)| actix_rt::System::new().block_on(apply(args, sample, secrets))),
        StepsCommand::Undo(args) => actix_rt::System::new().block_on(undo(args)),
    };
    exit(ended)
}

/// Prints the error of a command, if there is one, and returns its exit code.
fn exit(ended: Result<Exit, StepsError>) -> Exit {
    ended.unwrap_or_else(|error| {
        say(&format!("error: {}\n", causes(&error)));
        if matches!(error, StepsError::Usage(_)) { Exit::Usage } else { Exit::Failure }
    })
}

fn show_plan(args: &PlanArgs, out: &mut Out) -> Result<Exit, StepsError> {
    let (sample, secrets) = sample(&args.input)?;
    let (config, mut faults) = load(&args.input.file)?;
    let planned = plan(&config, &sample, &mut faults);
    report_faults(&faults)?;

    let text = if args.json { format!("{}\n", to_json(&planned.steps)) } else { to_text(&planned.steps) };
    out.escaped(&secrets.mask(&text));
    Ok(Exit::Success)
}

async fn apply(args: &ApplyArgs, sample: Members, secrets: RunSecrets) -> Result<Exit, StepsError> {
    let interrupts = Interrupts::listen()?;
    let (config, mut faults) = load(&args.input.file)?;
    let planned = plan(&config, &sample, &mut faults);
    report_faults(&faults)?;

    // The daemon configures the server between these two lists. Here there is none, so they run as one.
    let SiteSteps { before, after } = site(&config)?;
    let specs: Vec<StepSpec> = before.iter().chain(after.iter()).cloned().collect();
    refuse_unknown_values(&specs, &sample)?;

    let trace = args.output.trace_wire.as_deref().map(TraceFile::create).transpose()?;
    let names = specs.iter().map(|spec| spec.provider.clone()).collect();
    let run = run_id();
    let providers = RunProviders::new(&config, &names, &run, &secrets, trace.as_ref());

    // An early return only leaves this block, so the providers are always closed.
    let applied = async {
        let schemas = tokio::select! {
            schemas = providers.start(&config, &secrets) => schemas,
            () = interrupts.first.cancelled() => {
                return Err(StepsError::Input("interrupted before the first step".to_owned()));
            }
        };
        // A provider without a schema has failed to start, and its error was printed.
        if schemas.len() < names.len() {
            return Err(StepsError::Faults);
        }
        validate(&planned, &providers, &schemas, &mut faults).await?;

        let header = RunHeader::new(run, &config.yaml_file, &schemas);
        let path = args.record_dir.join(format!("steps_{}.jsonl", header.run));
        let record = RunRecord::create(&path, &header, key::read_or_create()?, secrets.clone())?;
        let output = RunOutput { json: args.output.json, secrets: secrets.clone() };
        let path = record.path.display().to_string();
        output.note("record", vec![("path", path.as_str().into())], &format!("record {path}"));

        // The ledger is the state of the steps in memory, and the record is its log on disk.
        let ledger = Ledger::of(&[LedgerRecord::Began { run: header.run, scope: None }]);
        let session = StepsSession::new(&providers, schemas, record, ledger, output);
        let outcome = session.context(&interrupts.first).run(&specs, sample).await;
        // There is no outcome if the steps have stopped because the record could not be written.
        let outcome = session.result_or_write_error(outcome)?;
        finish_run(&session, outcome, args, &interrupts).await
    };

    let exit = applied.await;
    providers.close().await;
    exit
}

/// Undoes a run that didn't succeed, unless `--keep` is given, and records how it ended.
async fn finish_run(
    session: &StepsSession,
    outcome: StepsOutcome,
    args: &ApplyArgs,
    interrupts: &Interrupts,
) -> Result<Exit, StepsError> {
    let (status, why) = match outcome {
        StepsOutcome::AllDone => ("succeeded", None),
        StepsOutcome::Failed { step, error, .. } if !interrupts.first.is_cancelled() => {
            ("failed", Some(format!("step {step}: {error}")))
        }
        StepsOutcome::Failed { .. } | StepsOutcome::Stopped => {
            ("interrupted", Some("the run was interrupted by a signal".to_owned()))
        }
    };

    if !args.keep
        && let Some(why) = &why
    {
        session.undo(why, &interrupts.second).await?;
    } else {
        // Nothing is undone, so tell the user which steps may or may not have taken effect.
        session.show_unknown();
    }

    session.end(status, why.as_deref())?;
    Ok(if why.is_none() { Exit::Success } else { Exit::Failure })
}

/// SIGINT and SIGTERM. The first signal stops a run, and the second one stops the undo that follows.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interrupts {
    pub first: CancellationToken,
    pub second: CancellationToken,
}

impl Interrupts {
    pub(crate) fn listen() -> std::io::Result<Self> {
        let mut signals = Signals::listen()?;
        let interrupts = Self::default();
        let Self { first, second } = interrupts.clone();

        actix_rt::spawn(async move {
            for token in [first, second] {
                signals.next().await;
                token.cancel();
            }
        });
        Ok(interrupts)
    }
}

/// Loads the file. Its errors are reported together with those of the steps.
fn load(file: &Path) -> Result<(Config, Faults), StepsError> {
    removed::refuse_hcl(file)?;
    let loaded = load_steps(file, &system_context());
    let Some(config) = loaded.config else {
        print(&loaded.faults);
        return Err(StepsError::Faults);
    };

    let mut faults = loaded.faults;
    if config.steps.is_empty() && faults.may_start() {
        faults.error(
            "steps",
            "there are no steps",
            "add a list of steps under `steps.before`, see docs/providers/index.md",
        );
    }
    Ok((config, faults))
}

fn print(faults: &Faults) {
    let style = Style::of_terminal(std::io::stderr().is_terminal(), system_context().env);
    say(&render(faults, style));
}

/// Prints all errors and warnings. Fails if there are errors.
fn report_faults(faults: &Faults) -> Result<(), StepsError> {
    print(faults);
    if faults.may_start() { Ok(()) } else { Err(StepsError::Faults) }
}

/// Asks the providers that support it to check their steps, before anything is executed.
async fn validate(
    planned: &PlannedSteps<'_>,
    providers: &RunProviders,
    schemas: &Schemas,
    faults: &mut Faults,
) -> Result<(), StepsError> {
    let reported = faults.list().len();
    for step in planned.steps.iter().filter(|step| step.runs != Some(false)) {
        let provider = &step.config.provider;
        let extensions = schemas.get(provider).and_then(|schema| schema.extensions.as_ref());
        let Some(handle) = providers.get(provider) else { continue };
        if !extensions.is_some_and(|extensions| extensions.has(Extension::Validate)) {
            continue;
        }

        let diagnostics = match handle.call(validation_call(step), None).await {
            Ok(ProviderReply::Diagnosed(diagnostics)) => diagnostics,
            Ok(_) => continue,
            Err(error) => return Err(StepsError::Input(explained(&error))),
        };

        for diagnostic in diagnostics {
            let message = format!("{} (reported by the provider `{provider}`)", diagnostic.message);
            if diagnostic.severity == DiagnosticSeverity::Error {
                let complaint = ValidationError { path: diagnostic.path, message };
                report_step_errors(step.config, "attrs", vec![complaint], faults);
            } else {
                faults.warning(&format!("{}.attrs", step.config.path), message, "");
            }
        }
    }

    if faults.list().len() > reported { report_faults(faults) } else { Ok(()) }
}

/// The call that validates a step. Attributes that aren't known yet are sent as null, and listed.
fn validation_call(step: &PlannedStep<'_>) -> ProviderCall {
    let mut attrs = Members::new();
    let mut unknown = Vec::new();
    for (name, value) in &step.attrs {
        if value.known().is_none() {
            unknown.push(ValuePath::of(name));
        }
        attrs.insert(name.clone(), value.known().cloned().unwrap_or_default());
    }

    let action = Execute { action: step.config.action.clone(), attrs, ..Execute::default() };
    ProviderCall::new(ProviderRequest::Validate(action, unknown))
}

/// The start time and a random number, so that run ids sort by time.
fn run_id() -> String {
    let seconds = quartermaster_common::clock::now().seconds();
    let now = quartermaster_common::utc::format_utc(seconds, "%Y%m%dT%H%M%SZ").unwrap_or_default();
    format!("{now}_{:08x}", rand::random::<u32>())
}
