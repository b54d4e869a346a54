//! What all of Quartermaster's binaries need: supervision, child processes, logging, configuration and other files,
//! the command line, exit codes and the HTTP listener. This package knows nothing about servers, providers or the
//! mesh.

#![warn(unreachable_pub)]

pub mod address;
pub mod backoff;
pub mod child;
pub mod cli;
pub mod clock;
pub mod config;
pub mod durable;
pub mod duration;
pub mod exit;
pub mod file;
pub mod fold;
pub mod http;
mod init;
pub mod notify;
pub mod page;
pub mod port;
pub mod process_stat;
pub mod quote;
pub mod shell;
pub mod signals;
pub mod simulator;
pub mod suggest;
pub mod supervise;
pub mod telemetry;
pub mod text;
pub mod threads;
pub mod tls;
pub mod utc;

/// The header `User-Agent` of our HTTP requests. Web application firewalls refuse requests without one.
pub const USER_AGENT: &str = concat!("quartermaster/", env!("CARGO_PKG_VERSION"));
