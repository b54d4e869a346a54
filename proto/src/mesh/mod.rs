//! The mesh: contents of its buckets, messages between its programs, and the protocol of the engine's socket. See docs/node.md.
//!
//! Suggested reading order: [`token`]s and [`key`]s; assignments with their [`plan`]; the [`registry`] of owners; [`value`]s;
//! the [`vault`]; [`report`]s; [`ask`]; [`accounts`]; [`signature`]s; the engine's socket ([`fill`]); how machines [`join`]; and
//! how changes reach them in a [`rollout`].
//!
//! Unknown members are ignored, except in plans, where they are reported for the log. Every error contains a place, and none
//! repeats a value.

pub mod accounts;
pub mod ask;
pub mod bound;
pub mod collect;
pub mod consumer;
mod fields;
pub mod fill;
pub mod join;
pub mod key;
pub mod kind;
pub mod message;
pub mod need;
pub mod pattern;
pub mod plan;
pub mod registry;
pub mod report;
pub mod rollout;
pub mod signature;
pub mod stamp;
pub mod token;
pub mod value;
pub mod vault;

pub use fields::FieldError;
pub use kind::Kind;
pub use token::{esc, is_bucket_name, is_name, unesc};
