//! Compatibility adapters: public types and functions exactly as they were released, so that programs written
//! against a release still compile.
//!
//! When a released type must grow, its old form moves here and is re-exported at its old path. The adapters convert
//! to the current types and delegate, and the rest of the product doesn't use them.

pub(crate) mod provider;
pub(crate) mod sections;
pub(crate) mod steps;
