//! Tests the emulator, the demo and the benchmark.

mod client;
mod demo;
mod emulate;
mod fleet;

#[path = "."]
mod slow {
    pub mod bench;
    pub mod mesh_demo;
}
