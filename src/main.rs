//! The `quartermaster` program: the provisioner and its operator's commands.

use std::process::ExitCode;

/// With the C library's allocator, an eighth of the time for a server is spent on memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(exit) = quartermaster::cli::moved::run_moved() {
        return exit.into();
    }
    quartermaster_runtime::cli::start::<quartermaster::cli::Command>()
}
