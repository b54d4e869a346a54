//! Compatibility adapters: public types and functions exactly as they were released, so that programs written
//! against a release still compile.
//!
//! Rust callers break when a public struct gains a field or an enum gains a variant. When a type must grow, its
//! released form therefore moves here and is re-exported at its old path. The current type is in `crate::internal`,
//! which these files import as `living`. The adapters convert to it and delegate, and the rest of the product
//! doesn't use them.

pub(crate) mod admission;
pub(crate) mod fleet;
pub(crate) mod reasons;
pub(crate) mod rollout;
pub(crate) mod roster;
pub(crate) mod vault;
