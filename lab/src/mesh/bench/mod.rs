//! `quartermaster-lab bench-node`: measures broker, vault, engine and client of one machine with many modules, each in its own
//! process. `bench-mesh` measures many machines.

mod command;
mod figures;
mod machines;
mod measure;
mod setup;

pub use command::{NodeBenchArgs, bench};
pub use machines::{MeshBenchArgs, bench_mesh};
