//! The `quartermaster` program: the provisioner and its operator's commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(exit) = quartermaster::cli::moved::run_moved() {
        return exit.into();
    }
    quartermaster_runtime::cli::start::<quartermaster::cli::Command>()
}
