//! The control plane of a mesh with its own broker: the declared state, which machines are members, and how changes
//! are rolled out to them. The operator's commands and `quartermaster-mesh serve` (`service`) use it.
//!
//! In `rollout`, `status_poll` and `service`, the code that decides has neither I/O nor a clock, so that unit tests
//! can run it in simulated time. The other files act on its decisions.

pub(crate) mod archives;
pub(crate) mod copies;
pub(crate) mod members;
mod peers;
pub(crate) mod rollout;
pub(crate) mod serve_settings;
pub mod service;
pub(crate) mod setup;
pub(crate) mod state;
pub(crate) mod status_poll;
pub mod versions;

/// The seeds of a simulation. `QM_SIM_SEEDS` overrides their number. After a failure, the last seed that was
/// printed is the one to repeat.
#[cfg(test)]
fn seeds(usual: u64) -> impl Iterator<Item = u64> {
    let count = std::env::var("QM_SIM_SEEDS").map_or(usual, |count| count.parse().unwrap());
    (0..count).inspect(|seed| eprintln!("seed {seed}"))
}
