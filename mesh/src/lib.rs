//! The node side of Quartermaster: a client that fills the files of every module on a node from NATS KV, and
//! the programs around it. Secrets are encrypted to a key that exists only in memory.
//!
//! Reading order for the client: `files::template`, [`files::archive`], [`files::check`] (validates a plan
//! with its templates), and `machine::client::module`, whose `Module::reconcile` is what happens to a module.

pub mod bus;
pub mod command;
pub mod control;
pub mod error;
pub mod files;
mod format;
pub mod join;
mod local;
mod logged;
pub mod machine;
pub mod operator;
pub mod sealed;
pub mod signer;
pub mod vault;
pub mod wire;

/// What our packages share only with each other. Any release may change or remove it.
#[doc(hidden)]
pub mod internal {
    pub use crate::files::template::jinja::fuzzing::fuzz_jinja;
}

// Paths of earlier releases.
mod old_paths;
#[doc(hidden)]
pub use old_paths::*;
