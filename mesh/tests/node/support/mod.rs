//! Runs a complete mesh for one test: a real broker with the mesh's accounts, the programs as processes, and
//! machines as directories.
#![allow(dead_code, reason = "each test uses a part of it")]

/// A file into which a test's command copies the file it is notified about.
pub const COPIED: &str = "copied-by-the-test";

/// The programs' metrics listen on any free port.
const ANY_PORT: &str = "127.0.0.1:0";

mod archive;
mod broker;
mod canary;
mod connection;
mod fleet;
mod machine;
mod module;
mod program;
mod ready;
mod shown;
mod site;
mod tap;
mod team;

pub use archive::{Entry, archive, gzip_of_zeros};
pub use broker::MeshBroker;
pub use canary::Canary;
pub use fleet::{Fleet, sized};
pub use machine::{Machine, still_there};
pub use module::Module;
pub use program::Program;
pub use quartermaster_test_support::wait::{eventually, eventually_equals, never};
pub use ready::{Ready, ask_vault, vault_problem};
pub use site::{Options, Site};
pub use tap::Tap;
pub use team::{Ran, Team, file_of};
