//! The smaller suites, in one binary so that the product is linked only once for them.

#![cfg(test)]

mod cli;
mod conventions;
mod helper;
mod provider;
mod reference;
