//! Tests `quartermaster provider` with the sample providers, a broken one and killed hosts, and `quartermaster steps`.
#![cfg(test)]

mod builtins;
mod killed;
mod kits;
mod steps;
mod strict;
mod support;
mod verbs;
