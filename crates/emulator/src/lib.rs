//! Emulated Choria servers, and the provisioner's demo and benchmarks, which are commands of `quartermaster-lab`.
//! Tests use its emulated servers too. It is not needed in production.

#![warn(unreachable_pub)]
#![expect(clippy::cast_precision_loss, reason = "measured counts are far below 2^52")]

pub mod bench;
pub mod demo;
pub mod emulate;
pub mod stage;
mod terminal;

use std::io;
use std::path::{Path, PathBuf};

/// Looks for the program next to the running one, in Cargo's output directory if that is a test or an example, and in the PATH.
///
/// # Errors
/// The program was not found, or the path of the running program is unknown.
pub fn program(name: &str) -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Cargo puts a test into `build/PACKAGE/HASH/out`, below the directory of the programs.
    let cargo_output = own.ancestors().nth(4).filter(|above| above.ends_with("build")).and_then(Path::parent);
    let above_examples = own.parent().filter(|folder| folder.ends_with("examples")).and_then(Path::parent);
    let near = own.parent().into_iter().chain(cargo_output).chain(above_examples).map(PathBuf::from);
    let folders = near.chain(std::env::split_paths(&path));
    let found = folders.map(|folder| folder.join(name)).find(|file| file.is_file()).map(std::path::absolute);
    found.unwrap_or_else(|| {
        let why = format!("`{name}` was not found in the directory of this executable or in the PATH");
        Err(io::Error::new(io::ErrorKind::NotFound, why))
    })
}
