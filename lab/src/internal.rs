//! What our packages share only with each other. Any release may change or remove it.

pub use crate::emulate::server::{EmulatedServer, ServerAction};
