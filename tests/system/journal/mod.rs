//! Tests what survives a restart or a crash.

mod files;
mod kill;
mod pause;
