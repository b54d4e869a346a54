//! End-to-end tests of `quartermaster-mesh`: a real broker with the mesh's accounts; vault, engines and clients as processes;
//! machines as directories. README.md lists the requirement numbers used in the test names.
#![cfg(test)]

mod archives;
mod asking;
mod collections;
mod commands;
mod consumers;
mod filling;
mod forged;
mod groups;
mod identity;
mod joining;
mod kept_elsewhere;
mod killed;
mod missing;
mod numbers;
mod outage;
mod panics;
mod places;
mod restored;
mod rights;
mod rollouts;
mod rotation;
mod secrets;
mod starting;
mod stolen;
mod support;
mod team;
mod works;
mod writing;
