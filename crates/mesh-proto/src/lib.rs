//! The wire formats that all parts of the mesh share: the contents of its buckets, the messages between its
//! services, and the protocol of the engine's socket. See docs/mesh/operations.md.
//!
//! Suggested reading order: [`key`]s; assignments with their [`plan`]; the [`registry`] of owners; [`value`]s; the
//! [`vault`]; [`report`]s; `ask`; [`accounts`]; [`signature`]s; the engine's socket ([`engine_socket`]); how machines
//! [`join`]; and how changes reach them in a [`rollout`].
//!
//! Unknown JSON fields are ignored, except in plans, where they are reported for the log. Every error says where
//! the input is wrong, and none repeats a value, which could be a secret. Nothing here is wiped by hand: the
//! allocator of `quartermaster-mesh` wipes all memory that is freed.

#![warn(unreachable_pub)]

pub mod accounts;
pub mod ask;
pub mod engine_socket;
pub mod fuzzing;
pub mod health;
pub mod join;
pub mod key;
pub mod live_preview;
pub mod message;
pub mod misdirected;
pub mod nkey;
pub mod plan;
pub mod records;
pub mod registry;
pub mod relay;
pub mod report;
pub mod restore;
pub mod revision;
pub mod rollout;
pub mod signature;
pub mod stamp;
pub mod status_poll;
pub mod transition;
pub mod value;
pub mod vault;
pub mod version;

pub use key::{esc, unesc};
pub use key::{is_bucket_name, is_name};
pub use message::FieldError;
pub use registry::Kind;
