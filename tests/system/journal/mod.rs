//! Tests what survives a restart or a crash.

mod files;
mod pause;

#[path = "."]
mod slow {
    pub mod kill;
}
