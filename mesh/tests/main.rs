//! Tests the parts of the mesh with a real broker and real processes. One program for all files is much
//! faster to build.
#![cfg(test)]

mod connection;
mod engine;
mod https;
mod kv_client;
mod kv_released;
mod memory;
mod mesh;
mod programs;
mod support;
mod turns;
mod units;
mod upgrades;
mod vault;
mod wire_fuzzing;
mod wire_properties;

/// As in the program, whose engine some tests run.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);
