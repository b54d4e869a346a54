//! System tests with real brokers and processes, on loopback only.
//!
//! nats-server is found or downloaded by `tools/get-nats-server`.
#![cfg(test)]

mod backup;
mod broker;
mod control;
mod daemon;
mod health;
mod helper;
mod hostile;
mod journal;
mod lab;
mod secrets;
mod steps;
mod support;
mod web;

mod packaging;

#[path = "."]
mod slow {
    pub mod admission;
    pub mod cluster;
    pub mod faults;
    pub mod fleet;
    mod puppet;
    pub mod rescue;
    pub mod runbooks;
}

use slow::{admission, cluster, faults, fleet};
