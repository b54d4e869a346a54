//! Validates templates and renders them with values into the content of files.
//!
//! The client on each machine and the operator's previews use the same code, so a preview shows what a machine
//! would render. Nothing here needs a broker.

pub mod archive;
pub(crate) mod check;
pub(crate) mod encoding;
pub(crate) mod fill;
pub(crate) mod managed;
pub mod offline;
pub(crate) mod template;
pub(crate) mod yaml_value;

pub use template::jinja::fuzzing::fuzz_jinja;
