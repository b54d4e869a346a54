//! The entry point of the binary `quartermaster-mesh`, which has the mesh's services and the operator's commands.
//!
//! The process writes no core dumps, only root can read its memory, and all memory is wiped when it is freed. The
//! buffers of an open connection to a key-value store may still hold a secret until they are used again, and the
//! kernel may keep copies of files and socket data.

use std::process::ExitCode;

/// Wipes memory when it is freed, because the libraries for templates and file formats copy secrets.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

fn main() -> ExitCode {
    quartermaster_common::cli::start::<quartermaster_mesh::cli::MeshCommand>()
}
