//! Tests several instances together.

mod brokers;
mod control;
pub mod election;
mod lock;
pub mod shared;
pub mod site;
