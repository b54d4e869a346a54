//! Short scenarios, each about one behaviour. They use the shipped timeouts, unless the behaviour depends on
//! another value.

mod client;
mod fleet;
mod site;
mod wait;

mod admission;
mod authorization;
mod away;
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
mod open_cycle;
mod promise;
mod proof;
mod put_back;
mod reach;
mod records;
mod removal;
mod running;
mod shutdowns;
mod signer;
mod staging;
mod steps;
mod stored_facts;
mod traffic;
mod views;
mod window;
