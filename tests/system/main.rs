//! System tests with real brokers and processes, on loopback only.
//!
//! nats-server is found or downloaded by `tools/get-nats-server`.
#![cfg(test)]

mod control;
mod daemon;
mod health;
mod helper;
mod hostile;
mod journal;
mod lab;
mod link;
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
    pub mod rescue;
    pub mod rollout;
    pub mod runbooks;
}

use slow::{admission, cluster, faults, rollout};
