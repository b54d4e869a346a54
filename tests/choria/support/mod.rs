//! Test support: [`choria`], the [`lab`] program, one of its [`network`]s with a [`tap`] that records messages, the helper of a [`site`] and
//! its [`repository`] of releases, the [`provisioner`] to test, the files of a [`server`], and a [`folder`] for `init`.
pub mod choria;
pub mod folder;
pub mod json;
pub mod lab;
pub mod network;
pub mod process;
pub mod provisioner;
pub mod repository;
pub mod server;
pub mod shown;
pub mod site;
pub mod tap;

pub use quartermaster_test_support::wait::eventually_blocking_within;
use std::time::Duration;

/// Time limit for things that normally take seconds. It only matters for failing tests.
pub const PATIENCE: Duration = Duration::from_mins(2);
