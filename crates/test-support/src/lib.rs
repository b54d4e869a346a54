//! What the tests of all packages share: real brokers, a CA, waiting for conditions, and handling of files and
//! processes. No shipped binary depends on this package.

#![warn(unreachable_pub)]
#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "a test fails by panicking"
)]

pub mod authority;
pub mod broker;
pub mod canaries;
pub mod date;
pub mod files;
pub mod fuzzing;
pub mod kv_lab;
pub mod manual;
pub mod process;
pub mod relay;
pub mod require;
pub mod samples;
pub mod terminal;
pub mod wait;

use std::path::Path;

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// The size of a test: `long` in `make test-long`, which sets `QM_LONG`.
pub fn sized<T>(short: T, long: T) -> T {
    if std::env::var_os("QM_LONG").is_some() { long } else { short }
}
