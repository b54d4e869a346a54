//! Tests `quartermaster run` as a replacement of the Choria Provisioner: with its configuration files, it provisions real Choria
//! servers over a real broker in the three kinds of networks, and handles failures.
//!
//! Broker, servers and certificates come from `lab/`, a small Go program that uses Choria's module. Everything runs on free
//! loopback ports, with one directory per test. Without Go or OpenSSL the tests print a message and pass, unless
//! `QM_REQUIRE_ALL=1` is set.
#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may fail loudly anywhere, in its helpers too"
)]

mod busy;
mod control;
mod elected;
mod emulated;
mod endings;
mod mesh;
#[path = "../../mesh/tests/support/nats_server.rs"]
#[allow(dead_code, reason = "shared with the tests of the mesh")]
mod nats_server;
mod networks;
mod readme;
mod renewal;
mod samples;
mod support;
mod trouble;
mod upgrades;
