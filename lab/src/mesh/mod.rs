//! Demo and measurements of `quartermaster-mesh`.
pub mod bench;
pub mod demo;
pub mod fleet;
mod programs;
