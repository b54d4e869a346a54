//! Tests parsers and encoders with recorded messages and random input. One program for all files is much
//! faster to build.
#![cfg(test)]

mod attestation;
mod fuzz_bodies;
mod helper_vectors;
mod hostile;
mod properties;
mod signatures;
mod support;
mod wire_vectors;
