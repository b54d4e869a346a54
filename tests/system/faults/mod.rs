//! Runs fleets while brokers, helpers, clocks and instances fail.

mod brokers;
mod child;
mod clock;
mod cluster;
mod everything;
mod final_checks;
mod helpers;
pub mod record;
pub mod stage;
