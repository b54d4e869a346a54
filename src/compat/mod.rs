//! Forms of earlier releases that `quartermaster` still accepts or produces.
//!
//! They are hidden from the help, and print at most one line on standard error that names the current form.

pub mod commands;
pub mod config_view;
pub(crate) mod events;
pub mod json;
pub mod scenario;
pub mod states;
