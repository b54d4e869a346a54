//! The provisioner as a library, shared by `main`, the tests and the benchmarks.

pub mod account;
pub mod app;
pub mod cli;
pub mod commands;
pub mod config;
pub mod machine;
pub mod operate;
mod redact;
pub mod web;
