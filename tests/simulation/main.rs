//! Whole sites in simulated time. See tests/simulation/README.md.
#![cfg(test)]

mod model;
mod month;
mod runs;
mod scenarios;
mod stage;
