//! Tests staging and renewal.

mod cluster;
mod staging;
