//! The wire formats that all parts of the mesh share: the contents of its buckets, the messages between its
//! services, and the protocol of the engine's socket. See docs/mesh/operations.md.
//!
//! Suggested reading order: [`key`]s; assignments with their [`plan`]; the [`registry`] of owners; [`value`]s; the
//! [`vault`]; [`report`]s; `ask`; [`accounts`]; [`signature`]s; the engine's socket ([`fill`]); how machines
//! [`join`]; and how changes reach them in a [`rollout`].
//!
//! Unknown JSON fields are ignored, except in plans, where they are reported for the log. Every error says where
//! the input is wrong, and none repeats a value, which could be a secret.

pub mod accounts;
pub(crate) mod ask;
pub mod fill;
pub mod fuzzing;
pub(crate) mod health;
pub mod join;
pub mod key;
pub(crate) mod message;
pub(crate) mod misdirected;
pub mod nkey;
pub mod plan;
pub mod records;
pub mod registry;
pub(crate) mod relay;
pub mod report;
pub(crate) mod restore;
pub(crate) mod revision;
pub mod rollout;
pub(crate) mod scalar;
pub mod signature;
pub(crate) mod stamp;
pub(crate) mod survey;
pub(crate) mod transition;
pub mod value;
pub mod vault;
pub mod version;

pub use key::{esc, unesc};
pub(crate) use key::{is_bucket_name, is_name};
pub(crate) use message::FieldError;
pub use registry::Kind;
