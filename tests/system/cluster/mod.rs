//! Tests several instances together.

mod brokers;
mod control;
pub mod election;
mod permissions;
pub mod shared;
pub mod site;
