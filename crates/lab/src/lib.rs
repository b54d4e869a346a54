//! The binary `quartermaster-lab` as a library: its command line, and the emulated machines, the demo and the
//! benchmarks of the mesh. The provisioner's part is in the package `emulator`. It is not needed in production.

#![warn(unreachable_pub)]
#![expect(clippy::cast_precision_loss, reason = "measured counts are far below 2^52")]

pub mod command;
pub mod mesh;
