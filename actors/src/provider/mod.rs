//! Runs providers: long-lived child processes that speak JSON Lines, with one [`ProviderRunner`] for each provider.
//!
//! `process.rs` is what happens to one process and to one call. `pool.rs` manages the queue and the processes of a provider, `call.rs`
//! defines the methods. [`probe()`] gets the schema of a program. The frames are defined in [`quartermaster_proto::provider`].
mod call;
mod connection;
mod error;
mod events;
mod handle;
mod masks;
mod pin;
mod pool;
mod probe;
mod process;
mod program;
mod restarts;
mod runner;
mod session;
mod settings;
mod stderr;

#[cfg(test)]
mod tests;

pub use call::{JsonAction, ProgressSink, ProviderCall, ProviderReply, ProviderRequest};
pub use error::{CallError, CallOutcome};
pub use events::{
    CallEnded, Load, ProcessId, ProviderEvent, ProviderSink, ProviderSnapshot, TraceLine, TraceSink,
};
pub use handle::ProviderHandle;
pub use pin::{Policy, ProgramDigest, Trust, TrustError, digest};
pub use probe::{Probed, probe, probe_by_describe};
pub use program::command;
pub use runner::{ProviderParts, ProviderRunner};
pub use session::{absolute_path, absolute_paths};
pub use settings::{
    CLEAN, Compat, DEFAULT_IN_FLIGHT, DEFAULT_MAX_FRAME, DEFAULT_QUEUE, EnvironmentRules, Inherit,
    ProviderSettings, Restart, Timeouts, environment,
};
pub use stderr::LogLine;
