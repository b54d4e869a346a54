//! Tests of a module's life, with a simulated clock.

mod collections;
mod drive;
mod engine;
mod life;
mod secrets;
mod values;
mod waits;
