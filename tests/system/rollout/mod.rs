//! Tests staging and renewal.

mod cluster;
mod duplicates;
mod running;
mod staging;
mod upgrade;
mod whole;
