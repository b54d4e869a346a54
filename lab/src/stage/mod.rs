//! Shared by demos and measurements: child processes, the broker, the provisioner's metrics, and how such a command runs.

mod broker;
mod command;
mod metrics;
mod process;
mod view;

pub(crate) use broker::{free_port, nats_server, quiet_port, start_broker};
pub use command::StageError;
pub(crate) use command::{block_on, complain, interrupted, until_interrupted, work_dir};
pub(crate) use metrics::Samples;
#[cfg(feature = "mesh")]
pub(crate) use metrics::http_get;
pub(crate) use process::{ChildProcess, Usage};
pub(crate) use view::{ProgressView, ProvisioningProgress};
