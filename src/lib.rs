//! The binary `quartermaster` as a library, shared by `main`, the tests and the benchmarks.
//!
//! [`cli`] defines the command line, [`config`] loads the configuration, [`app`] is the daemon, and [`operate`] has
//! the operations that the daemon offers to operators. The provisioning itself is in the package
//! `quartermaster-actors`.

mod account;
pub mod app;
pub mod cli;
mod commands;
pub mod config;
#[doc(hidden)]
pub mod internal;
pub mod machine;
pub mod operate;
mod redact;
mod released;
mod web;

// Paths of earlier releases.
#[doc(hidden)]
pub use quartermaster_runtime::{clock, exit, notify, telemetry};

#[doc(hidden)]
pub mod provider {
    pub use crate::app::trace::{FrameSender as From, TraceError, TraceFile, TracedFrame as Traced};
}
