//! Tests staging and renewal.

pub mod canary;
mod cluster;
mod cluster_view;
mod facts;
mod networks;
mod upgrade;
