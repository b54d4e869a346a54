//! The mesh, which keeps configuration files on machines up to date. A client on each machine renders the templates
//! of its modules with values from NATS key-value buckets, and a privileged engine writes the files. Secrets come
//! from the mesh's vault, encrypted to a key that exists only in memory.
//!
//! This package is the binary `quartermaster-mesh`, which also has the operator's commands. It doesn't depend on
//! the provisioner.
//!
//! Reading order for the client: `files::template`, [`files::archive`], `files::check` (validates a plan with its
//! templates), and `machine::client::module`, whose `Module::reconcile` brings the files of one module up to date.

#![warn(unreachable_pub)]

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
