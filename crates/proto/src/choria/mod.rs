//! The Choria protocol: message envelopes, the requests and replies of agents, events, tokens and certificates. See
//! crates/proto/README.md.
//!
//! The provisioner and the lab's emulated servers both use these types. Like the whole package, they only encode,
//! decode and verify, and do no I/O.

pub mod agents;
pub mod attestation;
pub mod authority;
pub mod authorization_check;
pub mod broker_certificate;
pub mod certificate;
pub mod chain;
pub mod csr;
pub mod discovery;
pub mod ecdh;
pub mod envelope;
pub mod event;
pub mod fields;
pub mod filter;
pub mod identity;
pub mod ksuid;
pub mod network;
pub mod pem;
pub mod rpc;
pub mod sign;
pub mod subject;
pub mod throwaway;
pub mod token;
pub mod trust;
pub mod version;

pub use envelope::Generation;
pub use identity::Identity;
