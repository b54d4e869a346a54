//! The entry point of the binary `quartermaster-lab`. Its commands are in `quartermaster_lab::command`.

use std::process::ExitCode;

fn main() -> ExitCode {
    quartermaster_common::cli::start::<quartermaster_lab::command::Command>()
}
