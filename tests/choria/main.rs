//! Tests `quartermaster run` as a replacement of the Choria Provisioner: with its configuration files, it provisions real Choria
//! servers over a real broker in the three kinds of networks, and handles failures.
//!
//! Brokers, servers and clients are Choria's own command line, which `tools/get-choria` builds. Everything runs on free
//! loopback ports, with one directory per test. The tests need Go, OpenSSL, and root or user namespaces.

mod first_server;
mod support;

#[path = "."]
mod slow {
    pub mod admission;
    pub mod backup;
    pub mod busy;
    pub mod client;
    pub mod control;
    pub mod decade;
    pub mod dropin;
    pub mod elected;
    pub mod emulated;
    pub mod endings;
    mod examples;
    mod facts;
    pub mod guides;
    pub mod hardened;
    pub mod inserted;
    pub mod instances;
    pub mod joining;
    pub mod kubernetes;
    pub mod manual;
    pub mod mesh;
    pub mod networks;
    pub mod policies;
    pub mod preflight;
    pub mod removal;
    pub mod renewal;
    pub mod replies;
    mod rollback;
    pub mod rotation;
    pub mod samples;
    pub mod site;
    pub mod steps;
    pub mod switching;
    pub mod trouble;
    pub mod trust;
    mod two_networks;
    pub mod upgrades;
    mod web;

    use super::{first_server, support};
}

use slow::{dropin, rotation};
