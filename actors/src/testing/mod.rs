//! Fakes for the tests in `actors/tests`: servers, and the helper that produces their configuration. `fakes.rs` also
//! has a fake vault, which is not exported. This module only exists with the feature `testing`.

mod fakes;

pub use fakes::{FakeFleet, FakeHelper, FakeHost, run_local};
