//! Tests that memory and time follow the size of the input (docs/reference/limits.md). It is a program of its own, because it replaces the
//! allocator with one that counts.

mod commands;
mod growth;
mod inventories;
mod readers;
mod seeds;
