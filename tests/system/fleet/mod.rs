//! Tests what needs the fleet connection: the canary rollout, renewal, and the records of running servers.

pub mod canary;
mod cluster;
mod cluster_view;
mod facts;
mod networks;
mod preview;
mod selectors;
mod upgrade;
