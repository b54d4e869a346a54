//! What all of Quartermaster's binaries need: supervision, child processes, logging, configuration and other files,
//! the command line, exit codes and the HTTP listener. This package knows nothing about servers, providers or the
//! mesh.

pub mod backoff;
pub mod child;
pub mod cli;
pub mod clock;
pub mod config;
pub mod durable;
pub mod duration;
pub mod exit;
pub mod file;
mod fold;
pub mod http;
mod init;
#[doc(hidden)]
pub mod internal;
mod login;
pub mod notify;
pub mod page;
pub mod port;
mod quote;
pub mod shell;
pub mod signals;
mod simulator;
pub mod suggest;
pub mod supervise;
pub mod telemetry;
pub mod text;
mod threads;
pub mod tls;
mod utc;
