//! `quartermaster-lab demo-node`: runs a mesh of two machines on this one and shows how they join, a rotated secret and a reverted
//! manual edit. Ten more machines show how a bad secret is stopped.
mod catalogue;
mod cli;
mod command;
mod reports;
mod results;
mod steps;
mod system;

pub(super) use cli::MeshCli;
pub use command::{NodeDemoArgs, demo};
