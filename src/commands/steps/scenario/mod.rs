//! `quartermaster plan`, `apply` and `undo`, for scenarios in HCL files
//! (docs/reference/scenarios.md).
//!
//! `read.rs` turns a file into a `Scenario`, `load.rs` adds its variables and providers, and `check.rs`
//! checks and orders its actions. `apply.rs` translates each action to a step when its turn comes. The steps
//! are executed, recorded and undone by the code of `quartermaster steps`.
//!
//! A *scenario* lists actions for providers. It is the older form of the steps in a YAML configuration, so
//! these commands are hidden.

mod apply;
mod check;
mod document;
mod expression;
mod faults;
mod load;
mod order;
mod plan;
mod read;
mod read_action;
mod teardown;
mod values;
mod variables;
mod view;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Subcommand, ValueEnum};

pub(crate) use self::teardown::load_for_undo;
pub(crate) use self::variables::VariableArgs;
use quartermaster_runtime::cli::out::say;
use quartermaster_runtime::exit::Exit;

use self::view::ScenarioView;
use crate::commands::steps::record::RunHeader;
use crate::commands::steps::undo::{UndoOptions, undo};
use crate::commands::steps::{self, OutputArgs, UndoArgs};

#[derive(Debug, Subcommand)]
pub enum ScenarioCommand {
    /// Show what an HCL scenario would do, without executing anything
    #[command(hide = true)]
    Plan(PlanArgs),
    /// Execute an HCL scenario, and write a run record
    #[command(hide = true)]
    Apply(ApplyArgs),
    /// Undo the actions in a run record
    #[command(hide = true)]
    Undo(ScenarioUndoArgs),
}

/// A scenario and the values of its variables.
#[derive(Debug, Clone, clap::Args)]
pub struct ScenarioArgs {
    /// HCL file with the scenario
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The scenario, if the file has several
    #[arg(long, value_name = "NAME")]
    scenario: Option<String>,
    #[command(flatten)]
    variables: VariableArgs,
    /// Has no effect, because the output is never colored
    #[arg(long)]
    no_color: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct PlanArgs {
    #[command(flatten)]
    input: ScenarioArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    input: ScenarioArgs,
    /// What to do if an action fails: start no further actions, continue with those that do not depend on it, or
    /// undo the completed actions
    #[arg(long, value_enum, default_value_t = OnFailure::Stop)]
    on_failure: OnFailure,
    /// What happens to the completed actions after SIGINT or SIGTERM
    #[arg(long, value_enum, default_value_t = OnInterrupt::Undo)]
    on_interrupt: OnInterrupt,
    /// Directory for the run record, which `undo` needs
    #[arg(long, value_name = "DIR", default_value = ".")]
    record_dir: PathBuf,
    /// Do not write a run record; the run then cannot be undone later
    #[arg(long)]
    no_record: bool,
    /// The key that encrypts secrets in the run record [default: quartermaster/record.key in XDG_STATE_HOME]
    #[arg(long, value_name = "FILE")]
    record_key: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "Variables are read from the run record. Sensitive variables must be provided again.")]
pub struct ScenarioUndoArgs {
    #[command(flatten)]
    undo: UndoArgs,
    #[command(flatten)]
    variables: VariableArgs,
    /// The key that encrypted the secrets in the run record [default: quartermaster/record.key in XDG_STATE_HOME]
    #[arg(long, value_name = "FILE")]
    record_key: Option<PathBuf>,
    /// Has no effect, because the output is never colored
    #[arg(long)]
    no_color: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnFailure {
    Stop,
    Continue,
    Undo,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnInterrupt {
    Undo,
    Keep,
}

pub fn run(command: &ScenarioCommand) -> Exit {
    let note = |name| {
        say(&format!(
            "note: `quartermaster {name}` is a legacy command; for YAML steps, use `quartermaster steps {name}`\n"
        ));
    };

    steps::exit(actix_rt::System::new().block_on(async {
        match command {
            ScenarioCommand::Plan(args) => {
                note("plan");
                plan::plan(args).await
            }
            ScenarioCommand::Apply(args) => {
                note("apply");
                apply::apply(args).await
            }
            ScenarioCommand::Undo(args) => {
                note("undo");
                let options = UndoOptions {
                    key: args.record_key.clone(),
                    variables: args.variables.clone(),
                    view: Arc::new(ScenarioView::default()),
                };
                undo(&args.undo, options).await
            }
        }
    }))
}

/// Whether the providers of a run are in a scenario. With `is_replaced`, the file isn't the recorded one, and
/// may be a YAML file to which the scenario was converted.
pub(crate) fn is_scenario(file: &Path, header: &RunHeader, is_replaced: bool) -> bool {
    let is_converted = is_replaced && load::is_yaml(file);
    header.scenario.is_some() && !is_converted
}
