//! The engine: the only program that writes a machine's managed files.
//!
//! Suggested reading order: `FileWriter::write` writes the files of one request, as far as `plan` and `ownership`
//! allow. `staging`, `absent`, `directory`, `link` and `removal` decide what each path becomes, and `placement`
//! changes all of them or none; `disk`, `database` and `quartermaster_mesh_render::managed` are their tools. [`service`]
//! receives the requests, gives each its turn, and notifies programs ([`program`]).

mod absent;
mod checkpoint;
mod directory;
mod job;
mod leaving;
mod link;
mod masking;
mod module_plan;
mod obstacles;
mod originals;
mod ownership;
mod pending;
mod placement;
mod preview;
mod removal;
mod rollback;
mod staging;
mod validation;
mod writer;

pub(crate) mod database;
pub(crate) mod disk;
pub mod program;
pub mod service;
mod shared;
mod units;

#[cfg(test)]
mod tests;
