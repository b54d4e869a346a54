//! Tests `quartermaster run` as a replacement of the Choria Provisioner: with its configuration files, it provisions real Choria
//! servers over a real broker in the three kinds of networks, and handles failures.
//!
//! Broker, servers and certificates come from `lab/`, a small Go program that uses Choria's module. Everything runs on free
//! loopback ports, with one directory per test. The tests need Go and OpenSSL.
#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may fail loudly anywhere, in its helpers too"
)]

mod admission;
mod backup;
mod busy;
mod control;
mod decade;
mod dropin;
mod elected;
mod emulated;
mod endings;
mod first_server;
mod hardened;
mod inserted;
mod instances;
mod joining;
mod kubernetes;
mod manual;
mod mesh;
mod networks;
mod rehearsal;
mod removal;
mod renewal;
mod replies;
mod rotation;
mod samples;
mod site;
mod support;
mod trouble;
mod trust;
mod upgrades;
