//! Tests staging and renewal.

mod cluster;
mod networks;
pub mod staging;
mod upgrade;
mod whole;
