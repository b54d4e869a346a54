//! The program `quartermaster-lab`.

use std::process::ExitCode;

fn main() -> ExitCode {
    quartermaster_runtime::cli::start::<quartermaster_lab::command::Command>()
}
