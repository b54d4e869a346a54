//! The core of the provisioner: its actors and background tasks, one directory each. Together they discover Choria
//! servers in provisioning mode, get a configuration for each from the rules or the helper, send it with the
//! server's credentials, confirm that the server comes into service, and later renew the credentials.
//!
//! The daemon (`src/daemon` in the root package) creates and connects these parts. Only `broker` talks to the broker,
//! and only `vault` reads signing keys.
//!
//! The supervision tree (owner, then owned):
//! ```text
//! Supervisor ─┬─ JournalKeeper
//!           ├─ BrokerLink
//!           ├─ ClaimKeeper, the tasks `election`, `service` and `tracker`
//!           ├─ MetricsKeeper, VaultKeeper
//!           ├─ HelperRunner ── child process
//!           ├─ ProviderRunner ── child processes
//!           ├─ Discoverer
//!           └─ Scheduler ── HostProvisioner ×N
//! ```

#![warn(unreachable_pub)]

pub mod model;

pub mod control;
pub mod journal;
pub mod metrics;
mod send_times;
pub mod snapshot;

pub mod broker;
pub mod vault;

pub mod admission;
pub mod service;

pub mod helper;
pub mod rules;

mod canary;
pub mod cluster;
mod digest;
pub mod discovery;
pub mod host;
pub mod preflight;
pub mod renewal;
mod scan;
pub mod scheduler;
pub mod servers;

#[cfg(feature = "testing")]
pub mod testing;
