//! Command-line programs for nodes and for operators of a mesh.

use std::process::ExitCode;

/// Wipes memory when it is freed, because the libraries for templates and file formats copy secrets.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

fn main() -> ExitCode {
    quartermaster_runtime::cli::start::<quartermaster_mesh::command::MeshCommand>()
}
