//! Fakes for the tests in `actors/tests`: servers, the helper that produces their configuration, and the vault that
//! signs their credentials. This module only exists with the feature `testing`.

mod fakes;

pub use fakes::{FakeFleet, FakeHelper, FakeHost, run_local};
