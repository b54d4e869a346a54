//! Tests the emulator, the demo and the benchmark.

mod bench;
mod client;
mod demo;
mod emulate;
mod fleet;
mod mesh_demo;
