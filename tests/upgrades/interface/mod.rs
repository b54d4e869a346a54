//! Holds the interface of the programs: everything that a release had must still be there.
//!
//! Each folder here lists the facts of one release, one a line. The tests collect today's facts from the built and running
//! programs, and fail for each one that is missing, unless `exceptions.txt` allows it. Forms that are hidden from the help
//! count if the programs accept them. The tests use none of the programs' code.
//!
//! | variable | effect |
//! |---|---|
//! | `UPDATE_INTERFACE=1` | writes the lists of the programs' own version |
//! | `QM_INTERFACE_PROGRAMS=DIR` | tests the programs in this folder |

mod commands;
mod configuration;
mod environment;
mod facts;
mod instance;
mod json;
mod mesh;
mod network;
mod packaged;
mod site;
mod tools;

pub use facts::{read, version};
pub use json::{items, members};
pub use site::{CommandFolder, poll};
