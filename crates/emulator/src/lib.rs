//! The binary `quartermaster-lab` as a library: emulated Choria servers, demos and benchmarks, for the provisioner
//! and the mesh. Tests use its emulated servers too. It is not needed in production.

#![warn(unreachable_pub)]
#![expect(clippy::cast_precision_loss, reason = "measured counts are far below 2^52")]

mod bench;
pub mod command;
mod demo;
pub mod emulate;
pub mod mesh;
mod stage;
mod terminal;

use std::io;
use std::path::{Path, PathBuf};

/// Looks for the program next to the running one, in Cargo's output directory if that is a test, and in the PATH.
///
/// # Errors
/// The program was not found, or the path of the running program is unknown.
pub fn program(name: &str) -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Cargo puts a test into `build/PACKAGE/HASH/out`, below the directory of the programs.
    let cargo_output = own.ancestors().nth(4).filter(|above| above.ends_with("build")).and_then(Path::parent);
    let near = own.parent().into_iter().chain(cargo_output).map(PathBuf::from);
    let folders = near.chain(std::env::split_paths(&path));
    let found = folders.map(|folder| folder.join(name)).find(|file| file.is_file()).map(std::path::absolute);
    found.unwrap_or_else(|| {
        let why = format!("`{name}` was not found in the directory of this executable or in the PATH");
        Err(io::Error::new(io::ErrorKind::NotFound, why))
    })
}
