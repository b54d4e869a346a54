//! Brings a module from one revision to the next, a few machines at a time, and rolls it back if they fail.
//!
//! The `worker` gives machines their turns and records that in the rollout's progress; `machine` is what happens to each of them.
//! `secrets` starts the rollouts of values that the vault has staged. Every step can be repeated by another `serve`.

mod health;
mod machine;
mod secrets;
mod worker;

pub(crate) use machine::ask_health;
pub(crate) use secrets::{has_staged_secrets, start_staged_secrets};
pub(crate) use worker::run_rollouts;
