//! Whole sites in simulated time. See docs/development/simulation.md.
#![cfg(test)]

mod model;
mod month;
mod runs;
mod scenarios;
mod stage;
