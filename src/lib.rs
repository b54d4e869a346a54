//! The provisioner as a library, shared by `main`, the tests and the benchmarks.

mod account;
pub mod app;
pub mod cli;
mod commands;
pub mod config;
pub mod machine;
pub mod operate;
mod redact;
mod web;
