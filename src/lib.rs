//! The provisioner as a library, shared by `main`, the tests and the benchmarks.

pub mod account;
pub mod app;
pub mod check;
pub mod cli;
pub mod compat;
pub mod config;
pub mod control;
pub mod machine;
pub mod operate;
pub mod web;

pub mod helper_test;
pub mod provider;
pub mod steps;
