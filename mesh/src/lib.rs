//! The node side of Quartermaster: a client that fills the files of every module on a node from NATS KV, and the programs around
//! it. Secrets are encrypted to a key that exists only in memory.
//!
//! Reading order for the client: `template`, [`archive`], [`check`] (validates a plan with its templates), and
//! `client::module`, whose `Module::reconcile` is what happens to a module.

pub mod archive;
mod assigned;
mod backoff;
pub mod bus;
pub mod check;
pub mod client;
pub mod command;
pub mod engine;
pub mod error;
pub mod fetch;
mod folder;
mod format;
pub mod join;
pub mod machine;
mod managed;
mod members;
pub mod offline;
pub mod operator;
mod rollout;
pub mod sealed;
pub mod service;
pub mod signer;
mod state;
mod survey;
mod template;
pub mod vault;
pub mod wire;

mod compat;
mod encoding;
mod files;
mod lines;
mod peers;
mod tasks;

use std::sync::{Mutex, MutexGuard, PoisonError};

// Paths of earlier releases.
mod old_paths;
#[doc(hidden)]
pub use old_paths::*;

/// Locks a mutex even after a panic: shared state outlives the tasks that use it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
