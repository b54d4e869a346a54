//! The mesh, which keeps configuration files on machines up to date. A client on each machine renders the templates
//! of its modules with values from NATS key-value buckets, and a privileged engine writes the files. Secrets come
//! from the mesh's vault, encrypted to a key that exists only in memory.
//!
//! This package is the binary `quartermaster-mesh`, which also has the operator's commands. It doesn't depend on
//! the provisioner.
//!
//! Client and engine are separate so that the client, which handles templates and values from the network, needs
//! no privileges. It sends the rendered content to the engine over a Unix socket. Start reading at
//! `Module::reconcile` in `client::module`, which brings the files of one module up to date.

#![warn(unreachable_pub)]

pub mod broker;
pub mod cli;
pub mod client;
pub mod control;
pub mod engine;
pub mod error;
mod format;
pub mod join;
mod local;
mod logged;
pub mod machine;
pub mod operator;
pub mod sealed;
pub mod signer;
mod unified;
pub mod vault;
