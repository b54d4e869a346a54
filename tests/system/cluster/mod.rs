//! Tests several instances together.

mod brokers;
mod control;
pub mod election;
mod lock;
mod permissions;
pub mod shared;
pub mod site;
