//! Tests the actors through their handles. One program for all files is much faster to build.
#![cfg(test)]

mod control;
mod helper_contract;
mod helper_provider;
mod helper_runner;
mod helper_support;
mod host;
mod journal;
mod scheduler;
