//! Runs the engine as a service: its socket, the source of its declarations, and the notification of programs.
mod engine;
mod folder;
mod metrics;
mod mirror;
mod requests;
mod run;
mod status;

pub use metrics::EngineMetrics;
pub(crate) use run::run_unsupervised;
pub use run::{DeclarationSource, EngineConfig, EngineError, EngineOptions, RunningEngine, STATE, run};
pub use status::{EngineStatus, ModuleFiles};
