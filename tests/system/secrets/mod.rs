//! Tests that no secret is ever shown.

mod debug;
mod panic;
mod run;
