//! Tests the two promises to users of a release: their programs keep working, and their stored data opens whole.
#![cfg(test)]

mod interface;
mod journal;
mod providers;
mod runs;
mod scenarios;
