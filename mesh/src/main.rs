//! Command-line programs for nodes and for operators of a mesh.

use std::process::ExitCode;

fn main() -> ExitCode {
    quartermaster_runtime::cli::start::<quartermaster_mesh::command::MeshCommand>()
}
