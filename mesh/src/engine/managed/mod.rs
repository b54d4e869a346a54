//! Manages files that belong to both the mesh and a program. Only the mesh's keys or block are changed; everything else is
//! preserved.
//!
//! The functions are pure and work on bytes. The caller stores the engine's [`Keys`] and passes them to the next merge, so that
//! keys that are no longer in the fragment are removed from the file. Invalid input is rejected.
//!
//! Each format has its own module below `format.rs`, which calls them.
mod format;
mod settings;

#[cfg(test)]
mod tests;

pub use format::{Keys, ManagedError, Merged, is_blank, merge, withdraw};
pub use settings::{Setting, settings};
