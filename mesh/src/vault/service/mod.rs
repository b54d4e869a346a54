//! Runs the vault as a service: in NATS for machines and providers, and on a socket for operators.
mod admin;
mod changes;
mod external;
mod metrics;
pub(super) mod operations;
mod requests;
mod rollouts;
mod run;

pub use admin::{AdminClient, AdminReply, AdminRequest};
pub use metrics::VaultMetrics;
pub use run::{RunningVault, SOCKET, ServiceError, VaultConfig, VaultOptions, init, open_store, run};
