//! Tests staging and renewal.

mod cluster;
pub mod staging;
mod upgrade;
mod whole;
