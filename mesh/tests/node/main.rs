//! End-to-end tests of `quartermaster-mesh`: a real broker with the mesh's accounts; vault, engines and
//! clients as processes; machines as directories. README.md explains the numbers in the tests' names.
#![cfg(test)]

mod archives;
mod asking;
mod collections;
mod commands;
mod consumers;
mod copies;
mod damaged;
mod declared;
mod earlier_jinja;
mod forged;
mod groups;
mod growth;
mod health;
mod identity;
mod idle;
mod jinja;
mod joining;
mod kept_elsewhere;
mod kinds;
mod merge_warning;
mod missing;
mod notices;
mod numbers;
mod outage;
mod own_programs;
mod panics;
mod places;
mod preview;
mod reading;
mod rendering;
mod replicas;
mod restored;
mod rights;
mod rotation;
mod safeguards;
mod secret_safety;
mod secrets;
mod staging;
mod starting;
mod states;
mod status;
mod stolen;
mod support;
mod taking_back;
mod team;
mod tls;
mod versions;
mod whole;
mod works;
mod writing;

#[path = "."]
mod slow {
    pub mod ephemeral;
    pub mod keys;
    pub mod killed;
    pub mod lossy;
    pub mod month;
    pub mod restored_parts;
    pub mod revisions;
    pub mod rolling_upgrade;
    pub mod rollouts;
    pub mod stored;
    pub mod unreadable;
    pub mod vaults;
}

use slow::stored;
