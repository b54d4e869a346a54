//! What our packages share only with each other. Any release may change or remove it.

pub use crate::child::directory::{AccountDirectory, GroupEntry, LookupError, UserEntry};
pub use crate::config::added::{keys_of_both, read_both, show_both};
pub use crate::simulator::{Simulator, is_simulated, replace_simulator};
pub use crate::threads::{ActorThread, cores, spawn, spawn_blocking};
