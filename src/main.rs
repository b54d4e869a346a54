//! The entry point of the binary `quartermaster`, which is both the daemon and the operators' commands. It selects
//! the allocator, and leaves the rest to `quartermaster::cli`.

use std::process::ExitCode;

/// With the C library's allocator, allocations take an eighth of the time that is spent on each server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quartermaster_common::cli::start::<quartermaster::cli::Command>()
}
