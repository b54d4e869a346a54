//! Tests staging and renewal.

mod cluster;
mod facts;
mod networks;
pub mod staging;
mod upgrade;
mod whole;
