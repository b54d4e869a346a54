//! Fakes for tests: hosts, a helper and a vault for provisioning cycles.
mod fakes;

pub use fakes::{FakeFleet, FakeHelper, FakeHost, run_local};
