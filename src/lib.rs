//! The binary `quartermaster` as a library, shared by `main`, the tests and the benchmarks.
//!
//! [`cli`] defines the command line, [`config`] loads the configuration, [`app`] is the daemon, and [`operate`] has
//! the operations that the daemon offers to operators. The provisioning itself is in the package
//! `quartermaster-actors`.

#![warn(unreachable_pub)]

mod account;
pub mod app;
pub mod cli;
mod commands;
pub mod config;
pub mod machine;
pub mod operate;
mod redact;
pub mod simulated;
mod web;

pub use commands::site::fuzzing::fuzz_site;
