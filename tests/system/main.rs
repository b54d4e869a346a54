//! System tests with real brokers and processes, on loopback only.
//!
//! nats-server is found or downloaded by `tools/get-nats-server`.
#![cfg(test)]

mod admission;
mod cluster;
mod control;
mod daemon;
mod faults;
mod helper;
mod hostile;
mod journal;
mod lab;
mod link;
mod month;
mod remedies;
mod rescue;
mod rollout;
mod secrets;
mod steps;
mod support;
mod verdict;
mod web;

mod packaging;
