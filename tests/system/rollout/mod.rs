//! Tests staging and renewal.

mod away;
mod cluster;
mod duplicates;
mod running;
pub mod staging;
mod upgrade;
mod whole;
