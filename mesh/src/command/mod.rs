//! The command-line interface of `quartermaster-mesh`.
//!
//! [`MeshCommand`] lists the commands. `client`, `engine` and `vault` are the services; all others are for operators and use
//! [`crate::mesh`].
mod accounts;
mod bind;
mod check;
mod client;
mod config;
mod engine;
mod groups;
mod init;
mod joining;
mod machines;
mod metrics;
mod modules;
mod program;
mod reports;
mod rollout;
mod serve;
mod show;
mod site;
mod status;
mod vault;

pub use program::MeshCommand;
pub use reports::summarize;
