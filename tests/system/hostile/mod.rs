//! Tests servers and clients that send bad input.

pub mod field;
mod policies;
mod requests;
mod servers;
