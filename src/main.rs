//! The `quartermaster` program: the provisioner and its operator's commands.

use std::process::ExitCode;

/// The allocator of the C library takes a sixth of the processor time for a server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(exit) = quartermaster::cli::moved::run_moved() {
        return exit.into();
    }
    quartermaster_runtime::cli::start::<quartermaster::cli::Command>()
}
