//! The vault: the only part that reads private keys, tokens and passwords. It signs, encrypts and issues tokens for the rest of
//! the process.
//!
//! [`VaultKeeper`] is the actor that receives requests and limits their number. The work, mostly signing, runs on the threads of
//! a [`SyncArbiter`](actix::SyncArbiter), so that no actor waits for a signature or a disk. Files are checked on each use and
//! read again if they have changed: a renewed certificate, key or token needs no restart. [`examine()`] finds all problems with
//! the files in advance, for `quartermaster check` and at startup.
//!
//! Nothing here reveals a secret: no `Debug` output and no error contains key material, tokens or passwords.
mod actor;
mod environment;
mod error;
mod examine;
mod files;
mod handle;
mod nats;
mod settings;
mod signed;
mod store;
mod tls;

#[cfg(test)]
mod tests;

pub use actor::VaultKeeper;
pub use environment::{NoRandomness, VaultEnvironment};
pub use error::VaultError;
pub use examine::{VaultFault, VaultSeverity, examine, examine_fleet};
pub use handle::{Login, SealedKey, VaultHandle};
pub use settings::{ClientTls, PROVISIONER_USER, Security, TlsMode, VaultSettings};
pub use tls::Unverified;
