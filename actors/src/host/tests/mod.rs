//! Tests of an attempt with a simulated server.
mod cases;
mod late;
mod providing;
mod resuming;
mod world;
