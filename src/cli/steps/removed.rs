//! Refuses HCL scenarios, and the commands that ran them, with the step that upgrades them.

use std::ffi::OsString;
use std::path::Path;

use clap::Subcommand;
use quartermaster_common::exit::Exit;

use super::{StepsError, exit};

const REWRITE: &str = "rewrite the scenario as YAML steps (docs/providers/index.md)";

#[derive(Debug, Subcommand)]
pub enum RemovedCommand {
    /// Use `steps plan`
    #[command(hide = true)]
    Plan(AnyArgs),
    /// Use `steps apply`
    #[command(hide = true)]
    Apply(AnyArgs),
    /// Use `steps undo`
    #[command(hide = true)]
    Undo(AnyArgs),
}

#[derive(Debug, clap::Args)]
pub struct AnyArgs {
    /// Ignored
    #[arg(hide = true, allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<OsString>,
}

impl RemovedCommand {
    pub(crate) fn refuse(&self) -> Exit {
        let fix = match self {
            Self::Plan(_) => format!("{REWRITE}, and run `quartermaster steps plan FILE`"),
            Self::Apply(_) => format!("{REWRITE}, and run `quartermaster steps apply FILE`"),
            Self::Undo(_) => "define the scenario's providers in a YAML file, and run \
                `quartermaster steps undo RECORD --file providers.yaml`"
                .to_owned(),
        };
        exit(Err(StepsError::Usage(format!("HCL scenarios are no longer supported: {fix}"))))
    }
}

/// Fails for a file whose name ends with `.hcl`.
pub(super) fn refuse_hcl(file: &Path) -> Result<(), StepsError> {
    if file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("hcl")) {
        let file = file.display();
        return Err(StepsError::Input(format!(
            "cannot use {file}, because HCL scenarios are no longer supported: {REWRITE}"
        )));
    }
    Ok(())
}
