//! Short scenarios, each about one behaviour. They use the shipped timeouts, unless the behaviour depends on
//! another value.

mod client;
mod fleet;
mod site;
mod wait;

mod admission;
mod authorization;
mod canary;
mod claims;
mod compared;
mod deadline;
mod dry_runs;
mod duplicates;
mod facts;
mod failures;
mod impostors;
mod mistakes;
mod names;
mod networks;
mod once;
mod open_attempt;
mod out_of_service;
mod promise;
mod proof;
mod reach;
mod records;
mod removal;
mod reports;
mod rollback;
mod running;
mod shutdowns;
mod signer;
mod steps;
mod stored_facts;
mod traffic;
mod views;
mod window;
