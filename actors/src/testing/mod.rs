//! Fakes for tests of provisioning: hosts, the helper that decides on their configuration, and the vault that
//! signs their credentials.

mod fakes;

pub use fakes::{FakeFleet, FakeHelper, FakeHost, run_local};
