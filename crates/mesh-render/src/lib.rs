//! Validates templates and renders them with values into the content of files.
//!
//! The client on each machine and the operator's previews use the same code, so a preview shows what a machine
//! would render. Nothing here needs a broker.

#![warn(unreachable_pub)]

pub mod archive;
pub mod check;
pub mod encoding;
pub mod managed;
pub mod offline;
pub mod render;
pub mod template;
pub mod yaml_value;

pub use template::jinja::fuzzing::fuzz_jinja;
