//! The Choria protocol and the helper protocol, for the provisioner, the lab and the mesh. This package does no
//! I/O: it uses no async runtime, sockets, clock or files.
//!
//! All received data is treated as hostile: limits are checked before allocating, and decoders return errors
//! instead of panicking.

#![warn(unreachable_pub)]

pub mod choria;
mod date;
pub mod escape;
pub mod fuzzing;
pub mod helper;
pub mod wildcard;
