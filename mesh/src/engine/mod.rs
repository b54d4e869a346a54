//! The engine: the only program that writes a machine's managed files.
//!
//! Suggested reading order: `FileWriter::write` writes the files of one request, as far as `declaration` allows; `disk`,
//! [`ledger`] and `crate::managed` are its tools. [`service`] receives the requests and notifies programs ([`program`]).

mod declaration;
mod removal;
mod writer;

pub(crate) mod disk;
pub mod ledger;
pub mod program;
pub mod service;
mod shared;
mod units;

#[cfg(test)]
mod tests;
