//! Brings a change of a module to a few machines at a time, and takes it back if they fail.
//!
//! A [`ModuleRollout`] and the [`MachineProgress`] of each machine are records on the broker. Workers put the machines into a JetStream
//! work queue, whose limit of unacknowledged messages is `max_parallel` (`worker`). `machine` is what happens to each of them.

mod machine;
mod records;
mod worker;

pub(crate) use records::Change;
pub use records::{MachineProgress, MachineState, ModuleRollout, ModuleRolloutState};
pub(crate) use worker::{run_rollouts, start_staged_secrets};
