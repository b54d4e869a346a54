//! Tests staging and renewal.

pub mod canary;
mod cluster;
mod facts;
mod networks;
mod upgrade;
mod whole;
