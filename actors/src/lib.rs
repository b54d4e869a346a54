//! The actors of the fleet provisioner, one folder each. Together they find the Choria servers that wait at a
//! broker, ask the site's helper program or rules what each should become, send it its configuration and
//! credentials, and check that it comes up.
//!
//! The supervision tree (owner, then owned):
//! ```text
//! App ─┬─ JournalKeeper
//!      ├─ BrokerLink
//!      ├─ ClaimKeeper, the tasks `election`, `service` and `rollout`
//!      ├─ MetricsKeeper, VaultKeeper
//!      ├─ HelperRunner ── child process
//!      ├─ ProviderRunner ── child processes
//!      └─ FleetKeeper
//!           ├─ Discoverer
//!           └─ HostProvisioner ×N
//! ```

mod mirror;
mod stored;

pub mod model;

pub mod control;
pub mod journal;
pub mod metrics;
mod send_times;
pub mod snapshot;

pub mod link;
pub mod vault;

pub mod admission;
pub mod claim;
pub mod election;
pub mod service;

pub mod helper;
pub mod rules;

mod digest;
pub mod discovery;
pub mod fleet;
pub mod host;
pub mod rehearsal;
pub mod rollout;

#[doc(hidden)]
pub mod internal;

#[cfg(feature = "testing")]
pub mod testing;

// Paths of earlier releases.
mod old_paths;
mod released;
#[doc(hidden)]
pub use old_paths::*;
