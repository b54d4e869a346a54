//! Brings a module from one revision to the next, a few machines at a time, and rolls it back if they fail.
//!
//! `schedule` decides whose turn it is, and `health` judges a machine by its replies; both are plain code.
//! The `worker` records these decisions and runs each machine's `step`. They reach the mesh only through a
//! `port`, which `phase` and `machine` implement. `secrets` starts the rollouts of values that the vault has
//! staged. Every step can be repeated by another `serve`.

mod health;
mod index;
mod machine;
mod phase;
mod port;
mod schedule;
mod secrets;
mod step;
mod worker;

pub(crate) use health::{HealthObserver, SILENT, WatchResult, WatchTimes};
pub(crate) use machine::{ask_health, ask_outside_rollout};
pub(crate) use phase::run_rollouts;
pub(crate) use secrets::{has_staged_secrets, start_staged_secrets};

use std::time::Duration;

/// How often the state is read.
const POLL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests;
