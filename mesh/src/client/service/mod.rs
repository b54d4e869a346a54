//! The client as a program: its settings, its tasks, and what it tells users and the node's tool runner.

mod health;
mod hints;
mod keys;
mod metrics;
mod requests;
mod run;
mod settings;
mod status;

pub use super::clock::Clock;
pub(super) use keys::DigestKey;
pub use keys::{digest_of, machine_key, public_key};
pub use metrics::NodeMetrics;
pub(crate) use run::run_unsupervised;
pub use run::{Running, run};
pub use settings::{NodeError, Settings};
pub(super) use status::Statuses;
pub use status::{Missing, ModuleState, ModuleStatus, Status, ask_status};
