//! The binary `quartermaster` as a library, shared by `main`, the tests and the benchmarks.
//!
//! [`cli`] defines the command line, [`config`] loads the configuration, [`daemon`] is the daemon, and [`api`] has
//! the operations that the daemon offers to operators. The provisioning itself is in the package
//! `quartermaster-actors`.

#![warn(unreachable_pub)]

pub mod api;
pub mod cli;
pub mod config;
pub mod daemon;
pub mod environment;
mod redact;
pub mod simulation_api;
mod site;
mod unix_account;
mod web;

pub use self::site::fuzzing::fuzz_site;
