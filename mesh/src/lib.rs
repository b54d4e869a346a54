//! The node side of Quartermaster: a client that fills the files of every module on a node from NATS KV, and the programs around
//! it. Secrets are encrypted to a key that exists only in memory.
//!
//! It may depend on `proto`, async-nats, the file system and, of `actors`, only on `supervise` and `link`.
//!
//! Reading order for the client: [`template`], [`value`], [`archive`], [`check`] (validates a plan with its templates), and
//! `client::module`, whose `Module::reconcile` is what happens to a module.

pub mod archive;
pub mod assigned;
pub mod backoff;
pub mod check;
pub mod client;
pub mod command;
pub mod engine;
pub mod join;
pub mod mesh;
pub mod near;
pub mod offline;
pub mod rollout;
pub mod sealed;
pub mod service;
pub mod template;
pub mod value;
pub mod vault;

mod files;
mod lines;
mod peers;
mod tasks;
