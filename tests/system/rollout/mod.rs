//! Tests staging and renewal.

mod away;
mod cluster;
mod duplicates;
mod running;
pub mod staging;
mod traffic;
mod upgrade;
mod whole;
