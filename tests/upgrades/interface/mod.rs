//! Checks that the programs still have the documented interface of the last release.
//!
//! The directory of that release lists its facts, one a line. The tests collect today's facts from the built and
//! running programs, and fail for each one that is missing. They use none of the programs' code.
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

pub use facts::{RELEASE, read, version};
pub use json::{items, members};
pub use site::{CommandFolder, poll};
