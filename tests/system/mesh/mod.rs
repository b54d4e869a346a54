//! Tests the mesh's commands and its demo.

mod commands;
mod demo;
