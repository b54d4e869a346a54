//! What the Quartermaster packages share only with each other and with their tests. It is public for technical
//! reasons, and is not part of the API: any release may change or remove it.

pub use crate::emulate::server::{EmulatedServer, ServerAction};
