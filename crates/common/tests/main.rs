//! Tests supervision, and the behaviour of actix that it relies on.
#![cfg(test)]

mod actix_facts;
mod supervise;
