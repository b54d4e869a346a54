//! Tests of admission with emulated machines. tests/choria/admission.rs has those with real servers.

pub mod boot;
mod cluster;
mod install;
mod removal;
pub mod single;
