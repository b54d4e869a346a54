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
use std::path::PathBuf;

/// Looks for the program next to the running one, in the directory above, and in the PATH.
///
/// # Errors
/// The program was not found, or the path of the running program is unknown.
pub fn program(name: &str) -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = own.ancestors().skip(1).take(2).map(PathBuf::from).chain(std::env::split_paths(&path));
    let found = folders.map(|folder| folder.join(name)).find(|file| file.is_file()).map(std::path::absolute);
    found.unwrap_or_else(|| {
        let why = format!("`{name}` was not found in the directory of this executable or in the PATH");
        Err(io::Error::new(io::ErrorKind::NotFound, why))
    })
}
