//! Logs the errors after which a service or command of the mesh continues, so that they are not dropped silently.
//!
//! An error that a retry repairs is only logged at the level `debug`. The tasks of `serve` also warn when they
//! begin to fail.

use std::fmt::Display;

pub(crate) trait OrLog<T> {
    /// Like [`Result::ok`], for a failure that is expected or that a retry repairs. It is logged at the level
    /// `debug`.
    fn or_log(self, attempt: &str) -> Option<T>;
}

impl<T, E: Display> OrLog<T> for Result<T, E> {
    fn or_log(self, attempt: &str) -> Option<T> {
        self.inspect_err(|error| tracing::debug!(component = "mesh", attempt, %error, "an attempt failed"))
            .ok()
    }
}
