//! Logs and counts events.
//!
//! A [`Recorder`] can be cloned and used anywhere. It has one method for each event, which writes the log line and
//! updates the metrics. The methods are in the file of their subject, such as `servers.rs`. The metrics are atomics, so
//! recording never blocks, and nothing is lost when an actor restarts. The [`MetricsKeeper`] only renders them.
mod actor;
mod calls;
mod cluster;
mod handle;
mod instance;
mod messages;
mod process;
mod providers;
mod recorder;
mod rollout;
mod servers;
mod steps;
mod summary;

pub use actor::MetricsKeeper;
pub use handle::{MetricsHandle, RenderError};
pub use messages::RenderMetrics;
pub use recorder::{EventLog, MetricsError, Recorder};
