//! What the instances of a cluster use to work together: a leader election, claims on servers, and local copies of
//! JetStream key-value buckets.

pub mod claim;
pub mod election;
pub(crate) mod mirror;
pub(crate) mod stored;
